//! `bell vm checkpoint …`.

use clap::{Args, Subcommand};

use super::{ConfirmArgs, VmName};

#[derive(Subcommand, Debug)]
pub enum CheckpointCommand {
    /// Take a checkpoint of a running or stopped VM
    ///
    /// A running guest is paused for no longer than in a live migration, and its memory is part of the checkpoint. That
    /// of a stopped VM has only its writable disks. If the operation fails, the VM keeps running.
    ///
    /// A full checkpoint copies the used part of each disk. A thin one copies no disk at first, and grows as the guest
    /// overwrites blocks. It becomes invalid if the default storage fills up or another program writes a disk.
    /// `bell cluster set --thin-checkpoints` chooses the default.
    #[command(after_help = "Example:\n  bell vm checkpoint create web-1 --name before-upgrade")]
    Create {
        /// VM name or ID
        vm: String,
        /// Checkpoint name: letters, digits, hyphens, underscores and dots [default: checkpoint-N]
        #[arg(long)]
        name: Option<String>,
        /// Keep only the blocks that are overwritten later
        #[arg(long, conflicts_with = "full")]
        thin: bool,
        /// Make independent copies of the disks
        #[arg(long)]
        full: bool,
    },
    /// List the checkpoints of a VM
    #[command(after_help = "Example:\n  bell vm checkpoint list web-1")]
    List(VmName),
    /// Revert a VM to a checkpoint, and resume it if the checkpoint has memory
    ///
    /// Everything written since the checkpoint is lost, on all disks that the VM had at the time. The memory size,
    /// CPUs, disks and NICs are reverted too. The command lists these changes and asks for confirmation. It refuses
    /// to revert a running VM unless you give --stop. The checkpoint is kept and can be restored again.
    ///
    /// If the checkpoint was taken while the VM was stopped, only the disks are reverted, and the VM stays stopped.
    #[command(after_help = "Examples:\n  bell vm checkpoint restore web-1 before-upgrade\n  \
        bell vm checkpoint restore web-1 before-upgrade --stop --yes")]
    #[command(alias = "revert")]
    Restore(RestoreCheckpoint),
    /// Delete a checkpoint; the VM is not affected
    #[command(after_help = "Example:\n  bell vm checkpoint delete web-1 before-upgrade --yes")]
    Delete {
        #[command(flatten)]
        vm: ConfirmArgs,
        /// Checkpoint name
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct RestoreCheckpoint {
    #[command(flatten)]
    pub vm: ConfirmArgs,
    /// Checkpoint name
    pub name: String,
    /// If the VM is running, power it off first, without shutting the guest down
    #[arg(long)]
    pub stop: bool,
    /// Destination node, by name or ID [default: chosen by the cluster]
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
}
