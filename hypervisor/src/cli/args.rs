//! Command-line arguments and their help text.

use std::path::PathBuf;

use bellwether_types::vm::NicSpec;
use clap::{Parser, Subcommand, ValueEnum};

use super::disk::{CpuArg, DiskArg, MemoryMib, SerialArg};
use super::hardware::HardwareArgs;

/// Exit status, for `--help`.
const EXIT_STATUS: &str = "\
Exit status of run, restore and serve:
  0  the guest shut down, or the VMM was stopped cleanly (stop, SIGTERM, SIGINT)
  1  the VM could not be created or started; the message says why
  2  the command line is wrong
  3  the guest reset itself
  4  the guest caused a triple fault
  5  internal error: KVM cannot continue running the guest
  6  the guest's kernel panicked
  7  the guest did not reload its watchdog in time
Client subcommands exit with 0 on success and 1 on failure.

Example: boot a disk image that has a boot loader
  bellwether-vmm run --memory 512M --disk path=debian.raw,format=raw --serial stdio

Example: boot a guest, save it, and resume it in a new process
  bellwether-vmm run --kernel guest.elf --memory 256M --disk path=disk.img,format=raw \\
      --serial file=serial.log --api-socket /run/vm1/api.sock &
  bellwether-vmm save --api-socket /run/vm1/api.sock --state-file /tmp/vm1.state --stop
  bellwether-vmm restore --state-file /tmp/vm1.state --disk path=disk.img,format=raw \\
      --serial file=serial.log --api-socket /run/vm1/api.sock";

/// Bellwether's virtual machine monitor (VMM): each process runs one VM under KVM.
#[derive(Parser, Debug)]
#[command(version, about, after_help = EXIT_STATUS, max_term_width = 100)]
pub struct Args {
    /// The log level for standard error: error, warn, info, debug, or a filter such as
    /// `info,bellwether_vmm::fencing=debug`.
    #[arg(long, global = true, env = "BELLWETHER_LOG", default_value = "warn")]
    pub log: String,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Boot a VM and stay in the foreground until it stops.
    Run(RunArgs),
    /// Start an empty VMM that waits for a Create call on its API socket. The agent uses this.
    Serve(ServeArgs),
    /// Resume a saved VM in this process. The guest runs immediately, and its memory is loaded on demand.
    Restore(RestoreArgs),
    /// Print the CPU features that this host can offer to guests, as JSON.
    Processor,
    /// Print the capabilities of this VMM, as a JSON list. The agent reports them to the cluster.
    Capabilities,
    /// Check that this host has a firmware that enforces Secure Boot. Exits with 1 and a remedy if it does not.
    CheckSecureBoot,
    /// Check that this host can run VMs: boot a built-in guest, save and restore it, and report what
    /// the host lacks. Exits with 1 if a check failed; warnings do not count.
    Selftest(SelftestArgs),
    /// Copy a deleted or replaced disk file out of the VMM that still holds it open.
    ///
    /// Pause the VM first. The VM's warning about the file shows this command with the right values.
    RescueDisk(super::rescue::RescueArgs),
    #[command(flatten)]
    Client(ClientCommand),
}

/// The VM's hardware and runtime options.
#[derive(clap::Args, Debug)]
pub struct MachineArgs {
    /// The number of vCPUs, 1 to 64. For `restore`, it must match the saved VM.
    #[arg(long, default_value_t = 1)]
    pub vcpus: u32,
    /// Attach a disk (repeatable): path=FILE,format=raw, or format=qcow2,readonly for a read-only image. Options:
    /// readonly, serial=TEXT (20 characters), on-error=stop|report (when the storage is full or fails, pause until
    /// `resume` or report an I/O error to the guest), discard=unmap|ignore, cache=none|host (direct I/O or the
    /// host's page cache), the limits bandwidth=RATE (50M is 50 MiB/s), iops=N and burst-ms=N, slot=N (its position
    /// among the disk slots, from 0; by default the argument order), and bus=virtio|sata|cdrom|nvram
    /// (nvram: a 4 MiB file of zeros at first, which holds the UEFI variables and the TPM state). A virtio disk can have
    /// sector-size=4096.
    #[arg(long = "disk", value_name = "DISK")]
    pub disks: Vec<DiskArg>,
    /// Attach a NIC (repeatable): bridge=NAME for an existing Linux bridge (needs CAP_NET_ADMIN), or tap=NAME for
    /// an unused tap device. Options: mac=ADDRESS, vlan=N (VLAN of the bridge port), bandwidth=RATE (limit in
    /// each direction, such as 100Mbit), spoofing=allow (allow other source MAC addresses), isolated=yes (block traffic
    /// to and from other isolated NICs on the bridge), slot=N, model=virtio|e1000, trunk=10+20-29|all (VLANs
    /// whose tagged frames it carries).
    #[arg(long = "nic", value_name = "NIC")]
    pub nics: Vec<NicSpec>,
    /// Where to send serial output: stdio, or file=FILE to append to a file. By default it is available only
    /// through `console`.
    #[arg(long, value_name = "stdio|file=FILE")]
    pub serial: Option<SerialArg>,
    /// The control socket. Its directory is created with mode 0700 if it is missing.
    #[arg(long, value_name = "PATH")]
    pub api_socket: Option<PathBuf>,
    /// Where to record why the VMM exited. [default: exit.json next to the socket, if there is one]
    #[arg(long, value_name = "PATH")]
    pub exit_file: Option<PathBuf>,
    /// The claim file that makes this VMM the VM's only runner, on the same storage as its disks. Without it, only
    /// the disks are locked.
    #[arg(long, value_name = "PATH")]
    pub claim: Option<PathBuf>,
    /// Timeout for acquiring the claim and the disk locks, in milliseconds.
    #[arg(long, default_value_t = 0, value_name = "MS")]
    pub lock_wait_ms: u64,
    /// A file with a cluster's state file key, as printed by `bellwether-controller state-key`. The key decrypts
    /// that cluster's state files and encrypts new ones.
    #[arg(long, value_name = "FILE")]
    pub state_key: Option<PathBuf>,
    /// The epoch under which the VM runs. [default: 1, or one more than the state file's]
    #[arg(long, value_name = "N")]
    pub epoch: Option<u64>,
    #[command(flatten)]
    pub hardware: HardwareArgs,
}

#[derive(clap::Args, Debug)]
pub struct RunArgs {
    /// The kernel to boot: a bzImage, such as a distribution's vmlinuz, or an ELF image with a PVH entry point,
    /// such as an uncompressed vmlinux. Without it, firmware boots the first disk that has a boot loader.
    #[arg(long, value_name = "FILE", conflicts_with = "firmware")]
    pub kernel: Option<PathBuf>,
    /// The initial RAM disk for the kernel.
    #[arg(long, value_name = "FILE")]
    pub initrd: Option<PathBuf>,
    /// The guest's memory, such as 256M or 4G; a plain number is MiB.
    #[arg(long, value_name = "SIZE")]
    pub memory: MemoryMib,
    /// The kernel's command line.
    #[arg(long, default_value = "", value_name = "TEXT")]
    pub cmdline: String,
    /// The CPU model: host, x86-64-v2, x86-64-v3 or x86-64-v4. The host must support the model. A saved VM can
    /// resume only on hosts that support all CPU features that it booted with.
    #[arg(long, default_value = "host", value_name = "MODEL")]
    pub cpu: CpuArg,
    /// Add an SMBIOS OEM string (type 11) that the guest can read (repeatable).
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// The VM's UUID, which is recorded in its state files. [default: a new one]
    #[arg(long, value_name = "UUID")]
    pub vm_id: Option<String>,
    #[command(flatten)]
    pub machine: MachineArgs,
}

#[derive(clap::Args, Debug)]
pub struct ServeArgs {
    /// The control socket. Its directory is created with mode 0700 if it is missing.
    #[arg(long, value_name = "PATH")]
    pub api_socket: PathBuf,
    /// Where to record why the VMM exited. [default: exit.json next to the socket]
    #[arg(long, value_name = "PATH")]
    pub exit_file: Option<PathBuf>,
}

#[derive(clap::Args, Debug)]
pub struct RestoreArgs {
    /// The sealed state file.
    #[arg(long, value_name = "FILE", required_unless_present = "tail", conflicts_with = "tail")]
    pub state_file: Option<PathBuf>,
    /// Live-migrate from the running VMM with this control socket, instead of restoring a file. Its guest is saved
    /// with pre-copy while this VMM prefetches the memory. The guest then resumes here, and the source VMM exits.
    #[arg(long, value_name = "SOCKET", requires = "directory")]
    pub tail: Option<PathBuf>,
    /// With --tail: the directory for the state file. Both VMMs must have access to it.
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    #[command(flatten)]
    pub pre_copy: PreCopyArgs,
    /// With --max-memory: the memory that was given to `run`.
    #[arg(long, value_name = "SIZE", requires = "max_memory")]
    pub memory: Option<MemoryMib>,
    /// Remove the state file when all memory has been loaded from it.
    #[arg(long)]
    pub consume: bool,
    /// Restore paused: build and load everything, and wait for `resume`.
    #[arg(long)]
    pub paused: bool,
    /// Run the guest's TSC at this host's frequency, even if the difference would otherwise prevent the restore.
    /// The guest's timers are then off by that difference until it reboots.
    #[arg(long)]
    pub host_tsc: bool,
    /// Resume even if a disk was written or replaced since the save. That is safe only if its content is
    /// the same, for example after you have copied it back.
    #[arg(long)]
    pub accept_disks: bool,
    #[command(flatten)]
    pub machine: MachineArgs,
}

#[derive(clap::Args, Debug)]
pub struct SelftestArgs {
    /// Also probe direct I/O in this directory, such as the cluster's storage. Nothing is left in it.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Print the report as JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(clap::Args, Debug)]
pub struct SocketArg {
    /// The VMM's control socket.
    #[arg(long, value_name = "PATH")]
    pub api_socket: PathBuf,
}

#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    /// Print the VMM's state as JSON.
    Status(SocketArg),
    /// Pause the guest's vCPUs and disk I/O until `resume`.
    Pause(SocketArg),
    /// Resume a paused guest, or a saved one that is still in this VMM.
    Resume(SocketArg),
    /// Save the VM to a sealed state file. The guest stays paused, with its disks locked, until `resume` or `stop`.
    /// If the save fails, the guest keeps running.
    Save(SaveArgs),
    /// Shut the guest down through the guest agent, or with the ACPI power button if there is no agent.
    Shutdown(SocketArg),
    /// Set the balloon target, to reclaim memory from the guest or return it. `status` shows the balloon's size.
    Balloon(BalloonArgs),
    /// Add vCPUs or memory to a VM that was booted with --max-vcpus or --max-memory.
    Grow(GrowArgs),
    /// Hotplug disks and NICs so that the running guest has exactly those listed. New devices are added, and
    /// unlisted ones are removed once the guest releases them.
    Plug(PlugArgs),
    /// Print the version and commands of the guest agent (qemu-guest-agent), as JSON.
    Agent(SocketArg),
    /// Stop the VMM immediately, without a guest shutdown. Disks are flushed and unlocked.
    Stop(SocketArg),
    /// Attach to the serial console: show recent and live output, and forward standard input.
    Console(ConsoleArgs),
    /// Save the screen as a PNG file. The VM needs `--display vga`, and may be paused.
    Screenshot(super::screen::ScreenshotArgs),
    /// Press keys or type text on the keyboard of a VM of the machine type pc-1.
    SendKeys(super::screen::SendKeysArgs),
    /// Move the pointer of a VM with a display, and optionally click. A paused guest gets no input.
    MovePointer(super::screen::MovePointerArgs),
}

#[derive(clap::Args, Debug)]
pub struct ConsoleArgs {
    #[command(flatten)]
    pub socket: SocketArg,
    /// Use the virtio console (hvc0 in Linux) instead of the serial console.
    #[arg(long)]
    pub hvc0: bool,
}

#[derive(clap::Args, Debug)]
pub struct BalloonArgs {
    #[command(flatten)]
    pub socket: SocketArg,
    /// The memory that the guest keeps, such as 256M or 4G; a plain number is MiB.
    #[arg(long, value_name = "SIZE")]
    pub memory: MemoryMib,
}

#[derive(clap::Args, Debug)]
pub struct GrowArgs {
    #[command(flatten)]
    pub socket: SocketArg,
    /// The new number of vCPUs.
    #[arg(long, value_name = "N", required_unless_present = "memory")]
    pub vcpus: Option<u32>,
    /// The new size of the memory.
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<MemoryMib>,
}

#[derive(clap::Args, Debug)]
pub struct PlugArgs {
    #[command(flatten)]
    pub socket: SocketArg,
    /// A disk, as for `run`.
    #[arg(long = "disk", value_name = "DISK")]
    pub disks: Vec<DiskArg>,
    /// A NIC, as for `run`. An attached NIC is identified by its MAC address.
    #[arg(long = "nic", value_name = "NIC")]
    pub nics: Vec<NicSpec>,
    /// Timeout for the guest to release a device, in milliseconds.
    #[arg(long, default_value_t = 10_000, value_name = "MS")]
    pub wait_ms: u64,
}

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("where").required(true).args(["state_file", "directory"]))]
pub struct SaveArgs {
    #[command(flatten)]
    pub socket: SocketArg,
    /// The file to save into; it must not exist.
    #[arg(long, value_name = "FILE")]
    pub state_file: Option<PathBuf>,
    /// The directory to save into, as <vm>.<epoch>.<generation>.state
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Write memory while the guest runs, and pause it only for the remaining dirty memory. Progress goes to
    /// standard error.
    #[arg(long)]
    pub precopy: bool,
    #[command(flatten)]
    pub pre_copy: PreCopyArgs,
    /// Compress the memory in the state file. This saves space and costs CPU time.
    #[arg(long)]
    pub compress: bool,
    /// Stop the VMM after the save, so that the VM can be restored elsewhere.
    #[arg(long)]
    pub stop: bool,
}

/// Pre-copy options, which are ignored without a pre-copy.
#[derive(clap::Args, Clone, Debug)]
pub struct PreCopyArgs {
    /// With pre-copy: the maximum downtime, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 50)]
    pub downtime_ms: u32,
    /// With pre-copy: what to do if the guest dirties memory faster than it is copied. `finish` accepts the longer
    /// estimated downtime, `slow-down` throttles the guest until the downtime fits, and `give-up` cancels and
    /// leaves the guest running.
    #[arg(long, value_name = "WHAT", default_value = "finish")]
    pub if_stuck: IfStuck,
    /// With pre-copy: the maximum write rate while the guest runs, in MiB/s.
    #[arg(long, value_name = "MIB")]
    pub rate_mib_s: Option<u64>,
}

/// What to do when a pre-copy cannot converge.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfStuck {
    Finish,
    SlowDown,
    GiveUp,
}
