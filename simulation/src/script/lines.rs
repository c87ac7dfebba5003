//! Parses a scenario file line by line.

use std::collections::BTreeSet;
use std::fmt;

use bellwether_types::text::{excerpt, shorten};

use super::events::{parse_event, rule, settings};
use super::expect::{Expectation, expectation};
use super::words::{FOREVER_MS, Result, Words, duration_ms, memory_mib, number};
use super::{Recorded, Script};
use crate::scenario::{
    Cluster, Equipment, Event, Fault, FenceDeviceBehaviour, NodeSize, Opening, Scenario, Timed,
    VmSetup, Watchdog,
};
use crate::storage::StorageKind;

/// The maximum numbers of nodes and VMs in a scenario.
const NODES_MAX: u64 = 64;
const VMS_MAX: usize = 1_000;
/// The default time for which a scenario continues after its last event.
const RUN_ON_MS: u64 = 60_000;

/// The maximum length of an error message.
const ERROR_CHARS_MAX: usize = 600;

/// An error in a scenario file, with advice on how to fix it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParseError {
    pub line: usize,
    pub text: String,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Messages quote words of the file, which can be of any length.
        let words: Vec<String> = self.text.split(' ').map(excerpt).collect();
        write!(f, "line {}: {}", self.line, shorten(&words.join(" "), ERROR_CHARS_MAX))
    }
}

impl std::error::Error for ParseError {}

/// The nodes, controllers and VMs that a line of a scenario file may name.
#[derive(Clone, Debug, Default)]
pub struct Known {
    nodes: u64,
    controllers: u64,
    vms: BTreeSet<String>,
}

impl Known {
    pub fn node(&self, name: &str) -> Result<u64> {
        let number = name.strip_prefix('n').and_then(|number| number.parse().ok());
        number.filter(|number| (1..=self.nodes).contains(number)).ok_or_else(|| {
            format!("there is no node `{name}`; the nodes are n1 to n{}", self.nodes)
        })
    }

    pub fn controller(&self, name: &str) -> Result<u64> {
        let number = name.strip_prefix('n').and_then(|number| number.parse().ok());
        number.filter(|number| (1..=self.controllers).contains(number)).ok_or_else(|| {
            format!("there is no controller on `{name}`; they are on n1 to n{}", self.controllers)
        })
    }

    pub fn is_node(&self, name: &str) -> bool {
        !self.vms.contains(name) && self.node(name).is_ok()
    }

    pub fn vm(&self, name: &str) -> Result<String> {
        if self.vms.contains(name) {
            Ok(name.to_owned())
        } else {
            Err(format!(
                "VM `{name}` is not defined above this line; define it with a line `vm {name} memory 1G`"
            ))
        }
    }

    pub fn new_vm(&mut self, name: &str) -> Result<String> {
        if self.vms.len() >= VMS_MAX {
            return Err(format!("a scenario can have at most {VMS_MAX} VMs"));
        }
        if self.vms.insert(name.to_owned()) {
            Ok(name.to_owned())
        } else {
            Err(format!("VM `{name}` already exists; give this one another name"))
        }
    }
}

struct Reader {
    known: Known,
    title: String,
    cluster: Cluster,
    seed: u64,
    events: Vec<Timed>,
    until_ms: Option<u64>,
    expectations: Vec<Expectation>,
}

/// Reads a whole file.
pub fn parse(text: &str) -> std::result::Result<Script, ParseError> {
    let mut reader = Reader::new();
    let mut recorded = None;
    let lines: Vec<&str> = text.lines().collect();
    for (index, line) in lines.iter().enumerate() {
        let number = index + 1;
        let code = without_comment(line).trim();
        if code == "log" {
            let kept = lines[number..].iter().map(|line| line.trim_end().to_owned()).collect();
            recorded = Some(Recorded { line: number, lines: trimmed(kept) });
            break;
        }
        if !code.is_empty() {
            let read = reader.line(number, code);
            read.map_err(|text| ParseError { line: number, text })?;
        }
    }
    reader.finish(recorded).map_err(|text| ParseError { line: lines.len().max(1), text })
}

/// Removes empty lines from the end of the log.
fn trimmed(mut lines: Vec<String>) -> Vec<String> {
    while lines.last().is_some_and(|line| line.trim().is_empty()) {
        lines.pop();
    }
    lines
}

/// A comment begins with a `#` at the start of the line or after a space or tab.
fn without_comment(line: &str) -> &str {
    if line.trim_start().starts_with('#') {
        return "";
    }
    let start = [" #", "\t#"].into_iter().filter_map(|mark| line.find(mark)).min();
    start.map_or(line, |at| &line[..at])
}

impl Reader {
    fn new() -> Self {
        let mut cluster = Cluster::of(3, &[]);
        cluster.size = NodeSize { memory_mib: 16_384, vcpus: 8 };
        cluster.storage = StorageKind::Network { lease_ms: 10_000 };
        Self {
            known: Known { nodes: 3, controllers: 3, vms: BTreeSet::new() },
            title: String::new(),
            cluster,
            seed: 1,
            events: Vec::new(),
            until_ms: None,
            expectations: Vec::new(),
        }
    }

    fn line(&mut self, number: usize, text: &str) -> Result<()> {
        let mut words = Words::of(text);
        match words.take("a keyword")? {
            "title" => self.title = words.rest(),
            "nodes" => self.nodes(&mut words)?,
            "node" => {
                let node = self.known.node(words.take("a node")?)?;
                let mut size = self.cluster.size_of(node);
                let mut equipment = self.cluster.equipment_of(node);
                host(&mut words, &mut size, &mut equipment)?;
                self.cluster.other_sizes.insert(node, size);
                self.cluster.other_equipment.insert(node, equipment);
            }
            "controllers" => self.controllers(&mut words)?,
            "storage" if words.eat("ceph") => {
                self.cluster.storage = StorageKind::Network { lease_ms: 60_000 };
                (self.cluster.ownership_nodes, self.cluster.is_ceph) = (u64::MAX, true);
            }
            "storage" => {
                self.cluster.is_ceph = false;
                self.cluster.storage = storage(&mut words)?;
                let is_nfs = self.cluster.storage != StorageKind::OneKernel;
                self.cluster.ownership_nodes =
                    if is_nfs && words.eat("ownership") { u64::MAX } else { 0 };
            }
            "cluster" => (self.cluster.settings, self.cluster.policy) = settings(&mut words)?,
            "handover-after" => {
                self.cluster.handover_after_ms = duration_ms(words.take("a time")?)?;
            }
            "seed" => self.seed = crate::script::words::number(words.take("a number")?)?,
            "vm" => self.vm(&mut words)?,
            "at" => {
                let at_ms = duration_ms(words.take("a time")?)?;
                let event = parse_event(&mut words, &mut self.known)?;
                self.events.push(Timed { at_ms, event });
            }
            "until" => self.until_ms = Some(duration_ms(words.take("a time")?)?),
            "expect" => {
                let expected = expectation(number, text, &mut words, &self.known)?;
                self.expectations.push(expected);
            }
            other => return Err(format!("unknown keyword `{other}`; {KEYWORDS}")),
        }
        words.end()
    }

    fn nodes(&mut self, words: &mut Words<'_>) -> Result<()> {
        let nodes = number(words.take("the number of nodes")?)?;
        if !(1..=NODES_MAX).contains(&nodes) {
            return Err(format!("{nodes} nodes; give 1 to {NODES_MAX}"));
        }
        if !self.cluster.vms.is_empty() || !self.events.is_empty() {
            return Err("`nodes` must come before VMs and events; move this line up".to_owned());
        }
        self.cluster.nodes = nodes;
        host(words, &mut self.cluster.size, &mut self.cluster.equipment)?;
        let controllers = if nodes < 3 { 1 } else { 3 };
        self.cluster.controllers = controllers;
        self.known = Known { nodes, controllers, ..Known::default() };
        Ok(())
    }

    fn controllers(&mut self, words: &mut Words<'_>) -> Result<()> {
        let count: u64 = number(words.take("the number of controllers")?)?;
        let most = self.known.nodes.min(7);
        if count.is_multiple_of(2) || count > most {
            return Err(format!(
                "{count} controllers; give an odd number of at most {most}: they are on the first nodes"
            ));
        }
        (self.cluster.controllers, self.known.controllers) = (count, count);
        Ok(())
    }

    fn vm(&mut self, words: &mut Words<'_>) -> Result<()> {
        let names = range(words.take("a name")?)?;
        let mut vm = VmSetup { memory_mib: 1_024, ..VmSetup::new("") };
        while let Some(word) = words.next() {
            match word {
                "memory" => vm.memory_mib = memory_mib(words.take("a size")?)?,
                "vcpus" => vm.vcpus = number(words.take("a number")?)?,
                "on" => vm.on = Some(self.known.node(words.take("a node")?)?),
                "stopped" => vm.start = false,
                "lease" => vm.lease_arbiter = true,
                "dirties" => vm.dirty_mib_s = memory_mib(words.take("a size")?)?,
                option => {
                    let also = "; also: memory, vcpus, on, stopped, lease, dirties";
                    rule(&mut vm.rules, option, words, &self.known, also)?;
                }
            }
        }
        for name in names {
            let name = self.known.new_vm(&name)?;
            self.cluster.vms.push(VmSetup { name, ..vm.clone() });
        }
        Ok(())
    }

    fn finish(mut self, recorded: Option<Recorded>) -> Result<Script> {
        self.events.sort_by_key(|timed| timed.at_ms);
        let last = self.events.iter().map(ends_at).max().unwrap_or(0);
        let until_ms = self.until_ms.unwrap_or(last + RUN_ON_MS);
        if let Some(late) = self.events.iter().find(|timed| timed.at_ms >= until_ms) {
            return Err(format!("`{late}` happens after the end; raise `until`"));
        }
        if let Some(late) = self.expectations.iter().find(|it| it.latest_ms() > until_ms) {
            return Err(format!("`{}` refers to a time after the end; raise `until`", late.text));
        }
        self.cluster.is_latest |= crate::placement::needs_latest(&self.cluster, &self.events);
        let scenario = Scenario {
            seed: self.seed,
            cluster: self.cluster,
            events: self.events,
            opening: Opening::WhenReady,
            heal_at_ms: until_ms,
            settle_ms_max: None,
        };
        Ok(Script { title: self.title, scenario, expectations: self.expectations, recorded })
    }
}

const KEYWORDS: &str = "a line begins with title, nodes, node, controllers, storage, cluster, handover-after, seed, vm, \
     at, until, expect or log";

/// The time at which an event is over. For a fault that never ends, the time at which it begins.
fn ends_at(timed: &Timed) -> u64 {
    let for_ms = match &timed.event {
        Event::Fault(fault) => lasts(fault),
        Event::Request(_) => 0,
    };
    timed.at_ms + if for_ms == FOREVER_MS { 0 } else { for_ms }
}

fn lasts(fault: &Fault) -> u64 {
    match fault {
        Fault::Power { for_ms, .. }
        | Fault::ShutDown { for_ms, .. }
        | Fault::Freeze { for_ms, .. }
        | Fault::Suspend { for_ms, .. }
        | Fault::KillAgent { for_ms, .. }
        | Fault::KillController { for_ms, .. }
        | Fault::KillLeader { for_ms }
        | Fault::StopAgent { for_ms, .. }
        | Fault::StopController { for_ms, .. }
        | Fault::StopLeader { for_ms }
        | Fault::StopVmm { for_ms, .. }
        | Fault::Cut { for_ms, .. }
        | Fault::Split { for_ms, .. }
        | Fault::CutStorage { for_ms, .. }
        | Fault::Weather { for_ms, .. }
        | Fault::StorageFull { for_ms }
        | Fault::StorageError { for_ms }
        | Fault::LoseAnswers { for_ms, .. }
        | Fault::KillFencer { for_ms, .. }
        | Fault::Disarm { for_ms, .. }
        | Fault::RuntimeFull { for_ms, .. }
        | Fault::ControllerDisk { for_ms, .. } => *for_ms,
        Fault::KillVmm { .. }
        | Fault::Clock { .. }
        | Fault::GuestCrash { .. }
        | Fault::GuestReboot { .. }
        | Fault::GuestShutdown { .. } => 0,
    }
}

/// Parses a host's size and fencing equipment. What the line does not name keeps its value.
fn host(words: &mut Words<'_>, size: &mut NodeSize, equipment: &mut Equipment) -> Result<()> {
    while let Some(word) = words.next() {
        match word {
            "memory" => size.memory_mib = memory_mib(words.take("a size")?)?,
            "vcpus" => size.vcpus = number(words.take("a number")?)?,
            "watchdog" => equipment.watchdog = watchdog(words.take("a period")?)?,
            "switch" => equipment.switch = switch(words.take("the fence device's behaviour")?)?,
            other => {
                return Err(format!(
                    "`{other}`: a node has `memory 16G`, `vcpus 8`, `watchdog 5s` and `switch works`"
                ));
            }
        }
    }
    Ok(())
}

fn watchdog(text: &str) -> Result<Option<Watchdog>> {
    match text {
        "none" => Ok(None),
        "soft" => Ok(Some(Watchdog::Software { period_ms: 5_000 })),
        period => {
            let period_ms = duration_ms(period)?;
            if (1_000..=600_000).contains(&period_ms) {
                Ok(Some(Watchdog::Hardware { period_ms }))
            } else {
                Err(format!("`{period}`: the watchdog timeout must be between 1s and 10m"))
            }
        }
    }
}

fn switch(word: &str) -> Result<Option<FenceDeviceBehaviour>> {
    match word {
        "none" => Ok(None),
        "works" => Ok(Some(FenceDeviceBehaviour::Works)),
        "fails" => Ok(Some(FenceDeviceBehaviour::Fails)),
        "hangs" => Ok(Some(FenceDeviceBehaviour::Hangs)),
        "lies" => Ok(Some(FenceDeviceBehaviour::Lies)),
        other => Err(format!("`switch {other}`: write works, fails, hangs, lies or none")),
    }
}

fn storage(words: &mut Words<'_>) -> Result<StorageKind> {
    match words.take("`nfs` or `one-kernel`")? {
        "one-kernel" => Ok(StorageKind::OneKernel),
        "nfs" => {
            let lease_ms =
                if words.eat("lease") { duration_ms(words.take("a duration")?)? } else { 10_000 };
            Ok(StorageKind::Network { lease_ms })
        }
        other => {
            Err(format!("`{other}` is not a storage type; write `nfs lease 10s` or `one-kernel`"))
        }
    }
}

/// Expands a single name, or a range such as `web-1..web-4`.
fn range(text: &str) -> Result<Vec<String>> {
    let Some((first, last)) = text.split_once("..") else { return Ok(vec![text.to_owned()]) };
    let bad = || format!("`{text}` is not a range; write it like web-1..web-4");
    let split = |name: &str| {
        let digits = name.len() - name.trim_end_matches(|c: char| c.is_ascii_digit()).len();
        let (stem, number) = name.split_at(name.len() - digits);
        Some((stem.to_owned(), number.parse::<u64>().ok()?))
    };
    let (Some((stem, from)), Some((other, to))) = (split(first), split(last)) else {
        return Err(bad());
    };
    if stem != other || from > to || to - from >= VMS_MAX as u64 {
        return Err(bad());
    }
    Ok((from..=to).map(|number| format!("{stem}{number}")).collect())
}
