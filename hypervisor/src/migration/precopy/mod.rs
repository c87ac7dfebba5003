//! Pre-copy writes memory to the state file while the guest runs, so that the save has to write only the remaining
//! dirty memory (ADR 0012). In a migration over the network, a connection takes the place of the file. Below, *log* is
//! KVM's dirty page log.
//!
//! ```text
//!   driver                          the job's thread
//!   start ------------------------> log on, file, round 0, round 1, ...   -- progress --> watchers
//!                                       |  each waits for the destination    <-- acknowledged --
//!                                       |  converged, or asked to finish anyway
//!                                     ready: short rounds keep dirty memory small
//!   save: finish ------------------> stops after the current write
//!      <---- UnsealedPreCopy --------/
//!   abort or timeout: file removed, log off
//! ```
//!
//! | who | owns | on failure |
//! |---|---|---|
//! | the job's thread | file and log, until it hands them over | an error ends the job: file removed, log off |
//! | the driver | the job; then [`UnsealedPreCopy`] | the process ends; the file is unsealed |

mod job;
mod output;
mod progress;

pub use bellwether_converge::{
    Convergence, LastRounds, Limits, Round, RoundDecision, window_in_round_zero,
};
pub use job::{Job, JobError, Options, SpentResources, UnsealedPreCopy};
pub use output::Output;
pub use progress::{Phase, Progress, Watched};
