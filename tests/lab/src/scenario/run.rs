//! Runs a scenario's steps in order, and then the checks that apply to every scenario.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_demo::journal::Journal;
use serde::{Deserialize, Serialize};

use super::cloud::CloudState;
use super::{Line, Scenario, Step, WatchdogBehaviour};
use crate::ceph::Storage;
use crate::cluster;
use crate::failover::{self, Failover};
use crate::lab::Lab;

/// The result of one scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub scenario: String,
    pub passed: bool,
    pub seconds: f64,
    /// The failure, with the step at which it occurred.
    pub failure: Option<String>,
    pub steps: Vec<Timing>,
    pub vms: Vec<VmReport>,
    pub failovers: Vec<Failover>,
}

/// The timing of a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Timing {
    pub step: String,
    /// How long the step took.
    pub seconds: f64,
    /// The seconds from the scenario's first fault to the end of the step.
    pub after_fault: Option<f64>,
    /// The standard output of a step that runs a shell command.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VmReport {
    pub vm: String,
    /// The longest time for which the guest printed no `tick` line, since the first fault.
    pub longest_silence_s: f64,
    /// The longest time for which it had no record acknowledged.
    pub longest_stall_s: f64,
    pub boots: usize,
    pub records: u64,
    pub acknowledged: u64,
    pub io_errors: u64,
    pub faults: Vec<String>,
}

/// A VM of the scenario.
pub(super) struct OwnVm {
    pub id: String,
    /// The number of boots seen before the first fault.
    pub boots: usize,
}

/// The result of checking the disk of a stopped VM.
pub(super) struct DiskCheck {
    pub records: u64,
    pub acknowledged: u64,
    pub faults: Vec<String>,
}

pub struct Runner<'a> {
    pub(super) lab: &'a mut Lab,
    pub(super) vms: BTreeMap<String, OwnVm>,
    /// The VM that runs Debian instead of the test guest, if any.
    pub(super) debian_vm: Option<String>,
    /// Whether that VM has come from libvirt, so that the cluster has chosen its disk's path.
    pub(super) is_debian_imported: bool,
    /// How many of its boots `recovered its records` has checked.
    pub(super) checked_boots: usize,
    pub(super) cloud: CloudState,
    pub(super) names: BTreeMap<String, String>,
    pub(super) first_fault: Option<Duration>,
    /// When each step that can cause a failover began.
    pub(super) outages: Vec<Duration>,
    pub(super) last_event: u64,
    /// The pre-copy rate limit, if this scenario has set one.
    pub(super) pace_mib_s: u32,
    /// The standard output of the current step's shell command.
    pub(super) output: String,
}

/// How long the cluster may take to recover after a scenario.
const SETTLE: Duration = Duration::from_secs(180);

impl<'a> Runner<'a> {
    pub fn new(lab: &'a mut Lab) -> Self {
        let (vms, names) = (BTreeMap::new(), BTreeMap::new());
        Self {
            lab,
            vms,
            debian_vm: None,
            is_debian_imported: false,
            checked_boots: 0,
            cloud: CloudState::default(),
            names,
            first_fault: None,
            outages: Vec::new(),
            last_event: 0,
            pace_mib_s: 0,
            output: String::new(),
        }
    }

    pub fn lab(&mut self) -> &mut Lab {
        self.lab
    }

    /// Runs the scenario, heals everything, and checks the disks.
    pub fn run(mut self, scenario: &Scenario) -> Report {
        let started = self.lab.timeline.now();
        self.lab.note(&format!("scenario {} begins", scenario.name));
        let mut steps = Vec::new();
        let done = self.steps(&scenario.lines, &mut steps);
        let (mut vms, mut failovers) = (Vec::new(), Vec::new());
        let settled = self.settle(&mut vms, &mut failovers);
        let failure = done.and(settled).err().map(|error| format!("{error:#}"));
        let mut report = Report {
            scenario: scenario.name.clone(),
            passed: false,
            seconds: (self.lab.timeline.now() - started).as_secs_f64(),
            failure,
            steps,
            vms,
            failovers,
        };
        report.passed = report.failure.is_none() && !report.broke_a_promise();
        self.lab.note(&format!("scenario {} ends: {}", scenario.name, report.line()));
        report
    }

    fn steps(&mut self, lines: &[Line], timings: &mut Vec<Timing>) -> Result<()> {
        let events = cluster::events(self.lab, 0)?;
        self.last_event =
            events.iter().filter_map(|event| event["seq"].as_u64()).max().unwrap_or(0);
        for line in lines {
            let Some(step) = line.step.on(self.lab.storage()) else { continue };
            let started = self.lab.timeline.now();
            self.lab.note(&format!("step {}: {}", line.number, line.text));
            if step.is_fault() && self.first_fault.is_none() {
                self.fault_begins(started);
            }
            let done = self
                .step(step)
                .inspect_err(|error| self.lab.note(&format!("the step has failed: {error:#}")));
            let now = self.lab.timeline.now();
            timings.push(Timing {
                step: line.text.clone(),
                seconds: (now - started).as_secs_f64(),
                after_fault: self.first_fault.map(|fault| (now - fault).as_secs_f64()),
                output: std::mem::take(&mut self.output),
            });
            done.with_context(|| format!("line {}, `{}`", line.number, line.text))?;
        }
        Ok(())
    }

    fn fault_begins(&mut self, now: Duration) {
        self.first_fault = Some(now);
        for own in self.vms.values_mut() {
            own.boots = self.lab.watch.vm(&own.id).boots();
            self.lab.watch.forget_silence(&own.id);
        }
    }

    /// Heals all faults, waits until every guest prints `tick` lines again, and checks the VMs' disks. The disks are
    /// checked even if a guest stays silent, because a second writer may be the cause.
    fn settle(&mut self, reports: &mut Vec<VmReport>, failovers: &mut Vec<Failover>) -> Result<()> {
        let vms: Vec<String> = self.vms.keys().cloned().collect();
        let healed = self.heal(&vms);
        let measured = self.failovers().map(|found| *failovers = found);
        let judged = vms.iter().map(|vm| self.judge(vm, reports)).fold(Ok(()), Result::and);
        // A VM that failed, or was only partly created, must not affect the next scenario.
        let cleared = cluster::delete_vms(self.lab).and(self.clear_cloud());
        let cleared = cleared.and(cluster::remove_second_storage(self.lab));
        healed.and(measured).and(judged).and(cleared)?;
        // Turn the watchdogs off only after deleting the VMs, because a fencer keeps its watchdog armed while a VM
        // depends on it.
        let nodes = self.lab.nodes();
        nodes
            .iter()
            .try_for_each(|node| cluster::set_watchdog(self.lab, node, WatchdogBehaviour::Off))
    }

    fn heal(&mut self, vms: &[String]) -> Result<()> {
        self.lab.note("settle: heal everything");
        if let Ok(libvirt) = self.lab.libvirt() {
            libvirt.stop();
        }
        self.lab.heal_all()?;
        self.undo()?;
        cluster::await_online(self.lab, self.lab.nodes().len(), SETTLE)?;
        if self.lab.storage() == Storage::Lun {
            cluster::await_default_storage(self.lab, SETTLE)?;
        }
        vms.iter().try_for_each(|vm| {
            let done = self.await_tick(vm, SETTLE).and_then(|()| self.settled(vm, SETTLE));
            done.with_context(|| format!("after healing, VM {vm}"))
        })
    }

    fn failovers(&mut self) -> Result<Vec<Failover>> {
        let Some(fault) = self.first_fault else { return Ok(Vec::new()) };
        let events = cluster::events(self.lab, self.last_event)?;
        let tasks = cluster::tasks(self.lab)?;
        let timeline = self.lab.timeline.clone();
        let own = |task: &serde_json::Value| {
            let vm = self.vms.values().find(|own| task["vm_id"] == own.id.as_str())?;
            let guest = self.lab.watch.vm(&vm.id);
            let fault = failover::cause(task, &self.outages, &timeline).unwrap_or(fault);
            failover::measure(task, &events, &guest, fault, &timeline)
        };
        let found: Vec<Failover> = tasks.iter().filter_map(own).collect();
        found.iter().for_each(|failover| self.lab.note(&failover.to_string()));
        Ok(found)
    }

    /// Stops the VM and checks its disk.
    fn judge(&mut self, vm: &str, reports: &mut Vec<VmReport>) -> Result<()> {
        let stopped = cluster::stop_vm(self.lab, vm);
        // Print these first, because the check of the disk can fail before it has a report.
        #[allow(clippy::print_stderr, reason = "xtask reads this, and then does not retry")]
        for line in &self.lab.watch.vm(&self.vms[vm].id).damage {
            eprintln!("broken promise: the guest of VM {vm} printed {line}");
        }
        let DiskCheck { records, acknowledged, mut faults } = if self.is_debian(vm) {
            // The guest must have stopped first, because the check of a Debian disk replays its file system's journal
            // with e2fsck.
            ensure!(stopped.is_ok(), "VM {vm} could not be stopped: {stopped:?}");
            self.judge_debian_disk(vm)?
        } else {
            self.judge_journal(vm)?
        };
        let guest = self.lab.watch.vm(&self.vms[vm].id);
        faults.extend(guest.damage.iter().map(|line| format!("the guest printed {line}")));
        let report = VmReport {
            vm: vm.to_owned(),
            longest_silence_s: guest.longest_silence.as_secs_f64(),
            longest_stall_s: guest.longest_stall.as_secs_f64(),
            boots: guest.boots(),
            records,
            acknowledged,
            io_errors: guest.io_errors,
            faults,
        };
        self.lab.note(&format!("disk check: {report:?}"));
        reports.push(report);
        ensure!(records > 0, "VM {vm} wrote no record at all");
        stopped
    }

    fn judge_journal(&mut self, vm: &str) -> Result<DiskCheck> {
        let sectors = cluster::read_journal(self.lab, vm)?;
        let acknowledged = self.lab.watch.vm(&self.vms[vm].id).acknowledged;
        let journal = Journal::of(&sectors);
        let faults = journal.faults(acknowledged).iter().map(ToString::to_string).collect();
        Ok(DiskCheck { records: journal.records, acknowledged, faults })
    }
}

impl Report {
    /// Whether data was lost or damaged, or two guests wrote one disk. A slow machine never excuses that.
    pub fn broke_a_promise(&self) -> bool {
        self.vms.iter().any(|vm| !vm.faults.is_empty())
            || self
                .failure
                .as_ref()
                .is_some_and(|text| text.contains(crate::programs::BROKEN_PROMISE))
    }

    /// A summary for display.
    pub fn line(&self) -> String {
        let verdict = if self.passed { "passed" } else { "FAILED" };
        let mut text = format!("{verdict}  {:<24} {:>6.1} s", self.scenario, self.seconds);
        for vm in &self.vms {
            text += &format!(
                "  {}: silent {:.1} s, stalled {:.1} s, {} boots, {} records",
                vm.vm, vm.longest_silence_s, vm.longest_stall_s, vm.boots, vm.records
            );
        }
        for failover in &self.failovers {
            text += &format!("\n        {failover}");
        }
        for vm in &self.vms {
            for fault in &vm.faults {
                text += &format!("\n        broken promise: the disk of VM {}: {fault}", vm.vm);
            }
        }
        if let Some(failure) = &self.failure {
            text += &format!("\n        {failure}");
        }
        text
    }
}

impl Step {
    /// Whether this step injects a fault. Times in the report are counted from the first such step.
    fn is_fault(&self) -> bool {
        !matches!(
            self,
            Self::Vm { .. }
                | Self::DebianVm { .. }
                | Self::LibvirtVm { .. }
                | Self::FollowImported { .. }
                | Self::DatabaseVm { .. }
                | Self::BackUp { .. }
                | Self::Fsck { .. }
                | Self::DefaultNetwork
                | Self::SshKey
                | Self::CloudImage { .. }
                | Self::Run(_)
                | Self::Bell { .. }
                | Self::Let { .. }
                | Self::Wait { .. }
                | Self::Expect { .. }
                | Self::Watchdog { .. }
                | Self::Switch { .. }
                | Self::ManagedCeph
                | Self::StorageOnLun
                | Self::StorageObeys
                | Self::StorageLease { .. }
                | Self::OwnerFencingOff
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_writer_is_reported_along_with_an_earlier_failure() {
        let vm = VmReport {
            vm: "web".to_owned(),
            longest_silence_s: 1.0,
            longest_stall_s: 1.0,
            boots: 2,
            records: 9,
            acknowledged: 9,
            io_errors: 0,
            faults: vec!["record 7 is missing".to_owned()],
        };
        let report = Report {
            scenario: "freeze-and-thaw".to_owned(),
            passed: false,
            seconds: 60.0,
            failure: Some("VM web printed nothing for 180 s".to_owned()),
            steps: Vec::new(),
            vms: vec![vm],
            failovers: Vec::new(),
        };
        assert!(report.broke_a_promise());
        let line = report.line();
        assert!(line.contains("record 7 is missing") && line.contains("printed nothing"), "{line}");
    }
}
