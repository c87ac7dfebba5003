//! Parses the events of a scenario file: `bell` commands and faults.

use std::collections::BTreeMap;

use bellwether_core::maintenance::shutdown::ShutdownMode;
use bellwether_core::placement::policy::{HostShutdown, Policy, PolicyPatch};
use bellwether_core::saga::direct::Via;
use bellwether_types::{ClusterPatch, Failback, PreCopy, RestartLimit, RestartPolicy, Strength};

use super::lines::Known;
use super::words::{Result, Words, duration_ms, memory_mib, number, permille};
use crate::raft::DiskFault;
use crate::scenario::{Event, Fault, Request, Resize, Rules, VmSetup};

/// The words that may follow the time on an `at` line, for error messages.
pub const EVENT_SYNTAX: &str = "bell …, power off, shut down, freeze, suspend, cut, kill, hang, crash guest, halt guest, \
                         reboot guest, fill, break, jump clock, bad network, lose answers, disarm";

/// Parses an event, up to the end of the line.
pub fn parse_event(words: &mut Words<'_>, known: &mut Known) -> Result<Event> {
    let event = match words.take("an event")? {
        "bell" => Event::Request(request(words, known)?),
        verb => Event::Fault(fault(verb, words, known)?),
    };
    words.end()?;
    Ok(event)
}

fn fault(verb: &str, words: &mut Words<'_>, known: &Known) -> Result<Fault> {
    let host = |words: &mut Words<'_>| -> Result<(u64, u64)> {
        Ok((known.node(words.take("a node")?)?, words.lasting()?))
    };
    match verb {
        "power" => {
            words.must("off")?;
            let (node, for_ms) = host(words)?;
            Ok(Fault::Power { node, for_ms })
        }
        "shut" => {
            words.must("down")?;
            host(words).map(|(node, for_ms)| Fault::ShutDown { node, for_ms })
        }
        "freeze" => host(words).map(|(node, for_ms)| Fault::Freeze { node, for_ms }),
        "suspend" => host(words).map(|(node, for_ms)| Fault::Suspend { node, for_ms }),
        "cut" => cut(words, known),
        "kill" => kill(words, known),
        "hang" => hang(words, known),
        "crash" => Ok(Fault::GuestCrash { vm: guest(words, known)? }),
        "reboot" => Ok(Fault::GuestReboot { vm: guest(words, known)? }),
        "halt" => Ok(Fault::GuestShutdown { vm: guest(words, known)? }),
        "fill" => match words.take("`storage`, `runtime` or `controller`")? {
            "storage" => Ok(Fault::StorageFull { for_ms: words.lasting()? }),
            "runtime" => host(words).map(|(node, for_ms)| Fault::RuntimeFull { node, for_ms }),
            "controller" => controller_disk(words, known, DiskFault::Full),
            other => Err(format!(
                "`fill {other}`: write `fill storage`, `fill runtime n1` or `fill controller n1`"
            )),
        },
        "break" => match words.take("`storage` or `controller`")? {
            "storage" => Ok(Fault::StorageError { for_ms: words.lasting()? }),
            "controller" => controller_disk(words, known, DiskFault::Failing),
            other => {
                Err(format!("`break {other}`: write `break storage` or `break controller n1`"))
            }
        },
        "jump" => jump(words, known),
        "bad" => weather(words),
        "lose" => {
            words.must("answers")?;
            host(words).map(|(node, for_ms)| Fault::LoseAnswers { node, for_ms })
        }
        "disarm" => host(words).map(|(node, for_ms)| Fault::Disarm { node, for_ms }),
        other => Err(format!("unknown event `{other}`; write one of: {EVENT_SYNTAX}")),
    }
}

fn controller_disk(words: &mut Words<'_>, known: &Known, fault: DiskFault) -> Result<Fault> {
    let id = known.controller(words.take("a node")?)?;
    Ok(Fault::ControllerDisk { id, fault, for_ms: words.lasting()? })
}

fn guest(words: &mut Words<'_>, known: &Known) -> Result<String> {
    words.must("guest")?;
    known.vm(words.take("a VM")?)
}

fn cut(words: &mut Words<'_>, known: &Known) -> Result<Fault> {
    match words.take("a node, `off` or `storage`")? {
        "storage" => {
            let node = known.node(words.take("a node")?)?;
            Ok(Fault::CutStorage { node, for_ms: words.lasting()? })
        }
        "off" => {
            let mut side = vec![known.node(words.take("a node")?)?];
            while let Some(name) = words.peek().filter(|word| *word != "for") {
                side.push(known.node(name)?);
                words.next();
            }
            Ok(Fault::Split { side, for_ms: words.lasting()? })
        }
        name => {
            let from = known.node(name)?;
            let both = words.eat("from");
            if !both && !words.eat("to") {
                return Err("write `cut n1 from n2` for both ways, `cut n1 to n2` for one, or \
                            `cut off n1`"
                    .to_owned());
            }
            let to = known.node(words.take("a node")?)?;
            Ok(Fault::Cut { from, to, both, for_ms: words.lasting()? })
        }
    }
}

fn kill(words: &mut Words<'_>, known: &Known) -> Result<Fault> {
    match words.take("`agent`, `controller`, `fencer`, `leader` or `vmm`")? {
        "agent" => {
            let node = known.node(words.take("a node")?)?;
            Ok(Fault::KillAgent { node, for_ms: words.lasting()? })
        }
        "fencer" => {
            let node = known.node(words.take("a node")?)?;
            Ok(Fault::KillFencer { node, for_ms: words.lasting()? })
        }
        "controller" => {
            let id = known.controller(words.take("a node")?)?;
            Ok(Fault::KillController { id, for_ms: words.lasting()? })
        }
        "leader" => Ok(Fault::KillLeader { for_ms: words.lasting()? }),
        "vmm" => Ok(Fault::KillVmm { vm: known.vm(words.take("a VM")?)? }),
        other => Err(whom("kill", other)),
    }
}

fn hang(words: &mut Words<'_>, known: &Known) -> Result<Fault> {
    match words.take("`agent`, `controller`, `leader` or `vmm`")? {
        "agent" => {
            let node = known.node(words.take("a node")?)?;
            Ok(Fault::StopAgent { node, for_ms: words.lasting()? })
        }
        "controller" => {
            let id = known.controller(words.take("a node")?)?;
            Ok(Fault::StopController { id, for_ms: words.lasting()? })
        }
        "leader" => Ok(Fault::StopLeader { for_ms: words.lasting()? }),
        "vmm" => {
            let vm = known.vm(words.take("a VM")?)?;
            Ok(Fault::StopVmm { vm, for_ms: words.lasting()? })
        }
        other => Err(whom("hang", other)),
    }
}

fn whom(verb: &str, other: &str) -> String {
    // There is no `hang fencer`: a fencer hangs only together with its node.
    let fencer = if verb == "kill" { "`kill fencer n1`, " } else { "" };
    format!(
        "`{verb} {other}`: write `{verb} agent n1`, {fencer}`{verb} controller n1`, `{verb} leader` \
         or `{verb} vmm NAME`"
    )
}

fn jump(words: &mut Words<'_>, known: &Known) -> Result<Fault> {
    words.must("clock")?;
    let node = known.node(words.take("a node")?)?;
    words.must("by")?;
    let text = words.take("a duration")?;
    let (sign, length) = text.strip_prefix('-').map_or((1, text), |length| (-1, length));
    let length = i64::try_from(duration_ms(length)?).unwrap_or(i64::MAX);
    Ok(Fault::Clock { node, jump_ms: sign * length })
}

fn weather(words: &mut Words<'_>) -> Result<Fault> {
    words.must("network")?;
    let (mut loss_permille, mut repeat_permille, mut extra_ms) = (0, 0, 0);
    while let Some(word) = words.peek().filter(|word| *word != "for") {
        words.next();
        match word {
            "loss" => loss_permille = permille(words.take("a percentage")?)?,
            "repeats" => repeat_permille = permille(words.take("a percentage")?)?,
            "delay" => extra_ms = duration_ms(words.take("a duration")?)?,
            other => {
                return Err(format!(
                    "`{other}`: write `bad network loss 5% repeats 5% delay 2s for 20s`"
                ));
            }
        }
    }
    Ok(Fault::Weather { loss_permille, repeat_permille, extra_ms, for_ms: words.lasting()? })
}

fn request(words: &mut Words<'_>, known: &mut Known) -> Result<Request> {
    match (words.take("`vm`, `node` or `cluster`")?, words.take("a command")?) {
        ("vm", verb) => vm_request(verb, words, known),
        ("node", verb) => {
            let node = known.node(words.take("a node")?)?;
            if words.eat("--confirm") {
                words.take("the node's name")?;
            }
            match verb {
                "drain" => Ok(Request::Drain { node }),
                "resume" if words.eat("--return") => {
                    Ok(Request::ResumeNode { node, return_vms: true })
                }
                "resume" if words.eat("--no-return") => {
                    Ok(Request::ResumeNode { node, return_vms: false })
                }
                "resume" => Ok(Request::Undrain { node }),
                "confirm-down" => Ok(Request::ConfirmDown { node }),
                "unquarantine" => Ok(Request::Unquarantine { node }),
                other => Err(format!(
                    "`bell node {other}` is not simulated; supported: drain, resume, \
                     confirm-down, unquarantine"
                )),
            }
        }
        ("task", "cancel") => Ok(Request::Cancel { vm: known.vm(words.take("the task's VM")?)? }),
        ("cluster", "shutdown") => cluster_shutdown(words),
        ("cluster", "start") => Ok(Request::StartCluster),
        ("cluster", "maintain") => crate::Maintain::parse(words).map(Request::Maintain),
        ("cluster", "set") => match settings(words)? {
            (patch, policy) if policy == PolicyPatch::default() => {
                Ok(Request::SetCluster { patch })
            }
            (other, patch) if other == ClusterPatch::default() => Ok(Request::SetPolicy { patch }),
            _ => Err("set the reserve and the quarantine on a line of their own".to_owned()),
        },
        ("cluster", "balance") => Ok(Request::Balance),
        ("cluster", "ha") => ha_request(words, known),
        (noun, verb) => Err(format!(
            "`bell {noun} {verb}` is not simulated; supported: bell vm …, bell node …, bell cluster …"
        )),
    }
}

fn cluster_shutdown(words: &mut Words<'_>) -> Result<Request> {
    words.eat("--yes");
    let mut auto_start = words.eat("--auto-start");
    let mode = match if words.eat("--mode") { words.take("a mode")? } else { "save" } {
        "save" => ShutdownMode::Save,
        "shutdown" => ShutdownMode::ShutDown,
        other => return Err(format!("`{other}` is not a mode; write save or shutdown")),
    };
    auto_start |= words.eat("--auto-start");
    words.eat("--yes");
    Ok(Request::ShutDownCluster { mode, auto_start })
}

fn ha_request(words: &mut Words<'_>, known: &Known) -> Result<Request> {
    let (how, mut vm, mut off_for_ms) = (words.take("`off` or `on`")?, None, None);
    while let Some(word) = words.next() {
        match word {
            "--vm" => vm = Some(known.vm(words.take("a VM")?)?),
            "--for" => off_for_ms = Some(duration_ms(words.take("a duration")?)?),
            other => return Err(format!("`bell cluster ha` has no option `{other}`")),
        }
    }
    match (how, off_for_ms) {
        ("off", Some(_)) | ("on", None) => Ok(Request::Ha { vm, off_for_ms }),
        _ => Err("write `bell cluster ha off --for 2h` or `bell cluster ha on`".to_owned()),
    }
}

fn vm_request(verb: &str, words: &mut Words<'_>, known: &mut Known) -> Result<Request> {
    if verb == "disk" && words.eat("move") {
        return Ok(Request::MoveDisk { vm: known.vm(words.take("a VM")?)? });
    }
    let name = words.take("a VM")?;
    if verb == "create" {
        let mut vm = VmSetup { start: false, ..VmSetup::new(known.new_vm(name)?) };
        while let Some(word) = words.next() {
            match word.trim_start_matches("--") {
                "memory" => vm.memory_mib = memory_mib(words.take("a size")?)?,
                "vcpus" => vm.vcpus = number(words.take("a number")?)?,
                "start" => vm.start = true,
                "arbiter" => vm.lease_arbiter = arbiter(words.take("an arbiter")?)?,
                option => rule(&mut vm.rules, option, words, known, "")?,
            }
        }
        return Ok(Request::Create { vm });
    }
    let vm = known.vm(name)?;
    if verb == "set" {
        let (mut rules, mut size) = (Rules::default(), Resize::default());
        while let Some(word) = words.next() {
            match word.trim_start_matches("--") {
                "memory" => size.memory_mib = Some(memory_mib(words.take("a size")?)?),
                "vcpus" => size.vcpus = Some(number(words.take("a number")?)?),
                option => rule(&mut rules, option, words, known, "")?,
            }
        }
        return Ok(Request::SetVm { vm, rules, size });
    }
    let mut node = None;
    while let Some(word) = words.next() {
        match word {
            "--on" | "--to" => node = Some(known.node(words.take("a node")?)?),
            "--yes" | "-y" | "--no-wait" | "--wait" => {}
            other => {
                return Err(format!(
                    "the simulator does not support `{other}` for `bell vm {verb}`"
                ));
            }
        }
    }
    match verb {
        "start" => Ok(Request::Start { vm, node }),
        "stop" => Ok(Request::Stop { vm }),
        "shutdown" => Ok(Request::Shutdown { vm }),
        "migrate" => Ok(Request::Migrate { vm, node }),
        "save" => Ok(Request::Save { vm }),
        "restore" => Ok(Request::Restore { vm }),
        "discard" => Ok(Request::Discard { vm }),
        "delete" => Ok(Request::Delete { vm }),
        "show" => Ok(Request::Show { vm }),
        "pause" => Ok(Request::Pause { vm }),
        "resume" => Ok(Request::Resume { vm }),
        "protect" | "unprotect" => Ok(Request::Protect { vm, is_on: verb == "protect" }),
        other => Err(format!(
            "`bell vm {other}` is not simulated; supported: create, set, start, stop, shutdown, \
             migrate, save, restore, discard, disk move, delete, show, pause, resume, protect, unprotect"
        )),
    }
}

fn arbiter(word: &str) -> Result<bool> {
    match word {
        "lease" => Ok(true),
        "storage" => Ok(false),
        other => Err(format!("`{other}` is not an arbiter; write storage or lease")),
    }
}

/// Parses one rule of a VM: an option of `bell vm set` and its value. `also` lists further options that the caller
/// accepts, for the error message about an unknown option.
pub fn rule(
    rules: &mut Rules,
    option: &str,
    words: &mut Words<'_>,
    known: &Known,
    also: &str,
) -> Result<()> {
    let value = words.take("a value")?;
    let nodes = || list(value).into_iter().map(|name| known.node(name)).collect::<Result<Vec<_>>>();
    match option {
        "priority" => rules.priority = Some(number(value)?),
        "restart" => {
            rules.restart = Some(match value {
                "restart" => RestartPolicy::Restart,
                "never" => RestartPolicy::Never,
                _ => return Err(format!("`{value}` is not a policy; write restart or never")),
            });
        }
        "owner" => rules.owners = Some(nodes()?),
        "prefer" => rules.prefer = Some(nodes()?),
        "failback" => {
            let bad = || format!("`{value}`: write never, immediately, or hours in UTC like 22-6");
            rules.failback = Some(Failback::from_word(value).ok_or_else(bad)?);
        }
        "apart" => rules.apart = Some(groups(list(value))?),
        "affinity" => {
            let whole =
                |item: &str| if item.contains(':') { item.into() } else { format!("{item}:hard") };
            let items: Vec<String> = list(value).into_iter().map(whole).collect();
            rules.affinity = Some(groups(items.iter().map(String::as_str).collect())?);
        }
        "after" => {
            let names = list(value).into_iter().map(|name| known.vm(name));
            rules.after = Some(names.collect::<Result<_>>()?);
        }
        "restarts" => rules.restarts = Some(restarts(value)?),
        "pre-copy" => {
            let bad = || format!("`{value}`: write finish, slow-down, give-up or never");
            rules.pre_copy = Some(PreCopy::from_word(value).ok_or_else(bad)?);
        }
        other => {
            return Err(format!(
                "`{other}` is not a rule of a VM; supported: priority, restart, owner, prefer, \
                 failback, apart, affinity, after, restarts, pre-copy{also}"
            ));
        }
    }
    Ok(())
}

/// Settings of the cluster, as options of `bell cluster set`.
pub fn settings(words: &mut Words<'_>) -> Result<(ClusterPatch, PolicyPatch)> {
    let (mut patch, mut policy) = (ClusterPatch::default(), PolicyPatch::default());
    while let Some(word) = words.next() {
        let value = words.take("a value")?;
        match word.trim_start_matches("--") {
            "reserve-nodes" => patch.reserve_nodes = Some(number(value)?),
            "quarantine-after" => patch.quarantine_exits = Some(number(value)?),
            "quarantine-window" => patch.quarantine_window_s = Some(duration_ms(value)? / 1_000),
            "quarantine-time" => patch.quarantine_s = Some(duration_ms(value)? / 1_000),
            "return-after-drain" => policy.return_after_drain = Some(on_off(value)?),
            "enforce-rules" => policy.enforce_rules = Some(on_off(value)?),
            "balance" => policy.balance = Some(on_off(value)?),
            "balance-threshold" => policy.balance_threshold_percent = Some(number(value)?),
            "migrate-via" => {
                let bad = || format!("`{value}`: write storage or network");
                policy.migrate_via = Some(Via::from_word(value).ok_or_else(bad)?);
            }
            "host-shutdown" => {
                let bad =
                    || format!("`{value}`: write stop, migrate-or-save or migrate-or-shut-down");
                policy.host_shutdown = Some(HostShutdown::from_word(value).ok_or_else(bad)?);
            }
            other => {
                return Err(format!(
                    "`{other}` is not a setting; supported: reserve-nodes, quarantine-after, \
                     quarantine-window, quarantine-time, return-after-drain, enforce-rules, balance, \
                     balance-threshold, host-shutdown, migrate-via"
                ));
            }
        }
    }
    Policy::default().patched(policy).map_err(|refusal| refusal.text)?;
    Ok((patch, policy))
}

fn on_off(word: &str) -> Result<bool> {
    match word {
        "on" | "off" => Ok(word == "on"),
        _ => Err(format!("`{word}`: write on or off")),
    }
}

fn list(text: &str) -> Vec<&str> {
    if text == "none" { Vec::new() } else { text.split(',').collect() }
}

fn groups(items: Vec<&str>) -> Result<BTreeMap<String, Strength>> {
    let group = |item: &str| {
        let (group, how) = item.split_once(':').unwrap_or((item, ""));
        let strength = Strength::from_word(how).filter(|_| !group.is_empty());
        let strength = strength.ok_or_else(|| {
            format!("`{item}`: write the group and its strength, like web:hard or web:soft")
        })?;
        Ok((group.to_owned(), strength))
    };
    items.into_iter().map(group).collect()
}

fn restarts(text: &str) -> Result<Option<RestartLimit>> {
    if text == "none" {
        return Ok(None);
    }
    let bad = || format!("`{text}` is not a restart limit; write it like 3/10m, or none");
    let (times, period) = text.split_once('/').ok_or_else(bad)?;
    let times = times.parse().map_err(|_| bad())?;
    Ok(Some(RestartLimit { times, period_s: duration_ms(period)? / 1_000 }))
}
