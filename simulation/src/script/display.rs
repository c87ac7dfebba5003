//! Formats events in scenario syntax, so that a minimised seed can be pasted into a scenario file.

use std::fmt;

use bellwether_core::maintenance::shutdown::ShutdownMode;
use bellwether_core::placement::policy::PolicyPatch;
use bellwether_types::{ClusterPatch, RestartPolicy};

use super::words::{FOREVER_MS, duration, memory};
use crate::raft::DiskFault;
use crate::scenario::{Event, Fault, Request, Resize, Rules, Timed, VmSetup};

impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:<8} ", duration(self.at_ms))?;
        match &self.event {
            Event::Request(request) => write!(f, "{request}"),
            Event::Fault(fault) => write!(f, "{fault}"),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |option: &str, node: &Option<u64>| {
            node.map_or_else(String::new, |node| format!(" --{option} n{node}"))
        };
        match self {
            Self::Create { vm } => {
                let start = if vm.start { " --start" } else { "" };
                write!(f, "bell vm create {}{}{start}", vm.name, options(vm))
            }
            Self::Start { vm, node } => write!(f, "bell vm start {vm}{}", at("on", node)),
            Self::Stop { vm } => write!(f, "bell vm stop {vm}"),
            Self::Shutdown { vm } => write!(f, "bell vm shutdown {vm}"),
            Self::Migrate { vm, node } => write!(f, "bell vm migrate {vm}{}", at("to", node)),
            Self::Save { vm } => write!(f, "bell vm save {vm}"),
            Self::Restore { vm } => write!(f, "bell vm restore {vm}"),
            Self::Discard { vm } => write!(f, "bell vm discard {vm}"),
            Self::MoveDisk { vm } => write!(f, "bell vm disk move {vm}"),
            Self::Delete { vm } => write!(f, "bell vm delete {vm}"),
            Self::Show { vm } => write!(f, "bell vm show {vm}"),
            Self::Pause { vm } => write!(f, "bell vm pause {vm}"),
            Self::Resume { vm } => write!(f, "bell vm resume {vm}"),
            Self::Protect { vm, is_on: true } => write!(f, "bell vm protect {vm}"),
            Self::Protect { vm, is_on: false } => write!(f, "bell vm unprotect {vm}"),
            Self::Cancel { vm } => write!(f, "bell task cancel {vm}"),
            Self::SetVm { vm, rules, size } => write!(f, "bell vm set {vm}{size}{rules}"),
            Self::Drain { node } => write!(f, "bell node drain n{node}"),
            Self::Undrain { node } => write!(f, "bell node resume n{node}"),
            Self::ResumeNode { node, return_vms } => {
                let option = if *return_vms { "--return" } else { "--no-return" };
                write!(f, "bell node resume n{node} {option}")
            }
            Self::SetPolicy { patch } => write!(f, "bell cluster set{}", policy(patch)),
            Self::ConfirmDown { node } => write!(f, "bell node confirm-down n{node}"),
            Self::Maintain(request) => write!(f, "{request}"),
            Self::Balance => write!(f, "bell cluster balance"),
            Self::Ha { vm, off_for_ms } => {
                let how =
                    off_for_ms.map_or("on".into(), |ms| format!("off --for {}", duration(ms)));
                let vm = vm.as_ref().map(|vm| format!(" --vm {vm}")).unwrap_or_default();
                write!(f, "bell cluster ha {how}{vm}")
            }
            Self::Unquarantine { node } => write!(f, "bell node unquarantine n{node}"),
            Self::ShutDownCluster { mode, auto_start } => {
                let mode = if *mode == ShutdownMode::Save { "" } else { " --mode shutdown" };
                let auto_start = if *auto_start { " --auto-start" } else { "" };
                write!(f, "bell cluster shutdown{mode}{auto_start}")
            }
            Self::StartCluster => write!(f, "bell cluster start"),
            Self::SetCluster { patch } => write!(f, "bell cluster set{}", settings(patch)),
        }
    }
}

fn options(vm: &VmSetup) -> String {
    let arbiter = if vm.lease_arbiter { " --arbiter lease" } else { "" };
    format!(" --memory {} --vcpus {}{arbiter}{}", memory(vm.memory_mib), vm.vcpus, vm.rules)
}

fn settings(patch: &ClusterPatch) -> String {
    let number = |option: &str, value: Option<u32>| {
        value.map(|value| format!(" --{option} {value}")).unwrap_or_default()
    };
    let time = |option: &str, seconds: Option<u64>| {
        let written = |seconds| format!(" --{option} {}", duration(seconds * 1_000));
        seconds.map(written).unwrap_or_default()
    };
    [
        number("reserve-nodes", patch.reserve_nodes),
        number("quarantine-after", patch.quarantine_exits),
        time("quarantine-window", patch.quarantine_window_s),
        time("quarantine-time", patch.quarantine_s),
    ]
    .concat()
}

fn policy(patch: &PolicyPatch) -> String {
    let on_off = |value: Option<bool>| value.map(|on| if on { "on" } else { "off" }.to_owned());
    let options = [
        ("return-after-drain", on_off(patch.return_after_drain)),
        ("enforce-rules", on_off(patch.enforce_rules)),
        ("balance", on_off(patch.balance)),
        ("balance-threshold", patch.balance_threshold_percent.map(|it| it.to_string())),
        ("host-shutdown", patch.host_shutdown.map(|it| it.as_str().to_owned())),
        ("migrate-via", patch.migrate_via.map(|it| it.as_str().to_owned())),
    ];
    options.into_iter().filter_map(|(name, value)| Some(format!(" --{name} {}", value?))).collect()
}

fn listed(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() { "none".to_owned() } else { items.join(",") }
}

impl fmt::Display for Resize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(memory_mib) = self.memory_mib {
            write!(f, " --memory {}", memory(memory_mib))?;
        }
        self.vcpus.map_or(Ok(()), |vcpus| write!(f, " --vcpus {vcpus}"))
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = |numbers: &[u64]| listed(numbers.iter().map(|it| format!("n{it}")));
        if let Some(priority) = self.priority {
            write!(f, " --priority {priority}")?;
        }
        if let Some(policy) = self.restart {
            let word = if policy == RestartPolicy::Restart { "restart" } else { "never" };
            write!(f, " --restart {word}")?;
        }
        if let Some(owners) = &self.owners {
            write!(f, " --owner {}", nodes(owners))?;
        }
        if let Some(prefer) = &self.prefer {
            write!(f, " --prefer {}", nodes(prefer))?;
        }
        if let Some(failback) = self.failback {
            write!(f, " --failback {failback}")?;
        }
        for (option, groups) in [("apart", &self.apart), ("affinity", &self.affinity)] {
            let Some(groups) = groups else { continue };
            let groups = groups.iter().map(|(group, how)| format!("{group}:{}", how.as_str()));
            write!(f, " --{option} {}", listed(groups))?;
        }
        if let Some(after) = &self.after {
            write!(f, " --after {}", listed(after.iter().cloned()))?;
        }
        if let Some(how) = self.pre_copy {
            write!(f, " --pre-copy {}", how.as_str())?;
        }
        match self.restarts {
            Some(Some(limit)) => {
                write!(f, " --restarts {}/{}", limit.times, duration(limit.period_s * 1_000))
            }
            Some(None) => write!(f, " --restarts none"),
            None => Ok(()),
        }
    }
}

fn lasting(for_ms: u64) -> String {
    match for_ms {
        FOREVER_MS => String::new(),
        for_ms => format!(" for {}", duration(for_ms)),
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Power { node, for_ms } => write!(f, "power off n{node}{}", lasting(*for_ms)),
            Self::ShutDown { node, for_ms } => write!(f, "shut down n{node}{}", lasting(*for_ms)),
            Self::Freeze { node, for_ms } => write!(f, "freeze n{node}{}", lasting(*for_ms)),
            Self::Suspend { node, for_ms } => write!(f, "suspend n{node}{}", lasting(*for_ms)),
            Self::CutStorage { node, for_ms } => {
                write!(f, "cut storage n{node}{}", lasting(*for_ms))
            }
            Self::RuntimeFull { node, for_ms } => {
                write!(f, "fill runtime n{node}{}", lasting(*for_ms))
            }
            Self::ControllerDisk { id, fault, for_ms } => {
                let verb = if *fault == DiskFault::Full { "fill" } else { "break" };
                write!(f, "{verb} controller n{id}{}", lasting(*for_ms))
            }
            Self::LoseAnswers { node, for_ms } => {
                write!(f, "lose answers n{node}{}", lasting(*for_ms))
            }
            Self::Disarm { node, for_ms } => write!(f, "disarm n{node}{}", lasting(*for_ms)),
            Self::Cut { from, to, both, for_ms } => {
                let word = if *both { "from" } else { "to" };
                write!(f, "cut n{from} {word} n{to}{}", lasting(*for_ms))
            }
            Self::Split { side, for_ms } => {
                let side: Vec<String> = side.iter().map(|node| format!("n{node}")).collect();
                write!(f, "cut off {}{}", side.join(" "), lasting(*for_ms))
            }
            Self::Weather { loss_permille, repeat_permille, extra_ms, for_ms } => {
                let share = |permille: &u32| format!("{}.{}%", permille / 10, permille % 10);
                let (loss, repeats) = (share(loss_permille), share(repeat_permille));
                let delay = duration(*extra_ms);
                let lasting = lasting(*for_ms);
                write!(f, "bad network loss {loss} repeats {repeats} delay {delay}{lasting}")
            }
            Self::StorageFull { for_ms } => write!(f, "fill storage{}", lasting(*for_ms)),
            Self::StorageError { for_ms } => write!(f, "break storage{}", lasting(*for_ms)),
            Self::Clock { node, jump_ms } => {
                let sign = if *jump_ms < 0 { "-" } else { "" };
                write!(f, "jump clock n{node} by {sign}{}", duration(jump_ms.unsigned_abs()))
            }
            processes => write_process_fault(processes, f),
        }
    }
}

fn write_process_fault(fault: &Fault, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let (parse_event, for_ms) = match fault {
        Fault::KillAgent { node, for_ms } => (format!("kill agent n{node}"), *for_ms),
        Fault::KillFencer { node, for_ms } => (format!("kill fencer n{node}"), *for_ms),
        Fault::KillController { id, for_ms } => (format!("kill controller n{id}"), *for_ms),
        Fault::KillLeader { for_ms } => ("kill leader".to_owned(), *for_ms),
        Fault::KillVmm { vm } => (format!("kill vmm {vm}"), FOREVER_MS),
        Fault::StopAgent { node, for_ms } => (format!("hang agent n{node}"), *for_ms),
        Fault::StopController { id, for_ms } => (format!("hang controller n{id}"), *for_ms),
        Fault::StopLeader { for_ms } => ("hang leader".to_owned(), *for_ms),
        Fault::StopVmm { vm, for_ms } => (format!("hang vmm {vm}"), *for_ms),
        Fault::GuestCrash { vm } => (format!("crash guest {vm}"), FOREVER_MS),
        Fault::GuestReboot { vm } => (format!("reboot guest {vm}"), FOREVER_MS),
        Fault::GuestShutdown { vm } => (format!("halt guest {vm}"), FOREVER_MS),
        _ => (String::new(), FOREVER_MS),
    };
    write!(f, "{parse_event}{}", lasting(for_ms))
}
