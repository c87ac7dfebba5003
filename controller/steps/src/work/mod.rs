//! The commits that all long-running tasks share: the beginning, steps, cancellation, resumption and end (ADR 0055).
//!
//! | module | job |
//! |---|---|
//! | `run` | one task on one leader |
//! | `running` | the tasks of this leader, and the admission of new ones |
//! | `supervisor` | what an earlier leader or an interrupted request has left |

mod run;
mod running;
mod supervisor;

pub use bellwether_core::tasks::work::RESULT;
pub use run::{Run, StepError};
pub use running::{Begin, Reservation, Running};
pub use supervisor::{abandoned_volumes, interrupted, supervise};
