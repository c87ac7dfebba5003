//! `bell vm …`.

use std::path::PathBuf;
use std::time::Duration;

use bellwether_types::{Arbiter, CpuModel, DiskSpec, LinkState, Mac, NicSpec, RestartPolicy};
use clap::{Args, Subcommand};

use super::{RuleArgs, SetArgs};
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum VmCommand {
    /// Define a VM, from options or from a file
    ///
    /// A file has the keys name, memory, memory_target_mib, vcpus, kernel, initrd, cmdline, possible_owners,
    /// priority, restart, cpu, oem_strings, preferred_owners, failback, anti_affinity, start_after, restarts,
    /// arbiter, pre_copy, downtime_ms, disks (each with path, format, read_only, serial, on_error, discard, cache,
    /// mib_s, iops, burst_ms, slot) and nics (bridge, tap, mac, vlan, mbit_s, spoofing, isolated, link, slot).
    /// Options on the command line go before the file.
    #[command(after_help = "Examples:\n  \
        bell vm create web-1 --memory 1G --vcpus 2 --kernel /srv/guests/web.elf \\\n      \
        --disk path=/srv/bellwether/web-1.raw,format=raw --start\n  \
        bell vm create db-1 --memory 2G --disk path=/srv/bellwether/debian.raw,format=raw --start\n  \
        bell vm create -f web-1.toml --start")]
    Create(Box<CreateArgs>),
    /// Change a VM, whether it runs or not
    ///
    /// What is not named stays as it is; `none` takes a list away. Rules count at once, but move no VM by
    /// themselves: only a failback policy can begin a move. What a VM is made of (memory, vCPUs, kernel)
    /// changes when it is off: of a VM that is up or saved it waits for the next `bell vm stop` or
    /// shutdown, and `bell vm show` says so. Until then the VM moves, fails over and is restored as it is.
    /// To take back what waits, give the value of today.
    #[command(after_help = "Examples:\n  \
        bell vm set web-1 --memory 2G --vcpus 4\n  \
        bell vm set web-1 --memory-target 512M\n  \
        bell vm set web-1 --prefer n1,n2 --failback 22-6\n  \
        bell vm set web-1 --apart web:hard --after db-1 --restarts 3/10m\n  \
        bell vm set web-1 --owner none --priority 10")]
    Set(Box<SetArgs>),
    /// Disks of a VM: add one, change its options, take one away
    #[command(subcommand)]
    Disk(DiskCommand),
    /// Network cards of a VM: add one, plug it in elsewhere, take one away
    #[command(subcommand)]
    Nic(NicCommand),
    /// List the VMs
    #[command(after_help = "Example:\n  bell vm list")]
    List,
    /// Show everything about one VM
    #[command(alias = "status", after_help = "Example:\n  bell vm show web-1")]
    Show(VmName),
    /// Start a VM on the node that suits best, or on a given one
    #[command(after_help = "Example:\n  bell vm start web-1 --on n2")]
    Start(OnNode),
    /// Ask the guest to shut down
    #[command(after_help = "Example:\n  bell vm shutdown web-1")]
    Shutdown(VmName),
    /// Switch a VM off, as if its plug were pulled
    #[command(after_help = "Example:\n  bell vm stop web-1 --yes")]
    Stop(SureArgs),
    /// Shut a VM down and start it again, on the node that suits best
    ///
    /// The guest is asked to shut down. For a guest that hangs, give --stop.
    #[command(
        visible_alias = "restart",
        alias = "reset",
        after_help = "Examples:\n  bell vm reboot web-1\n  bell vm reboot web-1 --stop --yes"
    )]
    Reboot {
        #[command(flatten)]
        vm: SureArgs,
        /// Switch it off without asking the guest, as if its plug were pulled
        #[arg(long)]
        stop: bool,
    },
    /// Halt a VM where it is, in memory
    #[command(after_help = "Example:\n  bell vm pause web-1")]
    Pause(VmName),
    /// Let a paused VM go on
    #[command(after_help = "Example:\n  bell vm resume web-1")]
    Resume(VmName),
    /// Move a running VM to another node, and print how long it stood still
    #[command(after_help = "Examples:\n  bell vm migrate web-1 --to n3\n  \
        bell vm migrate web-1 --dry-run")]
    Migrate {
        /// Name or id
        vm: String,
        /// The node, by name or number; otherwise the planner chooses
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Move nothing: say where it would go and why, what would refuse it, how much would be written
        /// and how long the guest would stand still. If the move would begin with a pre-copy, measures for
        /// a second how fast the guest changes its memory, which slows it meanwhile as a move does
        #[arg(long)]
        dry_run: bool,
    },
    /// Write a VM with its memory to the storage and release its node
    #[command(
        visible_alias = "suspend",
        after_help = "Examples:\n  bell vm save web-1\n  bell vm save web-1 --compress"
    )]
    Save {
        /// Name or id
        vm: String,
        /// Compress the memory in the state file, for a VM that is to stay saved
        #[arg(long)]
        compress: bool,
    },
    /// Let a saved VM go on where it stopped, on any node
    #[command(after_help = "Example:\n  bell vm restore web-1 --on n1")]
    Restore(OnNode),
    /// Give the memory of a saved VM up; its disks stay, and its next start is a boot
    ///
    /// The VM is stopped at once. Its state file is removed as soon as the storage takes that.
    #[command(after_help = "Example:\n  bell vm discard web-1 --yes")]
    Discard(SureArgs),
    /// Keep a running VM as it is now, to bring it back to that later: memory, devices and disks
    #[command(subcommand, visible_alias = "snapshot")]
    Checkpoint(CheckpointCommand),
    /// Talk to the guest on its serial port, or its virtio console; Ctrl-] leaves
    ///
    /// Without a terminal it copies: standard input to the guest, the guest's output to standard
    /// output, until the console ends, --until is seen, or --for has passed.
    ///
    /// The console follows the VM through migrations. When the guest stops, it ends and says why.
    #[command(after_help = "Examples:\n  bell vm console web-1\n  \
        bell vm console web-1 --until login: --for 30s")]
    Console(ConsoleArgs),
    /// Print the guest's recent console output, including that from before a crash, restart or migration
    ///
    /// The log is kept on the shared storage until the VM is deleted: at least the last 128 KiB of each of the
    /// last 16 starts and migrations, of which this prints at most 1 MiB. At a terminal, control sequences are
    /// left out. To follow new output, use `bell vm console`.
    #[command(
        visible_alias = "logs",
        after_help = "Examples:\n  bell vm log web-1\n  bell vm log web-1 -n 50"
    )]
    Log(LogArgs),
    /// Remove a stopped VM from the cluster; its disks stay where they are
    ///
    /// The memory of a saved VM goes with it; then this asks first.
    #[command(after_help = "Examples:\n  bell vm delete web-1\n  bell vm delete web-1 --yes")]
    Delete(SureArgs),
}

/// `bell vm checkpoint …`.
#[derive(Subcommand, Debug)]
pub enum CheckpointCommand {
    /// Take a checkpoint of a running VM
    ///
    /// The guest stands still no longer than in a move, and goes on while its disks are copied as they were at that
    /// instant. The checkpoint takes as much room on the cluster's storage as the VM's memory and what is in use
    /// of its disks. If anything goes wrong meanwhile there is no checkpoint, and the VM goes on.
    #[command(after_help = "Example:\n  bell vm checkpoint create web-1 --name before-upgrade")]
    Create {
        /// Name or id of the VM
        vm: String,
        /// Letters, digits, hyphens, underscores and dots [default: checkpoint- and a number]
        #[arg(long)]
        name: Option<String>,
    },
    /// List the checkpoints of a VM
    #[command(after_help = "Example:\n  bell vm checkpoint list web-1")]
    List(VmName),
    /// Bring a VM back to a checkpoint, and let it go on from there
    ///
    /// Everything that it has written since is lost, on all disks that it had then. Its memory size, CPUs, disks
    /// and NICs also become what they were. So this lists those changes and asks first, and a running VM is left
    /// alone unless you give --stop. The checkpoint stays, and can be restored again.
    #[command(after_help = "Examples:\n  bell vm checkpoint restore web-1 before-upgrade\n  \
        bell vm checkpoint restore web-1 before-upgrade --stop --yes")]
    Restore(RestoreCheckpoint),
    /// Delete a checkpoint; the VM stays as it is
    #[command(after_help = "Example:\n  bell vm checkpoint delete web-1 before-upgrade --yes")]
    Delete {
        #[command(flatten)]
        vm: SureArgs,
        /// The checkpoint
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct RestoreCheckpoint {
    #[command(flatten)]
    pub vm: SureArgs,
    /// The checkpoint
    pub name: String,
    /// Switch the VM off first if it runs, without asking the guest
    #[arg(long)]
    pub stop: bool,
    /// The node, by name or number; otherwise the planner chooses
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
}

/// `bell vm disk …`. Disks come and go while a VM runs, if its guest takes part.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Add a disk, also to a VM that runs
    ///
    /// The guest of a running VM sees it at once, if its kernel takes part (Linux does). Else it is there after
    /// the next stop, and the answer says why.
    #[command(after_help = "Example:\n  \
        bell vm disk add web-1 path=/srv/bellwether/web-1-data.raw,format=raw,serial=DATA")]
    Add(DiskArgs),
    /// Give a disk other options: at once if the VM is off, else after its next stop
    ///
    /// The path says which disk; all options that are not named are the usual ones again.
    #[command(after_help = "Example:\n  \
        bell vm disk set web-1 path=/srv/bellwether/web-1.raw,format=raw,mib-s=100")]
    Set(DiskArgs),
    /// Make a disk of a running VM larger; its guest sees that at once
    ///
    /// The file system in the guest does not grow by itself. Of a VM that is off, make the image larger with
    /// `truncate`.
    #[command(after_help = "Example:\n  \
        bell vm disk resize web-1 /srv/bellwether/web-1.raw 40G")]
    Resize {
        /// Name or id of the VM
        vm: String,
        /// The image, as `bell vm show` names it
        path: String,
        /// Its new size, like 40G or 1.5T
        #[arg(value_parser = parse::disk_mib)]
        size: u64,
    },
    /// Accept a disk file that was replaced or changed on purpose
    ///
    /// A running VM cannot be saved or migrated once a disk's path names another file than the one it has open.
    /// This switches the guest to the new file, which must have the same size. Whatever is only in the old file
    /// is lost, so pause the VM while you copy it.
    ///
    /// A saved VM is not restored on a disk that was written or replaced since the save. This allows it for the
    /// file as it is now. Do that only if the content is the same, for example after moving the storage:
    /// otherwise the guest corrupts its file systems, and `bell vm discard` is the safe way.
    ///
    /// A stopped VM needs neither: it boots from whatever file is there.
    #[command(after_help = "Example:\n  bell vm disk accept web-1 /srv/bellwether/web-1.raw")]
    Accept {
        #[command(flatten)]
        vm: SureArgs,
        /// The image, as `bell vm show` names it
        path: String,
    },
    /// Take a disk away, also from a VM that runs: unmount it first
    ///
    /// The guest of a running VM is asked to let go of it. If it does not, and for the disk that it has booted
    /// from, that waits for the next stop; ask again to try again. The image stays where it is, and the guest
    /// finds the other disks where they were.
    #[command(after_help = "Example:\n  \
        bell vm disk remove web-1 /srv/bellwether/web-1-data.raw")]
    Remove {
        /// Name or id of the VM
        vm: String,
        /// The image, as `bell vm show` names it
        path: String,
    },
}

#[derive(Args, Debug)]
pub struct DiskArgs {
    /// Name or id of the VM
    pub vm: String,
    /// path=PATH,format=raw (or format=qcow2,readonly), and as wanted readonly, serial=TEXT, on-error=stop|report,
    /// discard=unmap|ignore, cache=none|host, mib-s=N, iops=N, burst-ms=N, slot=N. Write a comma in the path twice
    #[arg(value_parser = parse::disk)]
    pub disk: DiskSpec,
}

/// `bell vm nic …`. Network cards come and go while a VM runs, if its guest takes part.
#[derive(Subcommand, Debug)]
pub enum NicCommand {
    /// Add a network card, also to a VM that runs
    #[command(after_help = "Example:\n  bell vm nic add web-1 bridge=br0,vlan=7")]
    Add(NicArgs),
    /// Plug a card in elsewhere, or give it other options: at once if the VM is off, else after its next stop
    ///
    /// The address says which card; all options that are not named are the usual ones again.
    #[command(after_help = "Example:\n  bell vm nic set web-1 mac=02:00:5e:10:00:01,bridge=br1")]
    Set(NicArgs),
    /// Plug the cable of a card in, or pull it; the guest sees that at once, and it stays so
    #[command(after_help = "Example:\n  bell vm nic link web-1 02:00:5e:10:00:01 down")]
    Link {
        /// Name or id of the VM
        vm: String,
        /// The card's address, as `bell vm show` prints it
        mac: Mac,
        /// up or down
        #[arg(value_parser = parse::link)]
        state: LinkState,
    },
    /// Take a card away, also from a VM that runs
    ///
    /// The guest of a running VM is asked to let go of it; if it does not, that waits for the next stop. The
    /// other cards stay what they are for the guest.
    #[command(after_help = "Example:\n  bell vm nic remove web-1 02:00:5e:10:00:01")]
    Remove {
        /// Name or id of the VM
        vm: String,
        /// The card's address, as `bell vm show` prints it
        mac: Mac,
    },
}

#[derive(Args, Debug)]
pub struct NicArgs {
    /// Name or id of the VM
    pub vm: String,
    /// bridge=NAME or tap=NAME, and as wanted mac=ADDRESS, vlan=N, mbit-s=N, spoofing=allow, isolated=yes, slot=N;
    /// of a new card also link=down
    #[arg(value_parser = <NicSpec as std::str::FromStr>::from_str)]
    pub nic: NicSpec,
}

#[derive(Args, Debug)]
pub struct VmName {
    /// Name or id
    pub vm: String,
}

#[derive(Args, Debug)]
pub struct OnNode {
    /// Name or id
    pub vm: String,
    /// The node, by name or number; otherwise the planner chooses
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
}

#[derive(Args, Debug)]
pub struct SureArgs {
    /// Name or id
    pub vm: String,
    /// Do not ask
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Letters, digits and hyphens; unique in the cluster
    #[arg(required_unless_present = "file")]
    pub name: Option<String>,
    /// Read the specification from a .toml or .json file of at most 1 MiB
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Guest memory, like 256M or 1.5G; a plain number is MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_mib, required_unless_present = "file")]
    pub memory: Option<u64>,
    /// What its guest is asked to do with, as with `bell vm set` [default: all]
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_target)]
    pub memory_target: Option<u64>,
    /// The number of virtual processors [default: 1]
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// A bzImage (a distribution's vmlinuz), or an ELF image with a PVH entry; absolute, on storage that
    /// the nodes share [default: firmware starts the boot loader of the first disk that has one]
    #[arg(long, value_name = "PATH")]
    pub kernel: Option<PathBuf>,
    /// The initial RAM disk for the kernel, absolute, on the same storage
    #[arg(long, value_name = "PATH")]
    pub initrd: Option<PathBuf>,
    /// The kernel's command line
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub cmdline: Option<String>,
    /// What it sees of the processor: what the nodes that may own it have in `common`, all of the `host` on
    /// which it starts, or no more than x86-64-v2, x86-64-v3 or x86-64-v4 [default: common]
    ///
    /// A guest looks when it boots, and can move, or be restored, only where there is all that it saw. `bell
    /// node show` says what a node has, `bell explain vm` what a node lacks.
    #[arg(long, value_name = "MODEL", value_parser = parse::cpu)]
    pub cpu: Option<CpuModel>,
    /// A text that the guest reads among the OEM strings of its firmware (SMBIOS, type 11), for settings of
    /// its first boot; may be given several times
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// A disk: path=PATH,format=raw (or format=qcow2,readonly), and as wanted readonly, serial=TEXT, on-error=stop|report,
    /// discard=unmap|ignore, cache=none|host, mib-s=N, iops=N, burst-ms=N, slot=N; may be given several times.
    /// Write a comma in the path twice: path=/srv/a,,b.raw
    #[arg(long = "disk", value_name = "DISK", value_parser = parse::disk)]
    pub disks: Vec<DiskSpec>,
    /// A network card: bridge=NAME or tap=NAME, and as wanted mac=ADDRESS, vlan=N, mbit-s=N,
    /// spoofing=allow, isolated=yes (it and other isolated cards do not hear each other), link=down, slot=N; may be
    /// given several times
    #[arg(long = "nic", value_name = "NIC", value_parser = <NicSpec as std::str::FromStr>::from_str)]
    pub nics: Vec<NicSpec>,
    /// The nodes that may run it, by name or number [default: every node]
    #[arg(long = "owner", value_name = "NODE,..", value_delimiter = ',')]
    pub owners: Vec<String>,
    /// Higher is restarted first [default: 0]
    #[arg(long, value_name = "N")]
    pub priority: Option<u32>,
    /// What to do when its node fails: restart or never [default: restart]
    #[arg(long, value_name = "POLICY", value_parser = parse::restart_policy)]
    pub restart: Option<RestartPolicy>,
    /// Who decides whether it goes on where its node has lost its lease: storage or lease
    ///
    /// Under `storage`, the default, it goes on: nobody can take its locks while it lives. Under
    /// `lease` it stands still at the deadline, and is started elsewhere only with a fence proof that
    /// takes a hardware watchdog, a power switch or a person: `bell node show` says which proofs a
    /// node can yield.
    #[arg(long, value_name = "ARBITER", value_parser = parse::arbiter)]
    pub arbiter: Option<Arbiter>,
    /// Start it when it is made
    #[arg(long)]
    pub start: bool,
    #[command(flatten)]
    pub rules: RuleArgs,
}

#[derive(Args, Debug)]
pub struct LogArgs {
    /// Name or id
    pub vm: String,
    /// The virtio console, for a Linux guest with `console=hvc0`, instead of the serial port
    #[arg(long)]
    pub hvc0: bool,
    /// Print only the last N lines
    #[arg(short = 'n', long, value_name = "N")]
    pub lines: Option<usize>,
}

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Name or id
    pub vm: String,
    /// The virtio console, for a Linux guest with `console=hvc0`, instead of the serial port
    #[arg(long)]
    pub hvc0: bool,
    /// Leave when this text has appeared
    #[arg(long, value_name = "TEXT")]
    pub until: Option<String>,
    /// Leave after so long
    #[arg(long = "for", value_name = "TIME", value_parser = parse::duration)]
    pub duration: Option<Duration>,
}
