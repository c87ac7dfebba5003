//! The guest check: boot the built-in guest, save it, restore it into a second VM, and compare.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bellwether_memory::{StopSignal, take_dirty};
use bellwether_statefile::{Form, Identity, PAGE_SIZE};
use bellwether_types::vm::{Spec, VmOptions, VmSpec};
use bellwether_types::{Epoch, RestartPolicy, StateFileRef, VmId};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::sync::watch;
use uuid::Uuid;

use super::{Finding, image};
use crate::base::gate::Hold;
use crate::devices::block::Caching;
use crate::kvm::{EndSink, GuestEnd, kick};
use crate::machine::{Machine, Parts, SerialOutput};
use crate::migration::snapshot::LoadOptions;

/// The timeout for each step, which takes milliseconds on a working host.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Wait for two timer interrupts. The first one may already have been in progress when the wait began.
const TICKS: usize = 2;

pub fn check() -> Finding {
    // Use a local temporary directory. On the shared storage, a killed process would leave its state file behind.
    let builder = || tempfile::TempDir::with_prefix("bellwether-selftest-");
    let fallback = || tempfile::TempDir::with_prefix_in("bellwether-selftest-", "/dev/shm");
    let directory = match builder().or_else(|error| fallback().map_err(|_| error)) {
        Ok(directory) => directory,
        Err(error) => {
            return Finding::failed(format!(
                "cannot create a temporary directory: {error}; set TMPDIR to a writable directory"
            ));
        }
    };
    let begun = Instant::now();
    match run(directory.path()) {
        Ok(()) => Finding::ok(format!(
            "a guest booted, was saved and continued after a restore, in {} ms",
            begun.elapsed().as_millis()
        )),
        Err(error) => Finding::failed(format!(
            "{error:#}; check dmesg for KVM errors, and run `bellwether-vmm --log debug selftest` \
             for details"
        )),
    }
}

fn run(directory: &Path) -> Result<()> {
    kick::install_handler().context("install the signal handler for vCPUs")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.context("start the asynchronous runtime")?.block_on(save_and_restore(directory))
}

async fn save_and_restore(directory: &Path) -> Result<()> {
    let vm_id = VmId::from_uuid(Uuid::new_v4());
    let kernel = kernel_file().context("prepare the test guest")?;
    let spec = spec(format!("/proc/self/fd/{}", kernel.as_raw_fd()).into());
    let source = TestVm::new(spec.clone())?;
    source.boot(vm_id).await.context("the test guest did not boot")?;
    source.check_dirty_log().await.context("live migration cannot track the guest's writes")?;
    let file = source.save(vm_id, directory).context("the test guest could not be saved")?;
    let target = TestVm::new(spec)?;
    target.restore(vm_id, &file).await.context("the test guest could not be restored")?;
    let output = [source.output(), target.output()].concat();
    ensure!(image::is_continuous(&output), "the restored guest lost its registers or its memory");
    Ok(())
}

fn kernel_file() -> Result<File> {
    let mut file = File::from(memfd_create("selftest-guest", MemfdFlags::CLOEXEC)?);
    file.write_all(&image::bzimage())?;
    Ok(file)
}

fn spec(kernel: PathBuf) -> Spec {
    Spec::from(VmSpec {
        name: "selftest".into(),
        vcpus: 1,
        memory_mib: image::MEMORY_MIB,
        kernel: Some(kernel),
        initrd: None,
        cmdline: String::new(),
        disks: Vec::new(),
        nics: Vec::new(),
        possible_owners: Default::default(),
        priority: 0,
        restart: RestartPolicy::Never,
        options: VmOptions::default(),
    })
}

/// An ordinary machine without disks, NICs or locks.
struct TestVm {
    machine: Machine,
    end: watch::Receiver<Option<GuestEnd>>,
}

impl TestVm {
    fn new(spec: Spec) -> Result<Self> {
        let (ended, end) = watch::channel(None);
        let on_end: EndSink = Arc::new(move |how| {
            ended.send_replace(Some(how));
        });
        let (serial, caching) = (&SerialOutput::RingOnly, Caching::UntilFlush);
        let parts =
            Parts { serial, caching, processor: None, generation_id: None, vsock_listener: None };
        let machine = Machine::build(spec, parts, &on_end).context("cannot create a VM")?;
        Ok(Self { machine, end })
    }

    async fn boot(&self, vm_id: VmId) -> Result<()> {
        self.machine.prepare_boot(vm_id, None)?;
        self.machine.gate.release(Hold::NotStarted);
        self.wait_for_ticks().await
    }

    async fn check_dirty_log(&self) -> Result<()> {
        let log = self.machine.vm.start_dirty_log()?;
        let take = || take_dirty(&self.machine.ram, &log, &StopSignal::default());
        // Discard the first result, because all pages may start out as dirty.
        take()?;
        self.wait_for_ticks().await?;
        let is_logged = take()?.pages().any(|page| page == image::COUNTER_ADDRESS / PAGE_SIZE);
        ensure!(is_logged, "KVM's dirty log missed a write");
        Ok(())
    }

    fn save(&self, vm_id: VmId, directory: &Path) -> Result<StateFileRef> {
        let identity = Identity { vm_id, epoch: Epoch(1), generation: 1 };
        let writer = self.machine.create_state_file(directory, identity, Form::default())?;
        self.machine.gate.hold(Hold::Save);
        let file = self.machine.save_into(writer)?.file;
        let (epoch, bytes) = (identity.epoch, file.len);
        Ok(StateFileRef { path: file.path, hash: file.hash, epoch, bytes })
    }

    async fn restore(&self, vm_id: VmId, file: &StateFileRef) -> Result<()> {
        let options = LoadOptions { fit: false, host_tsc: false, accept_disks: false };
        let loaded = self.machine.load(vm_id, file, &mut None, Box::new(|_| {}), options)?;
        self.machine.vm.restore_clock(&loaded.platform)?;
        self.machine.gate.release(Hold::NotStarted);
        self.wait_for_ticks().await?;
        self.machine.gate.hold(Hold::Ended);
        let done = loaded.memory.map_or(Some(Ok(())), |memory| memory.wait_done_for(TIMEOUT));
        Ok(done.context("its memory is still not loaded")??)
    }

    async fn wait_for_ticks(&self) -> Result<()> {
        let (mut written, mut end) = (self.machine.serial.console().watch(), self.end.clone());
        let wanted = *written.borrow() + (TICKS * image::TICK_BYTES) as u64;
        tokio::select! {
            _ = written.wait_for(|bytes| *bytes >= wanted) => Ok(()),
            Ok(how) = end.wait_for(Option::is_some) => match &*how {
                Some(GuestEnd::Internal(why)) => bail!("KVM cannot run it: {why}"),
                _ => bail!("it crashed"),
            },
            () = tokio::time::sleep(TIMEOUT) => {
                bail!("it got no timer interrupt within {} s", TIMEOUT.as_secs())
            }
        }
    }

    fn output(&self) -> Vec<u8> {
        self.machine.serial.console().read(0, usize::MAX).bytes
    }
}
