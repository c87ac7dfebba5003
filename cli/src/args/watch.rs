//! `bell task …` and `bell event …`.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// List the running tasks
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
    /// Cancel a migration, save, checkpoint, copy or cluster task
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
