//! The implementation of a scenario's steps.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::parse::Value;
use super::run::OwnVm;
use super::{Runner, Step, VmForm};
use crate::ceph::Storage;
use crate::cluster::{self, COMMAND};
use crate::debian::cloud;
use crate::lab::STORAGE;
use crate::releases;

/// A pre-copy rate limit that makes a migration take some seconds. A lab guest dirties memory at half this rate.
const SLOW_MIB_S: u32 = 2;
const BALLAST: &str = "/export/ballast";

/// The path of the lock revocation script on the storage host, where it is installed as on a user's NFS server.
pub(super) const REVOKE: &str = "/usr/sbin/bellwether-nfs-revoke";

/// A script that kills a host's VMMs, but not the jailers or the lab's `bellwether-vmm console` processes. It fails if
/// there is no VMM.
const KILL_VMMS: &str = "
    vmms=
    for comm in $(grep -lsx bellwether-vmm /proc/[0-9]*/comm); do
        process=${comm%/comm}
        if tr '\\0' '\\n' <$process/cmdline | grep -qx serve; then vmms=\"$vmms ${process#/proc/}\"; fi
    done
    kill -KILL $vmms
";

impl Runner<'_> {
    pub fn step(&mut self, step: &Step) -> Result<()> {
        let storage = self.lab.storage();
        let is_possible = step.works_on(storage);
        ensure!(is_possible, "this step does not work with `--storage {}`", storage.name());
        if step.is_outage() {
            self.outages.push(self.lab.timeline.now());
        }
        match step {
            Step::Only { .. } => step.on(storage).map_or(Ok(()), |step| self.step(step)),
            Step::Vm { vm, node, form } => self.vm(vm, node.as_deref(), *form),
            Step::DebianVm { vm, variant } => self.debian_vm(vm, *variant),
            Step::LibvirtVm { vm } => self.libvirt_vm(vm),
            Step::FollowImported { vm } => self.follow_imported(vm),
            Step::DatabaseVm { vm } => self.database_vm(vm),
            Step::BackUp { vm, consistency, method } => self.back_up(vm, consistency, method),
            Step::Fsck { vm } => self.fsck(vm),
            Step::DefaultNetwork => self.default_network(),
            Step::SshKey => cloud::make_ssh_key(self.lab),
            Step::CloudImage { name } => self.cloud_image(name),
            Step::Run(command) => {
                self.output = self.run_command(command)?;
                Ok(())
            }
            Step::Install { release, daemon, host } => {
                releases::install(self.lab, release, daemon, &self.name(host)?)
            }
            Step::Bell { words, refusal } => self.bell(words, refusal.as_deref()),
            Step::Let { name, value } => self.assign(name, value),
            Step::PowerOff { host } => self.lab.switch_off(&self.name(host)?),
            Step::PowerOn { host } => {
                let host = self.name(host)?;
                self.lab.switch_on(&host)?;
                self.lab.await_boot(&host)
            }
            Step::Freeze { host } => self.lab.freeze(&self.name(host)?),
            Step::Thaw { host } => self.lab.thaw(&self.name(host)?),
            Step::Cut { network, host, direction } => {
                self.lab.cut(*network, &self.name(host)?, *direction)
            }
            Step::Heal { network, host } => self.lab.heal(*network, &self.name(host)?),
            Step::HealAll => self.lab.heal_all(),
            Step::Kill { program, host } => self.kill(program, host),
            Step::Stop { program, host } => self.stop(program, host),
            Step::Start { program, host } => self.start(&[program], host),
            Step::Clock { host, seconds } => {
                let host = self.name(host)?;
                let jump = format!("date -s @$(( $(date +%s) + {seconds} ))");
                self.lab.exec_ok(&host, &["sh", "-c", &jump], COMMAND).map(drop)
            }
            Step::FillStorage => {
                // Allocate most of the space without writing to it. Writing would take too long when the storage has
                // been enlarged for guest images.
                let fill = format!(
                    "fallocate -l $(($(df -m --output=avail /export | tail -n 1) - 16))M {BALLAST}; \
                     dd if=/dev/zero bs=1M >>{BALLAST}; true"
                );
                self.lab.exec_ok(STORAGE, &["sh", "-c", &fill], COMMAND).map(drop)
            }
            Step::FreeStorage => {
                self.lab.exec_ok(STORAGE, &["rm", "-f", BALLAST], COMMAND).map(drop)
            }
            Step::RestartNfs => self
                .lab
                .exec_ok(STORAGE, &["systemctl", "restart", "nfs-server"], COMMAND)
                .map(drop),
            Step::KillCeph { daemon } => self.lab.run_ceph_script("kill", &[daemon.as_str()]),
            Step::ManagedCeph | Step::StorageOnLun => Ok(()),
            Step::HealCeph => self.lab.run_ceph_script("heal", &[]),
            Step::OwnerFencingOff => self.set_owner_fencing(false),
            Step::Revoke { host } => self.revoke(host),
            Step::Lun { action, vm, host } => {
                cluster::on_lun(self.lab, action, vm, &self.name(host)?)
            }
            Step::StorageObeys => cluster::obey(self.lab),
            Step::StorageLease { time } => cluster::set_storage_lease(self.lab, *time),
            Step::Migrate { vm, to, waits } => self.migrate(vm, to.as_deref(), *waits),
            Step::Order { verb, vm } => self.order_vm(verb, vm),
            Step::Drain { node } => self.drain(node),
            Step::Resume { node } => {
                let (node, from) = (self.name(node)?, cluster::any_well(self.lab)?);
                cluster::bell(self.lab, &from, &["node", "resume", &node]).map(drop)
            }
            Step::Reboot { host } => {
                let host = self.name(host)?;
                self.lab.reboot(&host)
            }
            Step::Watchdog { host, behaviour } => {
                let hosts = self.names(host)?;
                hosts.iter().try_for_each(|host| cluster::set_watchdog(self.lab, host, *behaviour))
            }
            Step::Switch { host, manner } => {
                let hosts = self.names(host)?;
                hosts.iter().try_for_each(|host| cluster::set_switch(self.lab, host, *manner))
            }
            Step::Drill { host, fires: true } => self.lab.drill(&self.name(host)?),
            Step::Drill { host, fires: false } => self.drill_fails(&self.name(host)?),
            Step::WatchdogResets { host, resets } => {
                self.lab.set_watchdog_resets(&self.name(host)?, *resets)
            }
            Step::Hang { host } => self.lab.hang(&self.name(host)?),
            Step::Wait { time } => self.wait(*time),
            Step::Expect { what, within } => self.expect(what, *within),
        }
    }

    /// Undoes what the scenario's steps may have left: stopped programs, a full disk, wrong clocks.
    pub(super) fn undo(&mut self) -> Result<()> {
        if self.lab.storage() == Storage::Nfs {
            self.undo_nfs()?;
        }
        for node in self.lab.nodes() {
            if self.lab.storage() == Storage::Lun {
                self.lab.exec_ok(&node, &[cluster::SAN, "heal"], cluster::COMMAND)?;
            }
            self.lab.set_watchdog_resets(&node, true)?;
            cluster::set_switch(self.lab, &node, None)?;
            self.lab.set_clock(&node)?;
            self.start(&["controller", "fencer", "agent"], &node)?;
        }
        self.set_owner_fencing(true)?;
        self.set_pace(0)
    }

    fn undo_nfs(&self) -> Result<()> {
        self.lab.exec_ok(STORAGE, &["rm", "-f", BALLAST], COMMAND)?;
        cluster::obey_no_more(self.lab)?;
        cluster::set_storage_lease(self.lab, cluster::STORAGE_LEASE)?;
        self.lab.nodes().iter().try_for_each(|node| {
            let address = cluster::storage_address(node);
            self.lab.exec_ok(STORAGE, &[REVOKE, "-u", &address], COMMAND).map(drop)
        })
    }

    fn revoke(&mut self, host: &str) -> Result<()> {
        let address = cluster::storage_address(&self.name(host)?);
        self.lab.exec_ok(STORAGE, &[REVOKE, &address], COMMAND).map(drop)
    }

    /// Runs `bellwether-fencer drill`, which tests that the watchdog resets the host. Here the reset must not happen,
    /// and the command must report that failure.
    fn drill_fails(&mut self, host: &str) -> Result<()> {
        let outcome = self.lab.exec(host, &["bellwether-fencer", "drill", "--yes"], "", COMMAND)?;
        ensure!(
            outcome.stderr.contains("did NOT reset"),
            "the drill printed: {}",
            outcome.stderr.trim()
        );
        Ok(())
    }

    pub(super) fn name(&self, word: &str) -> Result<String> {
        match word.strip_prefix('$') {
            None => Ok(word.to_owned()),
            Some(name) => {
                self.names.get(name).cloned().with_context(|| {
                    format!("`{name}` is not defined by an earlier `let {name} = …`")
                })
            }
        }
    }

    /// Resolves a word to host names. `all` means every node.
    pub(super) fn names(&self, word: &str) -> Result<Vec<String>> {
        match word {
            "all" => Ok(self.lab.nodes()),
            word => Ok(vec![self.name(word)?]),
        }
    }

    fn each(&mut self, hosts: &str, argv: &[&str]) -> Result<()> {
        let hosts = self.names(hosts)?;
        hosts.iter().try_for_each(|host| self.lab.exec_ok(host, argv, COMMAND).map(drop))
    }

    /// Kills a program by the PID that systemd has, so that no other process of the same name is hit.
    fn kill(&mut self, program: &str, hosts: &str) -> Result<()> {
        if program == "vmm" {
            return self.each(hosts, &["sh", "-c", KILL_VMMS]);
        }
        let unit = format!("bellwether-{program}");
        self.each(hosts, &["systemctl", "kill", "--kill-who=main", "--signal=KILL", &unit])
    }

    /// Kills a program and keeps it down by masking its unit. A masked unit is not restarted, and cannot refuse to be
    /// stopped. Masking also makes systemd kill the unit's whole cgroup instead of only the main process. A VMM that is
    /// wrongly in an agent's cgroup would therefore die, so this step also tests that none is.
    fn stop(&mut self, program: &str, hosts: &str) -> Result<()> {
        let stop = format!(
            "unit=bellwether-{program}; systemctl mask --runtime --quiet $unit; \
             systemctl kill --kill-who=main --signal=KILL $unit; systemctl stop $unit"
        );
        self.each(hosts, &["sh", "-c", &stop])
    }

    fn start(&mut self, programs: &[&str], hosts: &str) -> Result<()> {
        let units: Vec<String> =
            programs.iter().map(|program| format!("bellwether-{program}")).collect();
        let units = units.join(" ");
        // Skip the unmasking if all units are already active. It reloads systemd, which takes seconds on an emulated
        // host.
        let start = format!(
            "[ $(systemctl is-active {units} | grep -cx active) = {} ] || \
             {{ systemctl unmask --runtime --quiet {units}; systemctl start {units}; }}",
            programs.len()
        );
        self.each(hosts, &["sh", "-c", &start])
    }

    fn vm(&mut self, vm: &str, node: Option<&str>, form: VmForm) -> Result<()> {
        let id = cluster::create_vm(self.lab, vm, form)?;
        self.vms.insert(vm.to_owned(), OwnVm { id, boots: 0 });
        self.await_tick(vm, 2 * COMMAND)?;
        if let Some(node) = node {
            let node = self.name(node)?;
            if cluster::vm(self.lab, vm)?["node"] != node.as_str() {
                self.migrate(vm, Some(&node), true)?;
                self.await_tick(vm, 2 * COMMAND)?;
            }
        }
        Ok(())
    }

    fn assign(&mut self, name: &str, value: &Value) -> Result<()> {
        let found = match value {
            Value::NodeOf { vm } => {
                let vm = cluster::vm(self.lab, vm)?;
                vm["node"].as_str().context("the VM has no node")?.to_owned()
            }
            Value::AddressOf { vm } => cloud::listed_address(self.lab, vm)?,
            Value::GatewayOf { network } => cluster::gateway(self.lab, network)?,
            Value::ServerOf { storage } => cluster::retry("a server", cluster::COMMAND, || {
                cluster::server(self.lab, storage).map(Some)
            })?,
            Value::FromGuest { key, vm } => self.guest_value(vm, key)?,
            Value::Leader => cluster::leader(self.lab)?,
            Value::OtherThan { hosts } => {
                let not: Vec<String> =
                    hosts.iter().map(|host| self.name(host)).collect::<Result<_>>()?;
                let nodes = self.lab.nodes();
                nodes
                    .into_iter()
                    .find(|node| !not.contains(node))
                    .context("there is no other node")?
            }
        };
        self.lab.note(&format!("${name} is {found}"));
        self.names.insert(name.to_owned(), found);
        Ok(())
    }

    fn migrate(&mut self, vm: &str, to: Option<&str>, waits: bool) -> Result<()> {
        let from = cluster::any_well(self.lab)?;
        let mut words = vec!["vm", "migrate", vm];
        if !waits {
            // Slow the migration down, so that it is still in progress at the next step.
            self.set_pace(SLOW_MIB_S)?;
            words.push("--no-wait");
        }
        let to = to.map(|node| self.name(node)).transpose()?;
        if let Some(node) = &to {
            words.extend(["--to", node]);
        }
        // Give a Debian guest more time to migrate, because it has eight times the memory of the test guest.
        let is_test_guest = self.vms.contains_key(vm) && !self.is_debian(vm);
        let limit = COMMAND * if is_test_guest { 2 } else { 8 };
        cluster::bell_within(self.lab, &from, &words, limit).map(drop)
    }

    /// Sets the pre-copy rate limit; 0 is unlimited.
    fn set_pace(&mut self, mib_s: u32) -> Result<()> {
        if self.pace_mib_s != mib_s {
            let (from, pace) = (cluster::any_well(self.lab)?, mib_s.to_string());
            cluster::bell(self.lab, &from, &["cluster", "set", "--pre-copy-mib-s", &pace])?;
            self.pace_mib_s = mib_s;
        }
        Ok(())
    }

    fn bell(&mut self, words: &[String], refusal: Option<&str>) -> Result<()> {
        let from = cluster::any_well(self.lab)?;
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match (cluster::bell_within(self.lab, &from, &words, 2 * COMMAND), refusal) {
            (Ok(_), Some(_)) => bail!("the command succeeded, but was expected to fail"),
            (Err(error), Some(text)) if format!("{error:#}").contains(text) => Ok(()),
            (done, _) => done.map(drop),
        }
    }

    fn order_vm(&mut self, verb: &str, vm: &str) -> Result<()> {
        let from = cluster::any_well(self.lab)?;
        cluster::bell_within(self.lab, &from, &["vm", verb, vm], 2 * COMMAND).map(drop)
    }

    /// Drains a node, and waits until no VM is left on it.
    fn drain(&mut self, node: &str) -> Result<()> {
        let (node, from) = (self.name(node)?, cluster::any_well(self.lab)?);
        cluster::bell_within(self.lab, &from, &["node", "drain", &node], 3 * COMMAND).map(drop)
    }

    /// Sleeps, for a scenario's `wait` step.
    fn wait(&mut self, time: Duration) -> Result<()> {
        let (_never, pace) = std::sync::mpsc::channel::<()>();
        let _ = pace.recv_timeout(time);
        Ok(())
    }
}
