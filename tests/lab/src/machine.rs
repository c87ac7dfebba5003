//! One machine: a QEMU process that is a host with its own kernel, power, NICs, watchdog and disks. It needs no
//! KVM, because its CPU is emulated, including AMD-V.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::fabric::{Network, mac, mac_text};
use crate::supply::{Power, Supply};
use crate::wire::PORT_NAME;

/// The size of each machine's cache of translated code. QEMU's default is a gigabyte.
const TRANSLATION_MIB: u32 = 192;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Node,
    Storage,
    /// Runs this machine's test programs, and belongs to no cluster.
    Tests,
}

/// The time source of a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Clock {
    Real,
    /// One nanosecond per instruction, and real time while the CPU is idle. The host then appears to be as fast as
    /// hardware, so timeouts hold however slow the emulation is.
    Instructions,
}

/// The hardware of a machine.
#[derive(Clone, Debug)]
pub struct Spec {
    pub name: String,
    pub index: u8,
    pub role: Role,
    pub clock: Clock,
    pub memory_mib: u32,
    pub cpus: u32,
    /// The size of the machine's own disk, without `extra_disks`.
    pub disk_mib: u64,
    /// Further disks, from `/dev/vdd` on, with guests' images. The host's writes to them are discarded.
    pub extra_disks: Vec<ExtraDisk>,
    /// If set, the host mounts CephFS with this key instead of NFS.
    pub ceph_key: Option<String>,
    /// Whether the storage is a LUN.
    pub has_san: bool,
}

#[derive(Clone, Debug)]
pub struct ExtraDisk {
    /// The disk's serial number, by which the host finds it in `/sys/block/*/serial`.
    pub serial: &'static str,
    pub path: PathBuf,
}

impl Spec {
    /// The hardware that a host needs for its role.
    pub fn of(role: Role, name: &str, index: u8) -> Self {
        let (memory_mib, cpus, disk_mib) = match role {
            Role::Storage => (448, 1, 1024),
            // A node has a 2 GiB disk, because the scenario `dr` stores a Debian guest and that guest's memory on it.
            Role::Node => (768, 1, 2048),
            // Use only one CPU. With two, each emulated by its own QEMU thread, the host's guests die of triple faults
            // (docs/dev/lab.md).
            Role::Tests => (5120, 1, 32 << 10),
        };
        Self {
            name: name.to_owned(),
            index,
            role,
            memory_mib,
            cpus,
            disk_mib,
            extra_disks: Vec::new(),
            ceph_key: None,
            has_san: false,
            clock: Clock::Real,
        }
    }
}

/// The files that all machines boot from.
#[derive(Clone, Debug)]
pub struct Image {
    /// Directories with `vmlinux`, `initrd` and `root.ext4`. The machines take them in turn, by their index.
    pub bases: Vec<PathBuf>,
    pub layer: PathBuf,
}

pub struct Machine {
    pub spec: Spec,
    image: Image,
    /// The directory of its sockets.
    directory: PathBuf,
    disk: PathBuf,
    supply: Supply,
}

impl Machine {
    pub fn new(spec: Spec, image: Image, directory: &Path, disk: PathBuf) -> Self {
        let directory = directory.to_owned();
        Self { spec, image, directory, disk, supply: Supply::default() }
    }

    pub fn power(&self) -> Power {
        self.supply.power()
    }

    pub fn supply(&self) -> Supply {
        self.supply.clone()
    }

    pub fn socket(&self, name: &str) -> PathBuf {
        socket(&self.directory, &self.spec.name, name)
    }

    /// Powers the machine on. The lab must already be listening on its sockets.
    pub fn switch_on(&mut self) -> Result<()> {
        if self.power() != Power::Off {
            bail!("{} is already powered on", self.spec.name);
        }
        let log = self.socket("qemu.log");
        let log = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        // Give QEMU its own session, so that Ctrl-C at a terminal reaches only the lab, and the scheduler gives QEMU
        // its own share of the CPU. QEMU is killed when the thread that started it exits, so it never outlives the lab.
        let process = Command::new("setsid")
            .args(["setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64"])
            .args(self.arguments())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .with_context(|| format!("start qemu-system-x86_64 for {}", self.spec.name))?;
        self.supply.feed(process);
        Ok(())
    }

    /// Returns QEMU's log, which gives the reason if QEMU has exited by itself.
    pub fn last_words(&self) -> String {
        std::fs::read_to_string(self.socket("qemu.log")).unwrap_or_default().trim().to_owned()
    }

    /// Cuts the power.
    pub fn switch_off(&mut self) -> Result<()> {
        self.supply.cut().with_context(|| format!("power off {}", self.spec.name))
    }

    /// Stops the whole machine between two instructions, like a host that hangs.
    pub fn freeze(&mut self) -> Result<()> {
        self.signal(true, Signal::STOP)
    }

    pub fn thaw(&mut self) -> Result<()> {
        self.signal(false, Signal::CONT)
    }

    fn signal(&mut self, freezes: bool, signal: Signal) -> Result<()> {
        let sent = self.supply.set_frozen(freezes, |pid| {
            let pid = Pid::from_raw(pid as i32).context("a machine without a process")?;
            Ok(kill_process(pid, signal)?)
        });
        sent.with_context(|| self.spec.name.clone())
    }

    fn arguments(&self) -> Vec<String> {
        let accelerator = match self.spec.clock {
            // QEMU counts instructions only with a single thread. A whole cluster's code needs the default cache size.
            Clock::Instructions => "-accel tcg -icount shift=0".to_owned(),
            Clock::Real => format!("-accel tcg,thread=multi,tb-size={TRANSLATION_MIB}"),
        };
        let mut words = vec![
            accelerator,
            // The emulated CPU offers AMD-V with nested paging, whatever this machine's CPU is. ERMS is off, because
            // Linux would otherwise copy and clear memory by `rep movsb`, which QEMU emulates a byte at a time. VAES is
            // off, because QEMU 7.2 computes the upper half of its result wrongly, which garbles encrypted disks.
            "-cpu max,+svm,+npt,-erms,-vaes -machine q35,usb=off,vmport=off".to_owned(),
            "-nodefaults -no-user-config -display none".to_owned(),
            format!("-m {} -smp {}", self.spec.memory_mib, self.spec.cpus),
            "-device virtio-rng-pci -device i6300esb -action watchdog=reset".to_owned(),
        ];
        if self.spec.role == Role::Tests {
            let files =
                "local,path=/,mount_tag=machine,security_model=none,readonly=on,multidevs=remap";
            words.push(format!("-virtfs {files}"));
        }
        words.push(self.ports());
        words.extend(Network::ALL.map(|network| self.nic(network)));
        let mut arguments: Vec<String> =
            words.iter().flat_map(|line| line.split(' ')).map(str::to_owned).collect();
        // The following arguments may contain spaces, so they are not split.
        arguments.extend(self.drives());
        arguments.extend(self.kernel());
        arguments
    }

    /// The serial console, the log, the control channel, and QEMU's own monitor.
    fn ports(&self) -> String {
        let socket = |name| self.socket(name).display().to_string();
        format!(
            "-chardev socket,id=console,path={} -serial chardev:console -device virtio-serial-pci \
             -chardev socket,id=log,path={} -device virtconsole,chardev=log \
             -chardev socket,id=agent,path={} -device virtserialport,chardev=agent,name={PORT_NAME} \
             -qmp unix:{},server=on,wait=off",
            socket("console"),
            socket("log"),
            socket("agent"),
            socket("qmp"),
        )
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
    }

    fn nic(&self, network: Network) -> String {
        let name = network.name();
        let mac = mac_text(mac(network, self.spec.index));
        let socket = self.socket(name);
        format!(
            "-netdev stream,id={name},server=off,addr.type=unix,addr.path={} \
             -device virtio-net-pci,netdev={name},mac={mac},romfile=",
            socket.display()
        )
    }

    fn base_file(&self, name: &str) -> PathBuf {
        let base = self.image.bases.iter().cycle().nth(self.spec.index.into());
        base.map_or_else(|| name.into(), |base| base.join(name))
    }

    fn drives(&self) -> Vec<String> {
        let shared = "readonly=on,file.locking=off";
        let base = self.base_file("root.ext4");
        let extra = self.spec.extra_disks.iter();
        let extra = extra.map(|disk| (disk.serial, &disk.path, "snapshot=on,file.locking=off"));
        [
            ("base", &base, shared),
            ("layer", &self.image.layer, shared),
            ("own", &self.disk, "discard=unmap"),
        ]
        .into_iter()
        .chain(extra)
        .enumerate()
        .flat_map(|(at, (serial, file, options))| {
            // QEMU needs a comma in a value to be doubled.
            let file = file.display().to_string().replace(',', ",,");
            [
                "-drive".to_owned(),
                format!("file={file},format=raw,if=none,id=disk{at},{options}"),
                "-device".to_owned(),
                format!("virtio-blk-pci,drive=disk{at},serial={serial}"),
            ]
        })
        .collect()
    }

    fn kernel(&self) -> Vec<String> {
        let role = match self.spec.role {
            Role::Node => "node",
            Role::Storage => "storage",
            Role::Tests => "tests",
        };
        let ceph = self.spec.ceph_key.as_ref().map(|key| format!(" lab.ceph={key}"));
        // With `norandmaps` and `init_on_alloc=0`, an emulated host starts processes in half the time. The memory
        // statistics of newer kernels (DAMON) would take a tenth of its CPU.
        let line = format!(
            "console=ttyS0 quiet loglevel=4 panic=1 mitigations=off net.ifnames=0 no_timer_check \
             norandmaps init_on_alloc=0 damon_stat.enabled=0 tsc=reliable \
             lab.name={} lab.index={} lab.role={role}{}{}",
            self.spec.name,
            self.spec.index,
            if self.spec.has_san { " lab.san" } else { "" },
            ceph.unwrap_or_default()
        );
        let file = |name: &str| self.base_file(name).display().to_string();
        ["-kernel", &file("vmlinux"), "-initrd", &file("initrd"), "-append", &line]
            .map(str::to_owned)
            .to_vec()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.switch_off();
    }
}

/// The path of a machine's socket `name`.
pub fn socket(directory: &Path, host: &str, name: &str) -> PathBuf {
    directory.join(format!("{host}.{name}"))
}
