//! Parses a scenario, one step per line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::command::ShellCommand;
use crate::ceph::Storage;
use crate::debian::Variant;
use crate::fabric::{Direction, Network};
use crate::supply::SwitchMode;

#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: String,
    pub path: PathBuf,
    pub lines: Vec<Line>,
}

/// A step, with its source line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    pub number: usize,
    pub text: String,
    pub step: Step,
}

/// One step of a scenario. A host is given by its name, or by a `$name` from an earlier `let`. An `Order` runs
/// `bell vm VERB VM`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Only { storage: Storage, step: Box<Step> },
    Vm { vm: String, node: Option<String>, form: VmForm },
    DebianVm { vm: String, variant: Variant },
    LibvirtVm { vm: String },
    FollowImported { vm: String },
    DatabaseVm { vm: String },
    BackUp { vm: String, consistency: String, method: String },
    Fsck { vm: String },
    DefaultNetwork,
    SshKey,
    CloudImage { name: String },
    Run(ShellCommand),
    Install { release: String, daemon: String, host: String },
    Bell { words: Vec<String>, refusal: Option<String> },
    Let { name: String, value: Value },
    PowerOff { host: String },
    PowerOn { host: String },
    Freeze { host: String },
    Thaw { host: String },
    Cut { network: Network, host: String, direction: Direction },
    Heal { network: Network, host: String },
    HealAll,
    Kill { program: String, host: String },
    Stop { program: String, host: String },
    Start { program: String, host: String },
    Clock { host: String, seconds: i64 },
    FillStorage,
    FreeStorage,
    RestartNfs,
    KillCeph { daemon: String },
    ManagedCeph,
    StorageOnLun,
    HealCeph,
    OwnerFencingOff,
    Revoke { host: String },
    Lun { action: String, vm: String, host: String },
    StorageObeys,
    StorageLease { time: Duration },
    Migrate { vm: String, to: Option<String>, waits: bool },
    Order { verb: &'static str, vm: String },
    Drain { node: String },
    Resume { node: String },
    Reboot { host: String },
    Hang { host: String },
    Drill { host: String, fires: bool },
    WatchdogResets { host: String, resets: bool },
    Switch { host: String, manner: Option<SwitchMode> },
    Watchdog { host: String, behaviour: WatchdogBehaviour },
    Wait { time: Duration },
    Expect { what: Expectation, within: Duration },
}

/// The kind of VM to create.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum VmForm {
    #[default]
    Ordinary,
    /// Its guest does less and its migrations take fewer rounds, so that a host can run several.
    Light,
    /// Its arbiter is the lease.
    UnderLease,
    /// The VM's disk is a SAN LUN, not a file.
    OnLun,
    /// The VM's disk is a SAN LUN to which every node has two paths.
    OnMultipathLun,
}

/// The watchdog setting of a host's fencer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchdogBehaviour {
    Off,
    Hardware,
    /// The kernel's software watchdog, which provides no fence proof.
    Software,
}

impl WatchdogBehaviour {
    fn parse(word: &str) -> Result<Self> {
        Ok(match word {
            "off" => Self::Off,
            "hardware" => Self::Hardware,
            "software" => Self::Software,
            _ => bail!("a watchdog is off, hardware or software"),
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    NodeOf { vm: String },
    AddressOf { vm: String },
    GatewayOf { network: String },
    ServerOf { storage: String },
    FromGuest { key: String, vm: String },
    Leader,
    OtherThan { hosts: Vec<String> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expectation {
    ClusterVersion(u64),
    Succeeds(ShellCommand),
    /// A new SSH login works. It stays open.
    Login {
        vm: String,
        host: String,
    },
    /// The SSH session that the latest `Login` opened still answers.
    LoginAnswers {
        vm: String,
    },
    ServerMoved {
        storage: String,
        from: String,
    },
    GatewayMoved {
        network: String,
        from: String,
    },
    Capability {
        node: String,
        name: String,
    },
    Runs {
        vm: String,
        on: Option<String>,
        not_on: Option<String>,
    },
    State {
        vm: String,
        state: String,
    },
    /// The VM has no task.
    Settled {
        vm: String,
    },
    /// The VM has a task.
    Busy {
        vm: String,
    },
    Ticks {
        vm: String,
    },
    /// The guest has not rebooted since the scenario's start, so it kept its memory.
    NeverRebooted {
        vm: String,
    },
    /// The guest prints no tick on this host during the expectation's entire time limit.
    Silent {
        vm: String,
        host: String,
    },
    KeepsTicking {
        vm: String,
    },
    NodeState {
        node: String,
        state: String,
    },
    Event {
        text: String,
    },
    Leader,
    Intact {
        vm: String,
    },
    /// The latest takeover used this fence proof.
    Proof {
        vm: String,
        proof: String,
    },
    /// The cluster reports that the node can, or cannot, provide this fence proof.
    Yields {
        node: String,
        proof: String,
        yields: bool,
    },
    /// The watchdog has fired since the first fault. If `before` names a VM, the watchdog must have fired before that
    /// VM's guest printed a tick on another host.
    WatchdogFired {
        host: String,
        before: Option<String>,
    },
    WatchdogQuiet {
        host: String,
    },
    /// The reason that the cluster gives for not running the VM contains this text.
    Waits {
        vm: String,
        text: String,
    },
    /// The guest saw no failed disk request.
    NoIoErrors {
        vm: String,
    },
    /// The Debian guest has never had to reopen its TCP connection, and still sends new records of flushed writes over
    /// it.
    KeepsConnection {
        vm: String,
    },
    /// The guest has new records acknowledged.
    WritesRecords {
        vm: String,
    },
    /// The Debian guest has booted again, and has found every record that it had flushed.
    RecoveredRecords {
        vm: String,
    },
    /// `bell node show` gives this fencing method for the node's storage.
    FencedBy {
        node: String,
        method: String,
    },
    Jailed {
        vm: String,
    },
    /// A new VMM ran the guest within the time limit, which counts from the latest step that can cause a failover.
    Restarted {
        vm: String,
    },
    /// Whether the NFS server accepts this node's writes.
    StorageTakes {
        node: String,
        takes: bool,
    },
    /// The LUN of the VM's disk accepts this host's writes, on every path.
    LunTakes {
        vm: String,
        host: String,
    },
    /// The LUN of the VM's disk refuses this host's writes.
    ShutOut {
        vm: String,
        host: String,
    },
}

const DEFAULT_WITHIN: Duration = Duration::from_secs(60);

impl Scenario {
    pub fn read(path: &Path) -> Result<Self> {
        let text = bellwether_input::read_text(path)
            .with_context(|| format!("read scenario {}", path.display()))?;
        let lines = Self::parse(&text).with_context(|| format!("scenario {}", path.display()))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, path: path.to_owned(), lines })
    }

    fn parse(text: &str) -> Result<Vec<Line>> {
        let mut lines = Vec::new();
        for (at, text) in text.lines().enumerate() {
            let text = text.split('#').next().unwrap_or_default().trim();
            if !text.is_empty() {
                let number = at + 1;
                let step = Step::parse(text).with_context(|| format!("line {number}: `{text}`"))?;
                lines.push(Line { number, text: text.to_owned(), step });
            }
        }
        Ok(lines)
    }
}

impl Step {
    pub fn parse(text: &str) -> Result<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let host = |word: &&str| (*word).to_owned();
        Ok(match &words[..] {
            ["nfs:", rest @ ..] => Self::only(Storage::Nfs, rest)?,
            ["ceph:", rest @ ..] => Self::only(Storage::Ceph, rest)?,
            ["lun:", rest @ ..] => Self::only(Storage::Lun, rest)?,
            ["vm", vm] => Self::vm(vm, None, VmForm::Ordinary),
            ["vm", vm, "under", "lease"] => Self::vm(vm, None, VmForm::UnderLease),
            ["vm", vm, "on", "a", "lun"] => Self::vm(vm, None, VmForm::OnLun),
            ["vm", vm, "on", "a", "lun", "with", "two", "paths"] => {
                Self::vm(vm, None, VmForm::OnMultipathLun)
            }
            ["lun", vm, action @ ("path-down" | "path-up" | "type-1"), target] => {
                Self::Lun { action: host(action), vm: host(vm), host: host(target) }
            }
            ["vm", vm, "on", node] => Self::vm(vm, Some(host(node)), VmForm::Ordinary),
            ["light", "vm", vm, "on", node] => Self::vm(vm, Some(host(node)), VmForm::Light),
            ["vm", vm, "from", "a", "debian", "image"] => {
                Self::DebianVm { vm: host(vm), variant: Variant::Workload }
            }
            ["vm", vm, "from", "a", "uefi", "image"] => {
                Self::DebianVm { vm: host(vm), variant: Variant::Uefi }
            }
            ["vm", vm, "from", "a", "lean", "image"] => {
                Self::DebianVm { vm: host(vm), variant: Variant::Lean }
            }
            ["vm", vm, "from", "a", "database", "image"] => Self::DatabaseVm { vm: host(vm) },
            ["vm", vm, "under", "libvirt"] => Self::LibvirtVm { vm: host(vm) },
            ["follow", "imported", "vm", vm] => Self::FollowImported { vm: host(vm) },
            ["back", "up", vm, "as", level, "by", method] => {
                Self::BackUp { vm: host(vm), consistency: host(level), method: host(method) }
            }
            ["fsck", vm] => Self::Fsck { vm: host(vm) },
            ["default", "network"] => Self::DefaultNetwork,
            ["make", "ssh", "key"] => Self::SshKey,
            ["import", "cloud", "image", name] => Self::CloudImage { name: host(name) },
            ["on" | "in", ..] => Self::Run(ShellCommand::parse(&words)?),
            ["let", name, "=", value @ ..] => {
                Self::Let { name: host(name), value: Value::parse(value)? }
            }
            ["power", "off", name] => Self::PowerOff { host: host(name) },
            ["power", "on", name] => Self::PowerOn { host: host(name) },
            ["freeze", name] => Self::Freeze { host: host(name) },
            ["thaw", name] => Self::Thaw { host: host(name) },
            ["cut", name, target] => Self::cut(name, target, Direction::Both)?,
            ["cut", name, target, word] => Self::cut(name, target, direction(word)?)?,
            ["heal", "all"] => Self::HealAll,
            ["heal", name, target] => Self::Heal { network: network(name)?, host: host(target) },
            ["kill", name, "on", target] => {
                Self::Kill { program: program(name)?, host: host(target) }
            }
            ["stop", name, "on", target] => {
                Self::Stop { program: program(name)?, host: host(target) }
            }
            ["start", name, "on", target] => {
                Self::Start { program: program(name)?, host: host(target) }
            }
            ["clock", target, jump] => Self::Clock { host: host(target), seconds: jump_s(jump)? },
            [
                "install",
                release @ ("released" | "current"),
                daemon @ ("controller" | "agent"),
                "on",
                target,
            ] => Self::Install { release: host(release), daemon: host(daemon), host: host(target) },
            ["bell", rest @ ..] => Self::bell(rest),
            ["fill", "storage"] => Self::FillStorage,
            ["free", "storage"] => Self::FreeStorage,
            ["restart", "nfs"] => Self::RestartNfs,
            ["kill", "ceph", daemon @ ("osd" | "mds" | "mon")] => {
                Self::KillCeph { daemon: host(daemon) }
            }
            ["managed", "ceph"] => Self::ManagedCeph,
            ["storage", "on", "a", "lun"] => Self::StorageOnLun,
            ["heal", "ceph"] => Self::HealCeph,
            ["owner", "fencing", "off"] => Self::OwnerFencingOff,
            ["revoke", target] => Self::Revoke { host: host(target) },
            ["storage", "obeys"] => Self::StorageObeys,
            ["storage", "lease", rest @ ..] => Self::StorageLease { time: time(rest)? },
            ["migrate", rest @ ..] => Self::migrate(rest, true)?,
            ["begin", "migrate", rest @ ..] => Self::migrate(rest, false)?,
            ["save", vm] => Self::Order { verb: "save", vm: host(vm) },
            ["restore", vm] => Self::Order { verb: "restore", vm: host(vm) },
            ["drain", node] => Self::Drain { node: host(node) },
            ["resume", node] => Self::Resume { node: host(node) },
            ["reboot", name] => Self::Reboot { host: host(name) },
            ["watchdog", behaviour, target] => Self::Watchdog {
                host: host(target),
                behaviour: WatchdogBehaviour::parse(behaviour)?,
            },
            ["switch", target, word] => Self::Switch { host: host(target), manner: manner(word)? },
            ["drill", name] => Self::Drill { host: host(name), fires: true },
            ["drill", name, "fails"] => Self::Drill { host: host(name), fires: false },
            ["break", "watchdog", name] => Self::WatchdogResets { host: host(name), resets: false },
            ["mend", "watchdog", name] => Self::WatchdogResets { host: host(name), resets: true },
            ["hang", name] => Self::Hang { host: host(name) },
            ["wait", rest @ ..] => Self::Wait { time: time(rest)? },
            ["expect", rest @ ..] => Self::expect(rest)?,
            _ => bail!("there is no such step; docs/dev/lab.md lists them"),
        })
    }

    fn only(storage: Storage, words: &[&str]) -> Result<Self> {
        Ok(Self::Only { storage, step: Box::new(Self::parse(&words.join(" "))?) })
    }

    fn vm(vm: &str, node: Option<String>, form: VmForm) -> Self {
        Self::Vm { vm: vm.to_owned(), node, form }
    }

    fn bell(words: &[&str]) -> Self {
        let end = words.windows(2).position(|pair| pair == ["fails", "with"]);
        let refusal = end.map(|end| words[end + 2..].join(" "));
        let words = words[..end.unwrap_or(words.len())].iter().map(|&word| word.to_owned());
        Self::Bell { words: words.collect(), refusal }
    }

    fn cut(name: &str, host: &str, direction: Direction) -> Result<Self> {
        Ok(Self::Cut { network: network(name)?, host: host.to_owned(), direction })
    }

    fn migrate(words: &[&str], waits: bool) -> Result<Self> {
        let (vm, to) = match words {
            [vm] => (vm, None),
            [vm, "to", node] => (vm, Some((*node).to_owned())),
            _ => bail!("migrate VM [to HOST]"),
        };
        Ok(Self::Migrate { vm: (*vm).to_owned(), to, waits })
    }

    fn expect(words: &[&str]) -> Result<Self> {
        let end = words.iter().rposition(|word| matches!(*word, "within" | "for"));
        let (words, within) = match end {
            Some(at) => (&words[..at], time(&words[at + 1..])?),
            None => (words, DEFAULT_WITHIN),
        };
        Ok(Self::Expect { what: Expectation::parse(words)?, within })
    }
}

impl Value {
    fn parse(words: &[&str]) -> Result<Self> {
        Ok(match words {
            ["node", "of", vm] => Self::NodeOf { vm: (*vm).to_owned() },
            ["address", "of", vm] => Self::AddressOf { vm: (*vm).to_owned() },
            ["gateway", "of", network] => Self::GatewayOf { network: (*network).to_owned() },
            ["server", "of", storage] => Self::ServerOf { storage: (*storage).to_owned() },
            ["value", key, "of", vm] => {
                Self::FromGuest { key: (*key).to_owned(), vm: (*vm).to_owned() }
            }
            ["leader"] => Self::Leader,
            ["other", "than", hosts @ ..] if !hosts.is_empty() => {
                Self::OtherThan { hosts: hosts.iter().map(|&host| host.to_owned()).collect() }
            }
            _ => bail!(
                "a value is `node of VM`, `address of VM`, `gateway of NETWORK`, `value KEY of VM`, `leader` or `other than HOST…`"
            ),
        })
    }
}

impl Expectation {
    fn parse(words: &[&str]) -> Result<Self> {
        let owned = |word: &&str| (*word).to_owned();
        let runs = |vm: &&str, on: Option<&&str>, not_on: Option<&&str>| Self::Runs {
            vm: owned(vm),
            on: on.map(owned),
            not_on: not_on.map(owned),
        };
        Ok(match words {
            ["vm", vm, "runs"] => runs(vm, None, None),
            ["vm", vm, "runs", "on", node] => runs(vm, Some(node), None),
            ["vm", vm, "runs", "not", "on", node] => runs(vm, None, Some(node)),
            ["vm", vm, "is", state] => Self::State { vm: owned(vm), state: owned(state) },
            ["vm", vm, "settled"] => Self::Settled { vm: owned(vm) },
            ["vm", vm, "busy"] => Self::Busy { vm: owned(vm) },
            ["vm", vm, "ticks"] => Self::Ticks { vm: owned(vm) },
            ["vm", vm, "never", "rebooted"] => Self::NeverRebooted { vm: owned(vm) },
            ["vm", vm, "keeps", "ticking"] => Self::KeepsTicking { vm: owned(vm) },
            ["vm", vm, "silent", "on", host] => Self::Silent { vm: owned(vm), host: owned(host) },
            ["vm", vm, "keeps", "its", "connection"] => Self::KeepsConnection { vm: owned(vm) },
            ["vm", vm, "writes", "records"] => Self::WritesRecords { vm: owned(vm) },
            ["vm", vm, "recovered", "its", "records"] => Self::RecoveredRecords { vm: owned(vm) },
            ["vm", vm, "jailed"] => Self::Jailed { vm: owned(vm) },
            ["vm", vm, "restarted"] => Self::Restarted { vm: owned(vm) },
            ["node", node, "fenced", "by", method @ ("ownership" | "eviction" | "locks")] => {
                Self::FencedBy { node: owned(node), method: owned(method) }
            }
            ["vm", vm, "intact"] => Self::Intact { vm: owned(vm) },
            ["vm", vm, "no", "io", "errors"] => Self::NoIoErrors { vm: owned(vm) },
            ["lun", "of", vm, "takes", host] => Self::LunTakes { vm: owned(vm), host: owned(host) },
            ["lun", "of", vm, "refuses", host] => {
                Self::ShutOut { vm: owned(vm), host: owned(host) }
            }
            ["node", node, "is", state] => {
                Self::NodeState { node: owned(node), state: owned(state) }
            }
            ["vm", vm, "proof", proof] => Self::Proof { vm: owned(vm), proof: owned(proof) },
            ["vm", vm, "waits", text @ ..] if !text.is_empty() => {
                Self::Waits { vm: owned(vm), text: text.join(" ") }
            }
            ["node", node, "yields", proof] => {
                Self::Yields { node: owned(node), proof: owned(proof), yields: true }
            }
            ["node", node, "yields", "no", proof] => {
                Self::Yields { node: owned(node), proof: owned(proof), yields: false }
            }
            ["watchdog", host, "fired"] => Self::WatchdogFired { host: owned(host), before: None },
            ["watchdog", host, "fired", "before", vm, "ticked"] => {
                Self::WatchdogFired { host: owned(host), before: Some(owned(vm)) }
            }
            ["watchdog", host, "quiet"] => Self::WatchdogQuiet { host: owned(host) },
            ["storage", "takes", node] => Self::StorageTakes { node: owned(node), takes: true },
            ["storage", "refuses", node] => Self::StorageTakes { node: owned(node), takes: false },
            ["event", text @ ..] if !text.is_empty() => Self::Event { text: text.join(" ") },
            ["on" | "in", ..] => Self::Succeeds(ShellCommand::parse(words)?),
            ["login", "to", vm, "from", host] => Self::Login { vm: owned(vm), host: owned(host) },
            ["login", "to", vm, "answers"] => Self::LoginAnswers { vm: owned(vm) },
            ["gateway", "of", network, "not", "on", host] => {
                Self::GatewayMoved { network: owned(network), from: owned(host) }
            }
            ["server", "of", storage, "not", "on", host] => {
                Self::ServerMoved { storage: owned(storage), from: owned(host) }
            }
            ["cluster", "version", number] => Self::ClusterVersion(number.parse()?),
            ["node", node, "can", name] => {
                Self::Capability { node: (*node).to_owned(), name: (*name).to_owned() }
            }
            ["leader"] => Self::Leader,
            _ => bail!("there is no such expectation; docs/dev/lab.md lists them"),
        })
    }
}

fn network(name: &str) -> Result<Network> {
    Network::parse(name).context("the networks are management, storage and guests")
}

fn manner(word: &str) -> Result<Option<SwitchMode>> {
    Ok(Some(match word {
        "none" => return Ok(None),
        "works" => SwitchMode::Works,
        "lies" => SwitchMode::Lies,
        "fails" => SwitchMode::Fails,
        "hangs" => SwitchMode::Hangs,
        _ => bail!("a fence device's mode is works, lies, fails, hangs or none"),
    }))
}

fn direction(word: &str) -> Result<Direction> {
    Ok(match word {
        "in" => Direction::In,
        "out" => Direction::Out,
        "both" => Direction::Both,
        _ => bail!("a direction is in, out or both, as the host sees it"),
    })
}

fn program(name: &str) -> Result<String> {
    match name {
        "controller" | "agent" | "vmm" | "fencer" => Ok(name.to_owned()),
        _ => bail!("the programs are controller, agent, vmm and fencer"),
    }
}

/// Parses a duration such as `10 s` or `2 min`.
fn time(words: &[&str]) -> Result<Duration> {
    let [number, unit] = words else { bail!("a time is a number and `s` or `min`") };
    let number: u64 = number.parse().context("a time begins with a number")?;
    match *unit {
        "s" => Ok(Duration::from_secs(number)),
        "min" => Ok(Duration::from_secs(number * 60)),
        _ => bail!("the units of time are s and min"),
    }
}

/// Parses a clock jump such as `+1h`, `-90s` or `+5min` into seconds.
fn jump_s(text: &str) -> Result<i64> {
    let unit = text.trim_start_matches(['+', '-']).trim_start_matches(|c: char| c.is_ascii_digit());
    let factor = match unit {
        "s" => 1,
        "min" => 60,
        "h" => 3600,
        _ => bail!("a jump is like +1h, -5min or +30s"),
    };
    let number: i64 = text.strip_suffix(unit).unwrap_or(text).parse()?;
    Ok(number * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_steps_are_parsed() {
        let cut = Step::Cut {
            network: Network::Storage,
            host: "$old".to_owned(),
            direction: Direction::Out,
        };
        assert_eq!(Step::parse("cut storage $old out").unwrap(), cut);
        let jump = Step::Clock { host: "node1".to_owned(), seconds: -3600 };
        assert_eq!(Step::parse("clock node1 -1h").unwrap(), jump);
        let runs =
            Expectation::Runs { vm: "web".to_owned(), on: None, not_on: Some("$old".to_owned()) };
        let expected = Step::Expect { what: runs, within: Duration::from_secs(90) };
        assert_eq!(Step::parse("expect vm web runs not on $old within 90 s").unwrap(), expected);
    }

    #[test]
    fn parse_errors_name_their_line() {
        for (text, part) in [
            ("vm web\ncut power node1", "the networks are"),
            ("vm web\nclock node1 1 hour", "no such step"),
            ("vm web\nexpect vm web runs within 5 parsecs", "units of time"),
            ("vm web\nexpect on node1 prints up", "a command is"),
            ("vm web\nkill cat on node1", "the programs are"),
        ] {
            let refused = format!("{:#}", Scenario::parse(text).unwrap_err());
            assert!(refused.contains("line 2") && refused.contains(part), "{text}: {refused}");
        }
    }
}
