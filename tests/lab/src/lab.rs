//! A running lab: its machines, its networks, and the faults that can be injected into them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::Sender;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::ceph::{Ceph, Storage};
use crate::channel::{Channel, Recipients};
use crate::console::Console;
use crate::debian::Variant;
use crate::fabric::{Direction, Fabric, Network, mac};
use crate::libvirt::{self, LIBVIRT, Libvirt};
use crate::listener::{self, HostChannels, Request};
use crate::machine::{Clock, ExtraDisk, Image, Machine, Role, Spec, socket};
use crate::monitor::Monitor;
use crate::supply::{Panel, Power, SwitchMode};
use crate::timeline::{LAB, Timeline};
use crate::traces::Traces;
use crate::watch::Watch;
use crate::wire::Outcome;

/// The name of the host that has the shared storage at `/export`: as the NFS server, or as a client of CephFS.
pub const STORAGE: &str = "storage";
/// The most nodes that the lab's addresses and names allow.
pub const NODES_MAX: u8 = 5;
/// The timeout from power-on to the lab agent's `Hello`. Four hosts that boot at once need half a minute on two idle
/// cores, and five minutes on a heavily loaded machine.
pub const BOOT_LIMIT: Duration = Duration::from_secs(600);
/// The timeout of the busy loop that hangs a host. Every command for the lab agent needs a timeout, but in practice the
/// loop runs until the host is reset.
const HANG_LIMIT: Duration = Duration::from_secs(3600);
/// The timeout for setting the clock of a host that is still booting.
const CLOCK_LIMIT: Duration = Duration::from_secs(60);
/// Storage for an imported image, a disk made from it, and the VM's state.
const MIB_PER_GUEST_IMAGE: u64 = 2048;
/// The memory that a node needs for the appliance of guestfish.
const GUESTFISH_MIB: u32 = 768;

/// The configuration of a lab.
#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: u8,
    pub storage: Storage,
    pub image: Image,
    /// The images of Debian guests that the storage host is to have.
    pub guest_images: Vec<ExtraDisk>,
    /// The directory for disks and logs. It is recreated.
    pub directory: PathBuf,
    /// `tests/lab/ceph.sh`, if the storage is CephFS.
    pub ceph_script: Option<PathBuf>,
    /// The files of the libvirt host, if the lab is to have one.
    pub libvirt: Option<libvirt::Files>,
}

pub struct Lab {
    hosts: BTreeMap<String, Host>,
    fabric: Fabric,
    ceph: Option<Ceph>,
    libvirt: Option<Libvirt>,
    storage: Storage,
    /// A directory with a short path, because the length of a socket's address is limited.
    sockets: PathBuf,
    directory: PathBuf,
    pub timeline: Timeline,
    pub watch: Watch,
    cuts: BTreeMap<(String, Network), &'static str>,
    /// The hosts that were made to hang, each with its boot ID at that time.
    hung: BTreeMap<String, Option<String>>,
    panel: Panel,
    traces: Traces,
}

struct Host {
    machine: Machine,
    channel: Channel,
    console: Console,
    monitor: Monitor,
}

impl Lab {
    /// Creates the lab, with all its machines off.
    pub fn make(plan: &Plan) -> Result<Self> {
        if plan.nodes == 0 || plan.nodes > NODES_MAX {
            bail!("a lab has 1 to {NODES_MAX} nodes");
        }
        let mut lab = Self::empty(&plan.directory)?;
        lab.storage = plan.storage;
        if let Some(script) = &plan.ceph_script {
            let directory = plan.directory.join("ceph");
            lab.ceph = Some(Ceph::start(script, &directory, &lab.fabric, &lab.sockets)?);
        }
        if let Some(files) = &plan.libvirt {
            let (layer, directory) = (&plan.image.layer, plan.directory.join(LIBVIRT));
            lab.libvirt = Some(Libvirt::new(files, layer, directory, &lab.fabric, &lab.sockets)?);
        }
        let mut storage = Spec::of(Role::Storage, STORAGE, 100);
        storage.disk_mib += MIB_PER_GUEST_IMAGE * plan.guest_images.len() as u64;
        if plan.libvirt.is_some() || plan.storage == Storage::Lun {
            storage.disk_mib += MIB_PER_GUEST_IMAGE;
        }
        lab.add(plan, Spec { extra_disks: plan.guest_images.clone(), ..storage })?;
        for index in 1..=plan.nodes {
            let mut node = Spec::of(Role::Node, &format!("node{index}"), index);
            if plan.storage == Storage::Own {
                (node.memory_mib, node.disk_mib) = (4096, 8192);
                // In real time, Ceph and a guest can overload one emulated CPU. But hosts that count instructions
                // drift apart by minutes, and monitors need clocks that agree.
                if plan.nodes == 1 {
                    node.clock = Clock::Instructions;
                }
            }
            if let Some(files) = &plan.libvirt {
                // The nodes take guestfish from the libvirt host's image.
                let serial = Variant::Libvirt.name();
                node.extra_disks.push(ExtraDisk { serial, path: files.root.clone() });
                node.memory_mib += GUESTFISH_MIB;
            }
            lab.add(plan, node)?;
        }
        Ok(lab)
    }

    /// Creates a lab with a single host, which can read this machine's files.
    pub fn for_tests(plan: &Plan, name: &str, clock: Clock) -> Result<Self> {
        let mut lab = Self::empty(&plan.directory)?;
        lab.add(plan, Spec { clock, ..Spec::of(Role::Tests, name, 1) })?;
        Ok(lab)
    }

    fn empty(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory).with_context(|| format!("make {}", directory.display()))?;
        let sockets = std::env::temp_dir().join(format!("bw-lab-{}", std::process::id()));
        let traces = Traces::default();
        traces.remove_at_signals()?;
        traces.add(sockets.clone());
        fs::create_dir_all(&sockets).with_context(|| format!("make {}", sockets.display()))?;
        Ok(Self {
            hosts: BTreeMap::new(),
            fabric: Fabric::default(),
            ceph: None,
            libvirt: None,
            storage: Storage::Nfs,
            sockets,
            directory: directory.to_owned(),
            timeline: Timeline::create(&directory.join("timeline.log"))?,
            watch: Watch::default(),
            cuts: BTreeMap::new(),
            hung: BTreeMap::new(),
            panel: Panel::default(),
            traces,
        })
    }

    fn add(&mut self, plan: &Plan, mut spec: Spec) -> Result<()> {
        spec.ceph_key = self.ceph.as_ref().map(|ceph| ceph.key.clone());
        spec.has_san = plan.storage == Storage::Lun;
        let (name, index) = (spec.name.clone(), spec.index);
        let disk = self.directory.join(format!("{name}.disk"));
        self.traces.add(disk.clone());
        make_disk(&disk, spec.disk_mib)?;
        for network in Network::ALL {
            let socket = socket(&self.sockets, &name, network.name());
            self.fabric.attach(network, &name, mac(network, index), &socket)?;
        }
        // The host's journal arrives on a second, output-only console.
        Console::listen(&name, &socket(&self.sockets, &name, "log"), &self.timeline)?;
        let console = socket(&self.sockets, &name, "console");
        let console = Console::listen(&name, &console, &self.timeline)?;
        let agent = socket(&self.sockets, &name, "agent");
        let (timeline, watch, panel) =
            (self.timeline.clone(), self.watch.clone(), self.panel.clone());
        let channel = Channel::listen(&name, &agent, Recipients { timeline, watch, panel })?;
        let machine = Machine::new(spec, plan.image.clone(), &self.sockets, disk);
        self.panel.add(&name, machine.supply());
        self.hosts.insert(name, Host { machine, channel, console, monitor: Monitor::default() });
        Ok(())
    }

    /// Accepts requests from other processes, which find the lab by its directory.
    pub fn listen(&self, requests: Sender<Request>) -> Result<()> {
        let channels: HostChannels = self
            .hosts
            .iter()
            .map(|(name, host)| (name.clone(), (host.channel.clone(), host.console.clone())))
            .collect();
        let socket = self.sockets.join("door");
        listener::open(&socket, channels, requests)?;
        self.traces.add(listener::notice_path(&self.directory));
        listener::announce(&self.directory, &socket)
    }

    /// Marks the timeline and the logs of Ceph and libvirt for removal at exit. Call it when they are not needed for a diagnosis.
    pub fn forget_timeline(&self) {
        self.traces.add(self.timeline.path().to_owned());
        if let Some(ceph) = &self.ceph {
            self.traces.add(ceph.directory.clone());
        }
        if let Some(libvirt) = &self.libvirt {
            self.traces.add(libvirt.directory.clone());
        }
    }

    pub fn storage(&self) -> Storage {
        self.storage
    }

    /// Runs a subcommand of `tests/lab/ceph.sh`.
    pub fn run_ceph_script(&self, verb: &str, arguments: &[&str]) -> Result<()> {
        let output = self.ceph.as_ref().context("this lab has no Ceph")?.order(verb, arguments)?;
        self.note(format!("ceph: {verb} {output}").trim_end());
        Ok(())
    }

    pub fn libvirt(&mut self) -> Result<&mut Libvirt> {
        self.libvirt
            .as_mut()
            .context("this lab has no libvirt host: stop it, and start it with `lab up --libvirt`")
    }

    /// All emulated hosts, the storage host included.
    pub fn hosts(&self) -> Vec<String> {
        self.hosts.keys().cloned().collect()
    }

    pub fn nodes(&self) -> Vec<String> {
        self.hosts.keys().filter(|name| *name != STORAGE).cloned().collect()
    }

    pub fn power(&mut self, host: &str) -> Result<Power> {
        Ok(self.host(host)?.machine.power())
    }

    /// Whether a host is running and its management network is not cut.
    pub fn is_well(&mut self, host: &str) -> bool {
        !self.cuts.contains_key(&(host.to_owned(), Network::Management))
            && self.power(host).is_ok_and(|power| power == Power::On)
            && !self.hangs(host)
    }

    /// Whether a host still hangs. A reset ends that, which shows as a new boot ID.
    fn hangs(&self, host: &str) -> bool {
        let now = self.hosts.get(host).and_then(|host| host.channel.boot_id());
        self.hung.get(host).is_some_and(|boot| *boot == now)
    }

    /// Describes the host's cut cables, for display.
    pub fn cuts_of(&self, host: &str) -> Vec<String> {
        let own = self.cuts.iter().filter(|((name, _), _)| name == host);
        own.map(|((_, network), direction)| format!("{} {direction}", network.name())).collect()
    }

    /// Powers a host on without waiting for it to boot.
    pub fn switch_on(&mut self, host: &str) -> Result<()> {
        self.note(&format!("power on {host}"));
        let timeline = self.timeline.clone();
        let own = self.host(host)?;
        own.machine.switch_on()?;
        own.monitor.follow(host, &own.machine.socket("qmp"), &timeline)
    }

    /// The times at which a host's watchdog has fired.
    pub fn watchdog_fired(&mut self, host: &str) -> Result<Vec<Duration>> {
        Ok(self.host(host)?.monitor.fired())
    }

    /// Sets whether the watchdog resets its host. With `resets` false, the watchdog fires without a reset, until the
    /// machine is next powered on.
    pub fn set_watchdog_resets(&mut self, host: &str, resets: bool) -> Result<()> {
        self.note(&format!("the watchdog of {host} resets: {resets}"));
        self.host(host)?.monitor.set_watchdog_resets(resets)
    }

    /// Tests a host's watchdog as an administrator does, with `bellwether-fencer drill`, which lets the watchdog reset
    /// the host. Waits for the next boot.
    pub fn drill(&mut self, host: &str) -> Result<()> {
        self.note(&format!("fire drill of {host}"));
        let channel = self.host(host)?.channel.clone();
        channel.begin(&["bellwether-fencer", "drill", "--yes"], BOOT_LIMIT)?;
        self.await_next_boot(host)
    }

    /// Waits for a host to go down by itself and boot again.
    pub fn await_next_boot(&mut self, host: &str) -> Result<()> {
        let channel = self.host(host)?.channel.clone();
        if !channel.await_end(BOOT_LIMIT) {
            bail!("{host} did not go down within {} s", BOOT_LIMIT.as_secs());
        }
        self.await_boot(host)
    }

    pub fn await_boot(&mut self, host: &str) -> Result<()> {
        let started = self.timeline.now();
        let boot_id = loop {
            let machine = self.host(host)?;
            if let Some(boot_id) = machine.channel.await_boot(Duration::from_secs(1)) {
                break boot_id;
            }
            if machine.machine.power() == Power::Off {
                bail!("the machine of {host} exited: {}", machine.machine.last_words());
            }
            if self.timeline.now() - started > BOOT_LIMIT {
                bail!("{host} did not come up within {} s", BOOT_LIMIT.as_secs());
            }
        };
        self.set_clock(host)?;
        let took = (self.timeline.now() - started).as_secs_f64();
        self.note(&format!("{host} is up, boot {boot_id} (waited {took:.1} s)"));
        Ok(())
    }

    /// Sets a host's clock to the lab's. The host's hardware clock is not precise enough, with its resolution of one
    /// second.
    pub fn set_clock(&self, host: &str) -> Result<()> {
        let now = self.timeline.wall_ms();
        let at = format!("@{}.{:03}", now / 1000, now % 1000);
        self.exec_ok(host, &["date", "-s", &at], CLOCK_LIMIT).map(drop)
    }

    /// Sets the behaviour of a host's fence device.
    pub fn set_switch(&self, host: &str, manner: SwitchMode) {
        self.note(&format!("fence device of {host}: {manner:?}"));
        self.panel.set(host, manner);
    }

    pub fn switch_off(&mut self, host: &str) -> Result<()> {
        self.note(&format!("power off {host}"));
        self.host(host)?.machine.switch_off()
    }

    /// Reboots a host cleanly, stopping services and unmounting file systems. Waits for the next boot.
    pub fn reboot(&mut self, host: &str) -> Result<()> {
        self.note(&format!("reboot {host}"));
        self.exec_ok(host, &["systemctl", "reboot"], BOOT_LIMIT)?;
        self.await_next_boot(host)
    }

    /// Hangs a host with a busy loop at the highest real-time priority. Its devices, including the watchdog, keep
    /// running. Only a reset or a power cut ends it.
    pub fn hang(&mut self, host: &str) -> Result<()> {
        self.note(&format!("hang {host}"));
        let busy = "echo -1 >/proc/sys/kernel/sched_rt_runtime_us; \
                    exec chrt --fifo 99 sh -c 'while :; do :; done'";
        let channel = self.host(host)?.channel.clone();
        self.hung.insert(host.to_owned(), channel.boot_id());
        channel.begin(&["sh", "-c", busy], HANG_LIMIT)
    }

    /// Suspends a host with SIGSTOP. With CephFS, suspending the storage host sends the signal to Ceph's daemons
    /// instead.
    pub fn freeze(&mut self, host: &str) -> Result<()> {
        if host == STORAGE && self.ceph.is_some() {
            return self.run_ceph_script("freeze", &[]);
        }
        self.note(&format!("freeze {host}"));
        self.host(host)?.machine.freeze()
    }

    pub fn thaw(&mut self, host: &str) -> Result<()> {
        if host == STORAGE && self.ceph.is_some() {
            return self.run_ceph_script("thaw", &[]);
        }
        self.note(&format!("thaw {host}"));
        self.host(host)?.machine.thaw()
    }

    pub fn cut(&mut self, network: Network, host: &str, direction: Direction) -> Result<()> {
        let word = match direction {
            Direction::In => "in",
            Direction::Out => "out",
            Direction::Both => "both",
        };
        self.note(&format!("cut {} {host} {word}", network.name()));
        self.fabric.set_cut(network, host, direction, true)?;
        self.cuts.insert((host.to_owned(), network), word);
        Ok(())
    }

    pub fn heal(&mut self, network: Network, host: &str) -> Result<()> {
        let lost = self.fabric.lost(network, host)?;
        self.note(&format!("heal {} {host} ({lost} frames lost so far)", network.name()));
        self.fabric.set_cut(network, host, Direction::Both, false)?;
        self.cuts.remove(&(host.to_owned(), network));
        Ok(())
    }

    /// Reconnects every cable, and powers on or unfreezes every host.
    pub fn heal_all(&mut self) -> Result<()> {
        self.fabric.heal_all();
        self.cuts.clear();
        if self.ceph.is_some() {
            self.run_ceph_script("heal", &[])?;
        }
        let mut booting = Vec::new();
        for host in self.hosts() {
            if self.hangs(&host) {
                self.switch_off(&host)?;
            }
            self.hung.remove(&host);
            match self.power(&host)? {
                Power::Frozen => self.thaw(&host)?,
                Power::Off => {
                    self.switch_on(&host)?;
                    booting.push(host);
                }
                Power::On => {}
            }
        }
        booting.iter().try_for_each(|host| self.await_boot(host))
    }

    /// Runs a program in a host, regardless of the state of its networks.
    pub fn exec(&self, host: &str, argv: &[&str], input: &str, limit: Duration) -> Result<Outcome> {
        if let (LIBVIRT, Some(libvirt)) = (host, &self.libvirt) {
            return libvirt.run(argv, input, limit);
        }
        let host = self.hosts.get(host).with_context(|| no_such_host(host))?;
        host.channel.run(argv, input, limit)
    }

    /// Like [`Self::exec`], but the program must succeed. Returns its output.
    pub fn exec_ok(&self, host: &str, argv: &[&str], limit: Duration) -> Result<String> {
        self.exec_input(host, argv, "", limit)
    }

    pub fn exec_input(
        &self,
        host: &str,
        argv: &[&str],
        input: &str,
        limit: Duration,
    ) -> Result<String> {
        let outcome = self.exec(host, argv, input, limit)?;
        match outcome.code {
            0 => Ok(outcome.stdout),
            code => {
                bail!(
                    "`{}` in {host} exited with {code}: {}",
                    argv.join(" "),
                    outcome.stderr.trim()
                )
            }
        }
    }

    pub fn note(&self, text: &str) {
        self.timeline.note(LAB, text);
    }

    fn host(&mut self, name: &str) -> Result<&mut Host> {
        self.hosts.get_mut(name).with_context(|| no_such_host(name))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for host in self.hosts.values_mut() {
            let _ = host.machine.switch_off();
        }
        // Stop these before their directories are removed.
        self.ceph = None;
        self.libvirt = None;
        self.traces.remove();
    }
}

fn no_such_host(name: &str) -> String {
    format!("the lab has no host `{name}`; `lab list` shows them")
}

fn make_disk(path: &Path, mib: u64) -> Result<()> {
    let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
    file.set_len(mib << 20)?;
    let made =
        Command::new("mke2fs").args(["-q", "-F", "-t", "ext4", "-m", "0"]).arg(path).output();
    let made = made.context("start mke2fs")?;
    if made.status.success() {
        Ok(())
    } else {
        bail!("mke2fs {}: {}", path.display(), String::from_utf8_lossy(&made.stderr))
    }
}
