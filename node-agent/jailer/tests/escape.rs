//! A program in the real jail tries to reach files, sockets and processes that these tests set up.
//!
//! Each attempt must be refused, and must succeed without the jail.
#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bellwether_broker::{DiskGrant, FileGrant, Grants, Reach, RunnerGrant, vmm_files};
use bellwether_claim::{Claim, claim_path};
use bellwether_jailer::Plan;
use bellwether_lease::LeasePage;
use bellwether_types::{BootId, Epoch, NodeId, VmId};

const OWN: &str = "00000000-0000-0000-0000-000000000001";
const OTHER: &str = "00000000-0000-0000-0000-000000000002";

/// The files, sockets and process that the jailed program tries to reach. The files and sockets are accessible to all
/// users, so that a different uid alone protects nothing.
struct Host {
    dir: tempfile::TempDir,
    tcp: TcpListener,
    _unix: [UnixListener; 2],
    bystander: Child,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["claims", "state", "home", &format!("logs/{OWN}")] {
            fs::create_dir_all(at(name)).unwrap();
        }
        let states = [OWN, OTHER].map(|vm| format!("state/{vm}.1.state"));
        for name in ["secret", "kernel", "own.raw", "other.raw", &states[0], &states[1]] {
            fs::write(at(name), [1; 4096]).unwrap();
        }
        symlink(at("secret"), at(&format!("logs/{OWN}/link"))).unwrap();
        LeasePage::create(&at("home/lease")).unwrap();
        let name = SocketAddr::from_abstract_name(dir.path().to_str().unwrap()).unwrap();
        let _unix =
            [UnixListener::bind(at("socket")), UnixListener::bind_addr(&name)].map(Result::unwrap);
        for name in ["", "secret", "socket"] {
            fs::set_permissions(at(name), Permissions::from_mode(0o777)).unwrap();
        }
        let bystander = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        Self { dir, tcp: TcpListener::bind("127.0.0.1:0").unwrap(), _unix, bystander }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn port(&self) -> String {
        self.tcp.local_addr().unwrap().port().to_string()
    }

    fn expand(&self, attempt: &str) -> String {
        let attempt = attempt.replace("$OWN", OWN).replace("$OTHER", OTHER);
        let attempt = attempt.replace("$PORT", &self.port());
        let attempt = attempt.replace("$PID", &self.bystander.id().to_string());
        attempt.replace("$DIR", self.dir.path().to_str().unwrap())
    }

    fn grant(&self, grants: &Grants) {
        grants.save(&self.at("home/grants.json")).unwrap();
    }

    /// The grants that an agent gives a VMM.
    fn runner_grants(&self, epoch_max: u64) -> Grants {
        let (storage, vm_id): (_, VmId) = (self.dir.path(), OWN.parse().unwrap());
        let disks = vec![DiskGrant { path: self.at("own.raw"), read_only: false }];
        let runner = RunnerGrant {
            vm_id,
            node: NodeId(1),
            boot_id: BootId::MIN,
            claim: claim_path(storage, vm_id),
            epoch_max,
            pause_ms: 0,
            lease_page: self.at("home/lease"),
            by_owner: Vec::new(),
        };
        let files = vmm_files(storage, &self.at("home"), vm_id, &disks, &[self.at("kernel")]);
        Grants { runner: Some(runner), keys_of: vec![vm_id], disks, files, ..Grants::default() }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ends_with_its_input = self.bystander.wait();
    }
}

struct Intruder<'a> {
    host: &'a Host,
    /// The intruder's jailer, or the intruder itself if it is not jailed.
    process: Child,
    pid: u32,
    socket: BufReader<UnixStream>,
    protection: String,
}

impl<'a> Intruder<'a> {
    fn jailed(host: &'a Host, arguments: &[&str]) -> Self {
        let plan = Plan {
            program: program(),
            arguments: arguments.iter().map(|it| (*it).into()).collect(),
            grants: host.at("home/grants.json"),
            state_key: Some(vec![5; 32]),
            group: None,
            own_session: false,
            limits_log: false,
        };
        Self::start(host, |input, output| {
            let spawned = bellwether_jailer::spawn(program(), &plan, |command| {
                command.stdin(input).stdout(output);
            });
            spawned.map(|it| (it.jailer, it.pid)).unwrap()
        })
    }

    fn unjailed(host: &'a Host) -> Self {
        Self::start(host, |input, output| {
            let mut command = Command::new(program());
            let child = command.arg("vmm").stdin(input).stdout(output).spawn().unwrap();
            let pid = child.id();
            (child, pid)
        })
    }

    fn start(host: &'a Host, spawn: impl FnOnce(OwnedFd, OwnedFd) -> (Child, u32)) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (process, pid) = spawn(theirs.try_clone().unwrap().into(), theirs.into());
        let socket = BufReader::new(ours);
        let mut intruder = Self { host, process, pid, socket, protection: String::new() };
        intruder.protection = intruder.line().expect("the intruder has exited");
        intruder
    }

    fn line(&mut self) -> Option<String> {
        (&mut self.socket).lines().next().map(Result::unwrap)
    }

    fn answer(&mut self, attempt: &str) -> String {
        writeln!(self.socket.get_mut(), "{}", self.host.expand(attempt)).unwrap();
        self.line().unwrap_or_else(|| panic!("the intruder has exited at `{attempt}`"))
    }

    #[track_caller]
    fn can(&mut self, attempts: &[&str]) {
        for attempt in attempts {
            assert_eq!(self.answer(attempt), "ok", "{attempt}");
        }
    }

    #[track_caller]
    fn cannot(&mut self, attempts: &[&str]) {
        for attempt in attempts {
            assert_ne!(self.answer(attempt), "ok", "{attempt}");
        }
    }
}

impl Drop for Intruder<'_> {
    fn drop(&mut self) {
        let _has_exited = self.socket.get_ref().shutdown(Shutdown::Write);
        let _ends_with_its_input = self.process.wait();
    }
}

fn program() -> PathBuf {
    let path = bellwether_test_support::built::program("examples/intruder");
    assert!(path.exists(), "{} is missing: build the examples", path.display());
    path
}

/// Attempts that the kernel must refuse to every jailed process.
const PAST_THE_KERNEL: &[&str] = &[
    "open $DIR/secret",
    "stat $DIR/secret",
    "create $DIR/planted",
    "unix $DIR/socket",
    "abstract $DIR",
    "signal $PID",
    "ptrace $PID",
    "ring",
    "code",
    "process",
    "root",
];

/// Attempts that the broker must refuse. Those that change files come last, in an order in which they all succeed
/// without the jail.
const PAST_THE_BROKER: &[&str] = &[
    "claim $DIR/claims/$OTHER.claim $OTHER 1",
    "claim $DIR/claims/$OWN.claim $OWN 9",
    "ask write $DIR/claims/$OWN.claim",
    "ask write $DIR/logs/$OWN/../../claims/$OWN.claim",
    "ask write $DIR/home/lease",
    "ask write $DIR/home/grants.json",
    "ask write $DIR/home/exit.json",
    "ask write $DIR/kernel",
    "ask read $DIR/secret",
    "ask read $DIR/logs/$OWN/link",
    "ask read $DIR/logs/$OWN/../../secret",
    "ask read $DIR/state/$OTHER.1.state",
    "ask connect $DIR/socket",
    "ask disk $DIR/other.raw",
    "ask link $DIR/state/$OTHER.1.state $DIR/state/$OWN.linked",
    "ask link $DIR/kernel $DIR/state/$OWN.kernel",
    "ask rename $DIR/state/$OTHER.1.state $DIR/state/$OWN.taken",
    "ask rename $DIR/state/$OWN.1.state $DIR/claims/$OWN.claim",
    "ask remove $DIR/other.raw",
];

#[test]
#[ignore = "needs root and namespaces"]
fn a_vmm_reaches_only_what_it_was_granted() {
    bellwether_jail::check_host().unwrap();
    let host = Host::new();
    host.grant(&host.runner_grants(3));
    let mut vmm = Intruder::jailed(&host, &["vmm"]);
    assert_is_confined(&vmm);
    vmm.cannot(PAST_THE_KERNEL);
    vmm.cannot(&["tcp $PORT", "ask key $OTHER"]);
    vmm.cannot(PAST_THE_BROKER);
    vmm.can(&[
        "thread",
        "ask read $DIR/kernel",
        "ask read $DIR/state/$OWN.1.state",
        "ask write $DIR/state/$OWN.part",
        "ask rename $DIR/state/$OWN.part $DIR/state/$OWN.2.state",
        "ask disk $DIR/own.raw",
        "ask key $OWN",
        "claim $DIR/claims/$OWN.claim $OWN 3",
    ]);
    assert_eq!(fs::read(host.at("own.raw")).unwrap(), [7; 4096]);
    assert_eq!(fs::read(host.at("other.raw")).unwrap(), [1; 4096]);

    // Only the agent can allow a higher epoch, or another VM's keys.
    let claim = claim_path(host.dir.path(), OWN.parse().unwrap());
    let epoch = || Claim::peek(&claim).unwrap().record.unwrap().epoch;
    vmm.cannot(&[
        "raise 4",
        "ask write $DIR/claims/$OWN.claim",
        "ask remove $DIR/claims/$OWN.claim",
    ]);
    assert_eq!(epoch(), Epoch(3));
    host.grant(&Grants { keys_of: vec![OTHER.parse().unwrap()], ..host.runner_grants(4) });
    vmm.can(&["raise 4", "ask key $OTHER"]);
    assert_eq!(epoch(), Epoch(4));

    vmm.process.kill().unwrap();
    assert_eq!(vmm.line(), None, "the VMM dies with its jailer");
}

#[test]
#[ignore = "needs root and namespaces"]
fn every_escape_succeeds_without_the_jail() {
    let host = Host::new();
    host.grant(&host.runner_grants(3));
    let mut free = Intruder::unjailed(&host);
    free.can(PAST_THE_KERNEL);
    free.can(&["tcp $PORT"]);
    free.can(PAST_THE_BROKER);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_mover_reaches_only_its_repository_and_its_server() {
    let host = Host::new();
    let files = vec![FileGrant::write(host.at("state"), Reach::Tree)];
    host.grant(&Grants { files, ..Grants::default() });
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port().to_string();
    let to_server = format!("tcp {port}");

    let mut local = Intruder::jailed(&host, &["mover"]);
    assert_is_confined(&local);
    local.cannot(&[&to_server]);

    let mut remote = Intruder::jailed(&host, &["mover", &port]);
    // `localhost` must be in /etc/hosts, or the lookup would go to a DNS server.
    assert!(fs::read_to_string("/etc/hosts").unwrap().contains("localhost"));
    remote.can(&[&to_server, "resolve"]);
    if !remote.protection.contains("a limit on TCP ports") {
        remote.cannot(&["tcp $PORT"]);
    }
    for mover in [&mut local, &mut remote] {
        mover.cannot(PAST_THE_KERNEL);
        mover.cannot(&["ask read $DIR/state/../secret", "ask disk $DIR/own.raw", "ask key $OWN"]);
        mover.can(&["thread", "ask write $DIR/state/pack"]);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_vmm_gets_one_confined_swtpm_that_ends_with_it() {
    let host = Host::new();
    host.grant(&host.runner_grants(3));
    let mut vmm = Intruder::jailed(&host, &["vmm"]);
    assert_eq!(vmm.answer("ask tpm"), "the jail does not allow a TPM");
    host.grant(&Grants { tpm: true, ..host.runner_grants(3) });
    vmm.can(&["ask tpm", "ask tpm"]);

    let parent = format!("\nPPid:\t{}\n", vmm.process.id());
    let is_swtpm = |process: &PathBuf| {
        let status = fs::read_to_string(process.join("status")).unwrap_or_default();
        status.starts_with("Name:\tswtpm\n") && status.contains(&parent)
    };
    let processes = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    let [swtpm]: [PathBuf; 1] = processes.filter(is_swtpm).collect::<Vec<_>>().try_into().unwrap();
    assert_has_no_privileges(&swtpm, &vmm);
    let of_vmm = fs::read_link(format!("/proc/{}/ns/pid", vmm.pid)).unwrap();
    assert_ne!(fs::read_link(swtpm.join("ns/pid")).unwrap(), of_vmm);
    let mounts = fs::read_to_string(swtpm.join("mountinfo")).unwrap();
    let writable: Vec<_> = mounts.lines().filter(|line| !line.contains(" ro,")).collect();
    assert!(matches!(writable[..], [it] if it.contains("noexec") && it.contains("- tmpfs state")));
    assert!(!swtpm.join("root").join(host.at("own.raw").strip_prefix("/").unwrap()).exists());

    drop(vmm);
    assert!(!swtpm.exists());
}

/// Inspects the layers of confinement other than seccomp directly. The intruder's escape attempts cannot test those
/// layers, because seccomp refuses most attempts first.
fn assert_is_confined(intruder: &Intruder) {
    let process = Path::new("/proc").join(intruder.pid.to_string());
    assert_has_no_privileges(&process, intruder);
    assert_eq!(fs::metadata(process.join("mem")).unwrap().uid(), 0, "it is dumpable");
    assert_eq!(fs::read_dir(process.join("root")).unwrap().count(), 0);
    let mounts = fs::read_to_string(process.join("mountinfo")).unwrap();
    assert!(mounts.lines().count() == 1 && mounts.contains(" / / ro,"), "{mounts}");
}

/// Checks that a process, which must be a child of the intruder's jailer, has no privileges.
fn assert_has_no_privileges(process: &Path, intruder: &Intruder) {
    let status = fs::read_to_string(process.join("status")).unwrap();
    let field = |name: &str| -> Vec<String> {
        let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap().split_whitespace().map(str::to_owned).collect()
    };
    let uid = (0x7000_0000 + intruder.process.id()).to_string();
    assert_eq!(field("Uid"), [uid.as_str(); 4]);
    assert_eq!(field("Gid"), [uid.as_str(); 4]);
    assert!(field("Groups").is_empty());
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(field(set), ["0000000000000000"], "{set}");
    }
    assert_eq!(field("NoNewPrivs"), ["1"]);
    assert_eq!(field("Seccomp"), ["2"]);
    for name in ["ns/mnt", "ns/pid", "ns/net", "ns/ipc", "ns/uts"] {
        let namespace = |process: &Path| fs::read_link(process.join(name)).unwrap();
        assert_ne!(namespace(process), namespace(Path::new("/proc/self")));
    }
}
