//! Runs the test guest under QEMU with KVM, so that benchmarks can compare our VMM with QEMU.

mod qmp;
mod storage_daemon;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use crate::wait::retry_every;

pub use qmp::Qmp;
pub use storage_daemon::StorageDaemon;

const PROGRAM: &str = "qemu-system-x86_64";
/// Where `cargo xtask` unpacks QEMU if QEMU cannot be installed on this machine.
const UNPACKED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/qemu/launcher");
const CONNECT_MAX: Duration = Duration::from_secs(10);
const CONNECT_PAUSE: Duration = Duration::from_millis(2);

/// QEMU's machine type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Machine {
    Pc,
    Q35,
    /// The type that starts fastest. It has no PCI bus, so the guest finds no disk and no NIC.
    Microvm,
}

impl Machine {
    const fn options(self) -> &'static str {
        match self {
            Self::Pc => "pc",
            Self::Q35 => "q35",
            // Without ACPI the firmware is qboot, which enters a PVH kernel without an option ROM.
            Self::Microvm => "microvm,acpi=off,x-option-roms=off,pit=off,pic=off,rtc=off",
        }
    }
}

/// A VM with one vCPU, and no device but its first serial port, which is on standard input and output.
#[derive(Clone, Copy, Debug)]
pub struct Boot<'a> {
    pub machine: Machine,
    /// The test guest's ELF file.
    pub guest: &'a Path,
    pub memory_mib: u64,
    /// The guest's parameters.
    pub cmdline: &'a str,
}

impl Boot<'_> {
    /// Builds the QEMU command. The caller may add arguments, and then passes the command to [`Qemu::start`].
    pub fn command(&self) -> io::Result<Command> {
        let mut command = Command::new(program()?);
        command.args(["-machine", self.machine.options(), "-accel", "kvm"]);
        // Some KVMs refuse the value that QEMU writes to this MSR.
        command.args(["-cpu", "host,arch-capabilities=off"]);
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-serial", "stdio"]);
        command.arg("-m").arg(self.memory_mib.to_string());
        command.arg("-kernel").arg(self.guest).args(["-append", self.cmdline]);
        Ok(command)
    }
}

/// A running QEMU. Dropping it kills the process.
pub struct Qemu {
    child: Child,
    socket: PathBuf,
    log: PathBuf,
}

impl Qemu {
    /// Starts QEMU with a QMP socket `<files>.qmp`, and its standard error in `<files>.log`.
    pub fn start(command: &mut Command, files: &Path) -> io::Result<Self> {
        let (socket, log) = (files.with_extension("qmp"), files.with_extension("log"));
        command.arg("-qmp").arg(format!("unix:{},server=on,wait=off", socket.display()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let child = command
            .spawn()
            .map_err(|error| io::Error::new(error.kind(), format!("start {PROGRAM}: {error}")))?;
        Ok(Self { child, socket, log })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The guest's serial port: its input and its output. Only the first call returns it.
    pub fn take_serial(&mut self) -> Option<(ChildStdin, ChildStdout)> {
        self.child.stdin.take().zip(self.child.stdout.take())
    }

    /// Connects to the QMP socket, as soon as QEMU listens. QEMU serves one connection at a time.
    pub fn qmp(&mut self) -> io::Result<Qmp> {
        let connected = retry_every(CONNECT_PAUSE, "the QMP socket", CONNECT_MAX, || {
            match Qmp::connect(&self.socket) {
                Err(error) if self.child.try_wait()?.is_none() => Err(error.into()),
                outcome => Ok(Some(outcome)),
            }
        });
        connected.and_then(|outcome| outcome.map_err(anyhow::Error::from)).map_err(|error| {
            io::Error::other(format!("connect to QEMU: {error}; its log says: {}", self.log()))
        })
    }

    /// Returns the contents of QEMU's standard error so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default().trim().to_owned()
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        // Ignore errors: QEMU may have exited already, and removed its socket.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.socket);
    }
}

/// The QEMU in `PATH`, or else the copy that `cargo xtask` has unpacked.
pub fn program() -> io::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([PathBuf::from(UNPACKED)]);
    directories.map(|directory| directory.join(PROGRAM)).find(|file| file.is_file()).ok_or_else(
        || {
            let message = format!("{PROGRAM} is not in PATH; install the package qemu-system-x86");
            io::Error::new(io::ErrorKind::NotFound, message)
        },
    )
}

/// The first line of `--version`.
pub fn version() -> io::Result<String> {
    let output = Command::new(program()?).arg("--version").output()?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}
