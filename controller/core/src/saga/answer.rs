//! Interprets an agent's error for the task that sent the command. This module does no I/O: the caller derives the
//! [`Kind`] from the status of the reply.

use crate::tasks::task::{Retry, StepEvent};

/// The meaning of an agent's error for the command that caused it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// The outcome is unknown: the command may have been executed, or may still be.
    Silent,
    /// The guest has not run under the command's epoch, and never will.
    NeverRan,
    /// The request itself is invalid, and would fail on any node.
    Unfit,
    /// This node refused the command or failed to execute it.
    Refused,
}

/// Why a command has no result that advances the task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The command was not executed.
    Refused { error: String, retry: Retry },
    /// The command may have been executed, and must be sent again.
    Unknown(String),
}

/// Interprets the error of a command that does not start a guest.
pub fn failure(kind: Kind, error: String) -> Failure {
    match kind {
        Kind::Silent => Failure::Unknown(error),
        Kind::Unfit => Failure::Refused { error, retry: Retry::Never },
        Kind::NeverRan | Kind::Refused => Failure::Refused { error, retry: Retry::OtherNode },
    }
}

/// Interprets the error of a command that starts the guest. Only [`Kind::NeverRan`] proves that the guest has not run.
pub fn uncertain(kind: Kind, error: String) -> Result<StepEvent, Failure> {
    match kind {
        Kind::NeverRan => Err(Failure::Refused { error, retry: Retry::OtherNode }),
        Kind::Silent => Err(failure(kind, error)),
        Kind::Unfit | Kind::Refused => Ok(StepEvent::TimedOut),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_reply_is_an_unknown_outcome() {
        assert_eq!(failure(Kind::Silent, "e".into()), Failure::Unknown("e".into()));
        assert_eq!(uncertain(Kind::Silent, "e".into()), Err(Failure::Unknown("e".into())));
    }

    #[test]
    fn only_a_never_ran_error_proves_that_the_guest_has_not_run() {
        assert!(matches!(uncertain(Kind::NeverRan, String::new()), Err(Failure::Refused { .. })));
        for kind in [Kind::Unfit, Kind::Refused] {
            assert_eq!(uncertain(kind, String::new()), Ok(StepEvent::TimedOut));
        }
    }
}
