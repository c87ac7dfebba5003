//! `bell task …`, `bell incident …` and `bell event …`.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// List the running tasks, and how far each is
    #[command(after_help = "Example:\n  bell task list --all")]
    List {
        /// Include finished tasks
        #[arg(long)]
        all: bool,
    },
    /// Show a task's steps, its measurements (times in microseconds) and any error
    #[command(after_help = "Example:\n  bell task show 42")]
    Show {
        /// Task ID, as listed by `bell task list`
        id: u64,
    },
    /// Follow a task until it has ended, and print its result
    ///
    /// Use it after --detach or --no-wait, or when the command that began the task was cut off. It also prints the
    /// result of a task that has already ended. Ctrl-C and --timeout only stop waiting; `bell task cancel` cancels.
    ///
    /// The exit code is 1 if the task failed, was cancelled, or found damaged backups. The JSON has the keys `task`
    /// and `result`; the result is null if the task has none. Reading it needs the permission that began the task.
    #[command(
        after_help = "Examples:\n  bell task wait 42\n  bell task wait 42 --timeout 10m -o json"
    )]
    Wait {
        /// Task ID, as printed by --detach or listed by `bell task list`
        id: u64,
    },
    /// Cancel a migration, save, checkpoint, copy, backup or other task
    ///
    /// A migration or save can be cancelled while its memory is being copied, until the guest is about to be paused.
    /// The guest keeps running where it is. Checkpoints, disk moves and copies can be cancelled until they are almost
    /// complete, and their files are removed. If cancelling is not safe, the command says why and what to do instead.
    ///
    /// The command waits until the task has cleaned up, unless you give --no-wait.
    #[command(after_help = "Example:\n  bell task list\n  bell task cancel 42")]
    Cancel {
        /// Task ID, as listed by `bell task list`
        id: u64,
    },
}

#[derive(Subcommand, Debug)]
pub enum IncidentCommand {
    /// List the open incidents and the last 100 that have ended, the newest first
    #[command(after_help = "Example:\n  bell incident list")]
    List,
    /// Show an incident's timeline, and each VM's fence proof and downtime
    ///
    /// A downtime runs from the last contact with the host until the VM runs again, without the guest's boot.
    #[command(after_help = "Example:\n  bell incident show 3")]
    Show {
        /// Incident ID, as listed by `bell incident list`
        id: u64,
    },
}

#[derive(Subcommand, Debug)]
pub enum EventCommand {
    /// List the cluster's events, oldest first
    #[command(
        after_help = "Examples:\n  bell event list --follow\n  bell event list --after 120 -o json"
    )]
    List(EventList),
}

#[derive(Args, Debug)]
pub struct EventList {
    /// Keep running and print new events as they occur
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events with a sequence number greater than N
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub after: u64,
}
