//! `bell backup …`: backups, restores, and the repositories and policies behind them.

mod policy;
mod recovery;
mod repository;

use std::path::PathBuf;

use clap::{Args, Subcommand};

pub use self::policy::*;
pub use self::recovery::*;
pub use self::repository::*;
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Generate the key that encrypts a repository
    #[command(subcommand)]
    Key(BackupKeyCommand),
    /// Manage repositories, the directories and S3 buckets that hold backups
    #[command(subcommand, visible_alias = "repository")]
    Repo(BackupRepoCommand),
    /// Manage policies, which back up VMs on a schedule
    #[command(subcommand)]
    Policy(BackupPolicyCommand),
    Create(BackupCreateArgs),
    /// Cancel the running backup of a VM, and of the other VMs in its group
    #[command(after_help = "Example:\n  bell backup cancel web-1")]
    Cancel {
        /// VM name or ID
        vm: String,
    },
    /// Show each VM's last good backup, the VMs that would not be restorable, and the work under way
    #[command(after_help = "Example:\n  bell backup status")]
    Status,
    /// List backups, the oldest first
    ///
    /// Without --repo, it lists those of all repositories. CONSISTENCY is `application` (the guest's hooks ran and
    /// its file systems were frozen), `file-system` (frozen, without hooks), `crash` (as after a power loss) or
    /// `stopped` (the VM was not running). ADDED is what the backup added to the repository.
    #[command(
        after_help = "Examples:\n  bell backup list\n  bell backup list web-1 --repo nas\n  \
        bell backup list --path /mnt/nas/backups --key-file backup.key"
    )]
    List(BackupFilterArgs),
    /// Show a backup and its files
    #[command(after_help = "Example:\n  bell backup show 5f1c9a0e7b3d2c48")]
    Show {
        /// The backup's ID, from `bell backup list`
        #[arg(value_parser = parse::backup_id)]
        id: String,
        #[command(flatten)]
        source: BackupSourceArgs,
    },
    /// Read and authenticate the data of backups
    ///
    /// If anything is damaged or missing, it names the backups that cannot be restored, and the exit code is 1.
    #[command(after_help = "Examples:\n  bell backup verify --repo nas\n  \
        bell backup verify web-1 --path /mnt/nas/backups --key-file backup.key")]
    Verify(BackupFilterArgs),
    Restore(BackupRestoreArgs),
    Test(BackupTestArgs),
    Copy(BackupCopyArgs),
    /// List and recover single files of a guest
    #[command(subcommand)]
    Files(BackupFilesCommand),
    Export(BackupExportArgs),
    Serve(BackupServeArgs),
    Prune(BackupPruneArgs),
    /// Delete one backup, and free the space that no other backup uses
    ///
    /// Every backup is complete by itself, so the others can still be restored.
    #[command(after_help = "Example:\n  bell backup delete 5f1c9a0e7b3d2c48 --repo nas --yes")]
    Delete {
        /// The backup's ID, from `bell backup list`
        #[arg(value_parser = parse::backup_id)]
        id: String,
        #[command(flatten)]
        repo: RepoArg,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// Back up running or stopped VMs
///
/// All disks of all the VMs show the same instant. A guest that runs qemu-guest-agent has its file systems frozen
/// for that instant; any other gets a crash-consistent backup. After the first backup, only the blocks that have
/// changed are read.
///
/// Ctrl-C cancels the backup. With --no-wait it continues in the cluster, and `bell backup status` shows it.
/// --detach does the same, and prints the ID for `bell task wait`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell backup create web-1 --repo nas\n  \
    bell backup create db-1 db-2 --require-freeze\n  \
    bell backup create --tag app=shop --bandwidth 50M --no-wait")]
pub struct BackupCreateArgs {
    /// Names or IDs of one or more VMs
    #[arg(value_name = "VM", required_unless_present = "tags", value_parser = parse::name)]
    pub vms: Vec<String>,
    /// Add the VMs that have this tag; if repeated, those that have all of them
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag_filter)]
    pub tags: Vec<String>,
    #[command(flatten)]
    pub repo: RepoArg,
    /// Do not freeze the guests' file systems
    #[arg(long, conflicts_with = "require_freeze")]
    pub no_freeze: bool,
    /// Fail if a running guest cannot be frozen
    #[arg(long)]
    pub require_freeze: bool,
    /// Read all blocks and compare them by hash, instead of relying on changed-block tracking
    #[arg(long)]
    pub compare: bool,
    /// Limit writes to the repository, in bytes per second: 50M is 50 MiB/s [default: no limit]
    #[arg(long, value_name = "RATE", value_parser = parse::bytes_per_s)]
    pub bandwidth: Option<u64>,
}

#[derive(Args, Debug)]
pub struct BackupFilterArgs {
    /// Only the backups of this VM: its name or ID, or the last known name of a deleted VM
    #[arg(value_parser = parse::name)]
    pub vm: Option<String>,
    #[command(flatten)]
    pub source: BackupSourceArgs,
}

// Selects one backup. A doc comment here would become the help of the commands that include it.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("point").args(["latest", "at", "id"]).required(true))]
pub struct BackupChoiceArgs {
    /// The VM's name or ID, or the last known name of a deleted VM
    #[arg(value_parser = parse::name)]
    pub vm: String,
    /// Use the VM's newest backup
    #[arg(long)]
    pub latest: bool,
    /// Use its newest backup up to this time: '2026-03-01 14:30:05' (local time), 2026-03-01T13:30:05Z, 14:30
    /// (today) or '2h ago'. A day, minute or second counts up to its end
    #[arg(long, value_name = "TIME", value_parser = parse::instant_ms)]
    pub at: Option<u64>,
    /// Use the backup with this ID
    #[arg(long, value_name = "ID", value_parser = parse::backup_id)]
    pub id: Option<String>,
}

/// Restore a VM from a backup
///
/// The VM gets its old name and MAC addresses, and new managed disks. If the VM still exists, restore a copy with
/// --as, or stop it and give it the restored disks with --replace. To give them to another VM, use both options.
///
/// With --start, the restore is instant: the VM starts at once, and blocks that it needs are fetched first. From
/// then on the restore continues in the cluster, also after Ctrl-C, and --no-wait returns at that moment. Any other
/// restore is cancelled by Ctrl-C.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell backup restore web-1 --repo nas --latest --start\n  \
    bell backup restore db-1 --at '2026-03-01 14:30' --as db-1-old --no-nics\n  \
    bell backup restore db-1 --id 5f1c9a0e7b3d2c48 --replace")]
pub struct BackupRestoreArgs {
    #[command(flatten)]
    pub choice: BackupChoiceArgs,
    #[command(flatten)]
    pub repo: RepoArg,
    /// Restore it under this name, with new MAC addresses
    #[arg(long = "as", value_name = "NEW", value_parser = parse::name)]
    pub name: Option<String>,
    /// Start the VM at once, while its disks are still being restored
    #[arg(long)]
    pub start: bool,
    /// With --start: restore the disks completely before the VM starts
    #[arg(long, requires = "start")]
    pub copy_first: bool,
    /// Give the restored disks to the stopped VM, or to the one that --as names; its present disks are renamed and
    /// detached, not deleted
    #[arg(long)]
    pub replace: bool,
    /// The storage for its disks [default: the one that each was on, or else `default`]
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub storage: Option<String>,
    /// Leave out its NICs, so that a copy cannot disturb the original
    #[arg(long)]
    pub no_nics: bool,
}

/// Write a backup to this machine as raw disks and a specification
///
/// The directory gets a sparse file disk-SLOT.raw for each disk, the kernel and initrd if the VM has them, and
/// vm.json for `bell vm create --file`. The files appear only when all are complete, and nothing is overwritten.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell backup export web-1 --repo nas --latest --to web-1\n  \
    bell backup export web-1 --path /mnt/nas/backups --key-file backup.key --latest --to web-1")]
pub struct BackupExportArgs {
    #[command(flatten)]
    pub choice: BackupChoiceArgs,
    /// The directory to write to; it is created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    #[command(flatten)]
    pub source: BackupSourceArgs,
}

/// Serve the disks of a backup read-only over NBD, for other tools
///
/// Each disk is an export named disk-SLOT, on a Unix socket that only you can use. Only the blocks that a client
/// reads are fetched. The command runs until Ctrl-C.
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  bell backup serve web-1 --repo nas --latest --socket web-1.sock\n\n\
    Then, in another terminal, copy a directory out with libguestfs:\n  \
    guestfish --ro --format=raw -a \"nbd:///disk-0?socket=$PWD/web-1.sock\" -i copy-out /etc .\n\n\
    Or, as root, mount a partition (for XFS, write norecovery instead of noload):\n  \
    modprobe nbd\n  \
    qemu-nbd --read-only --format=raw --connect=/dev/nbd0 'nbd+unix:///disk-0?socket=web-1.sock'\n  \
    mount -o ro,noload /dev/nbd0p1 /mnt\n  \
    cp /mnt/etc/fstab .\n  \
    umount /mnt; qemu-nbd --disconnect /dev/nbd0"
)]
pub struct BackupServeArgs {
    #[command(flatten)]
    pub choice: BackupChoiceArgs,
    /// The Unix socket to create
    #[arg(long, value_name = "PATH")]
    pub socket: PathBuf,
    #[command(flatten)]
    pub source: BackupSourceArgs,
}

/// Delete the backups that a retention does not keep, and free unused space
///
/// The retention applies to each VM separately, and a backup stays if any --keep option keeps it. Hours, days, weeks
/// and months without a backup do not count. Without a --keep option, no backup is deleted.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    bell backup prune --repo nas --keep-daily 7 --keep-weekly 4 --dry-run\n  \
    bell backup prune web-1 --repo nas --keep-last 3")]
pub struct BackupPruneArgs {
    /// Only the backups of this VM: its name or ID, or the last known name of a deleted VM
    #[arg(value_parser = parse::name)]
    pub vm: Option<String>,
    #[command(flatten)]
    pub repo: RepoArg,
    #[command(flatten)]
    pub keep: RetentionArgs,
    /// The time zone in which days begin, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE", value_parser = parse::time_zone)]
    pub time_zone: Option<String>,
    /// Remove all pins of this other cluster, which is lost forever. If it still runs, its instant restores can
    /// lose their data
    #[arg(long, value_name = "CLUSTER_ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub release_pins_of: Option<String>,
    /// Only show what would be deleted
    #[arg(long)]
    pub dry_run: bool,
}
