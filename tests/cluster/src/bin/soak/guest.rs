//! Talks to the test guest through `bell vm console`.

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::wait_for;
use uuid::Uuid;

use crate::compare::agree;
use crate::driver::{Scope, Soak};
use crate::model::Vm;

/// The test guest's parameters. With them the guest writes only on command, so the model always knows the contents of
/// its disk.
pub const CMDLINE: &str = "agent=1~tick_ms=20~tick_quiet_ms=60000~mem_mib=1~dirty_mib_s=1~\
                           verify_mib_s=1~journal_ms=0~journal_sectors=8";
/// The guest command that rewrites 1% of the disk, rounded up to extents of 256 KiB.
const WRITE_ONCE: &str = "change 1";
/// That command writes one extent for each part of the disk with this size.
const DISK_BYTES_PER_WRITE: u64 = 25 << 20;

impl Soak {
    /// The options that boot the test guest.
    pub fn kernel(&self, site: usize) -> String {
        let guest = self.pair.cluster(site).binaries().guest.display();
        format!("--kernel {guest} --cmdline {CMDLINE}")
    }

    /// Types a line, and returns the number of the guest's completed writes.
    async fn type_line(&self, vm: &Vm, line: &str) -> Result<u64> {
        // The console first replays earlier output. To find the end of the new output, also type a unique marker, which
        // the guest echoes as an unknown command.
        let marker = Uuid::new_v4().to_string();
        let input = self.file(vm.site, "console-input");
        fs::write(&input, format!("{line}\nstats\n{marker}\n"))?;
        let words = ["vm", "console", &vm.name, "--until", &marker, "--for", "20s"];
        let bell = self.pair.cluster(vm.site).bell();
        let answer = bell.run_with_input(&words, File::open(&input)?.into()).await?;
        ensure!(answer.code == 0, "the guest does not answer: {answer:?}");
        let (_, count) = answer.out.rsplit_once("load_writes=").context("it prints no `stats`")?;
        Ok(count.lines().next().unwrap_or_default().trim().parse()?)
    }

    async fn wait_for_writes(&self, vm: &Vm, at_least: u64) -> Result<u64> {
        wait_for(&format!("the guest of VM {}", vm.name), self.timeout, async || {
            Ok(Some(self.type_line(vm, "").await?).filter(|writes| *writes >= at_least))
        })
        .await
    }

    /// Checks that the chosen running guests answer, and that each has kept its memory or has rebooted, as the model
    /// predicts.
    pub async fn check_guests(&mut self, is_chosen: impl Fn(&Vm) -> bool) -> Result<()> {
        for vm in self.model.vms.clone().iter().filter(|vm| vm.is_running() && is_chosen(vm)) {
            let writes = self.wait_for_writes(vm, 0).await?;
            let what = format!("the writes that the guest of VM {} remembers", vm.name);
            agree(&what, &mut self.model.vm(vm.key).writes, writes)?;
        }
        Ok(())
    }

    /// Makes the guest write random data to its first disk. The model records that disk's new contents, and expects the
    /// other disks to be unchanged.
    pub async fn write(&mut self, vm: &Vm) -> Result<()> {
        self.check_guests(|it| it.key == vm.key).await?;
        self.log(vm.site, &format!("echo {WRITE_ONCE} | bell vm console {}", vm.name));
        let extents = vm.disks[0].contents.bytes.div_ceil(DISK_BYTES_PER_WRITE);
        let writes = self.model.vm(vm.key).writes.unwrap_or_default() + extents;
        self.type_line(vm, WRITE_ONCE).await?;
        self.wait_for_writes(vm, writes).await?;
        let changed = self.model.vm(vm.key);
        changed.writes = Some(writes);
        let before = changed.disks[0].contents.hash.take();
        self.verify(vm.site, Scope::Vms).await?;
        let after = self.model.vm(vm.key).disks[0].contents.hash;
        ensure!(after != before, "the guest's write is not on the first disk of VM {}", vm.name);
        Ok(())
    }
}
