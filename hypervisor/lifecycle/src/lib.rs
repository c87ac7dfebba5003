//! The states of a VMM, and the requests that each state allows. Pure: no I/O and no clock.
//!
//! ```text
//! empty --create--> created --start-------------------------> running
//!                      |  \--load--> loaded --start-------->    |  ^
//!                      |                                        |  | start (higher epoch)
//!                      |                            save        v  |
//!                      |                           (running) > sealed
//!                      v
//!               (stop from any state, or the guest ends) -> exited; the process ends
//! ```
//!
//! `paused` is not a separate state: it is `running` with the vCPU gate closed. An operator, the lease and a failed
//! load can each pause the guest independently. In `created` and `loaded`, a `lock` request may come before `start`.
//! The VMM's driver thread owns the state. A crash leaves nothing to recover, because the locks end with the process
//! and an unsealed state file is ignored.
#![forbid(unsafe_code)]

use std::fmt;

/// The lifecycle state of a VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Empty,
    Created,
    Loaded,
    /// The guest has been started. It may be paused, for example by an operator or an expired lease.
    Running,
    Sealed,
    Exited,
}

/// A request to a VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    Lock,
    LoadAhead,
    Load,
    Start,
    Pause,
    Resume,
    Save,
    HandOver,
    PreCopy,
    Shutdown,
    Plug,
    Resize,
    Checkpoint,
    Revert,
    Protect,
    Stop,
}

/// The error for a request that the current phase does not allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{verb} is not possible while the VMM is {phase}; {}", hint(*verb))]
pub struct Refused {
    pub verb: Verb,
    pub phase: Phase,
}

/// The phase after `verb` has succeeded in `phase`.
pub fn next(phase: Phase, verb: Verb) -> Result<Phase, Refused> {
    use {Phase::*, Verb as V};
    Ok(match (phase, verb) {
        (Empty, V::Create) => Created,
        (Created | Loaded, V::Lock) => phase,
        (Created, V::LoadAhead | V::Revert) => Created,
        (Created, V::Load) => Loaded,
        (Created | Loaded | Sealed, V::Start) => Running,
        (Running, V::Pause | V::Resume | V::PreCopy | V::Checkpoint) => Running,
        (Running, V::Shutdown | V::Plug | V::Resize | V::Protect) => Running,
        (Running, V::Save) => Sealed,
        // Both requests are idempotent.
        (Sealed, V::Save | V::HandOver) => Sealed,
        (_, V::Stop) => Exited,
        _ => return Err(Refused { verb, phase }),
    })
}

fn hint(verb: Verb) -> &'static str {
    match verb {
        Verb::Create => "one process runs one VM: start another VMM",
        Verb::Lock => "lock after create and before start",
        Verb::LoadAhead => "prefetch right after create",
        Verb::Load => "load right after create, into a machine that has not run",
        Verb::Start => "start after create or load, or to claim a sealed VM back",
        Verb::Revert => "revert disks after lock and before load",
        Verb::Pause
        | Verb::Resume
        | Verb::Save
        | Verb::PreCopy
        | Verb::Shutdown
        | Verb::Plug
        | Verb::Resize
        | Verb::Protect
        | Verb::Checkpoint => "start the VM first",
        Verb::HandOver => "save the VM first",
        Verb::Stop => "",
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Empty => "empty",
            Self::Created => "created",
            Self::Loaded => "loaded",
            Self::Running => "running",
            Self::Sealed => "sealed",
            Self::Exited => "exited",
        })
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LoadAhead => f.write_str("prefetch"),
            Self::PreCopy => f.write_str("pre-copy"),
            Self::HandOver => f.write_str("hand over"),
            Self::Revert => f.write_str("revert"),
            other => f.write_str(&format!("{other:?}").to_lowercase()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Phase::*;

    const VERBS: [Verb; 17] = [
        Verb::Create,
        Verb::Lock,
        Verb::LoadAhead,
        Verb::Load,
        Verb::Start,
        Verb::Pause,
        Verb::Resume,
        Verb::Save,
        Verb::HandOver,
        Verb::PreCopy,
        Verb::Shutdown,
        Verb::Plug,
        Verb::Resize,
        Verb::Checkpoint,
        Verb::Revert,
        Verb::Protect,
        Verb::Stop,
    ];

    /// Lists every allowed pair of phase and request, so that the rules cannot change by accident.
    #[test]
    fn each_phase_allows_exactly_the_documented_verbs() {
        let allowed = |phase| -> Vec<Verb> {
            VERBS.into_iter().filter(|&verb| next(phase, verb).is_ok()).collect()
        };
        assert_eq!(allowed(Empty), [Verb::Create, Verb::Stop]);
        assert_eq!(
            allowed(Created),
            [Verb::Lock, Verb::LoadAhead, Verb::Load, Verb::Start, Verb::Revert, Verb::Stop]
        );
        assert_eq!(allowed(Loaded), [Verb::Lock, Verb::Start, Verb::Stop]);
        assert_eq!(
            allowed(Running),
            [
                Verb::Pause,
                Verb::Resume,
                Verb::Save,
                Verb::PreCopy,
                Verb::Shutdown,
                Verb::Plug,
                Verb::Resize,
                Verb::Checkpoint,
                Verb::Protect,
                Verb::Stop
            ]
        );
        assert_eq!(allowed(Sealed), [Verb::Start, Verb::Save, Verb::HandOver, Verb::Stop]);
        assert_eq!(allowed(Exited), [Verb::Stop]);
    }

    #[test]
    fn a_refused_verb_reports_the_phase_and_a_remedy() {
        let refused = next(Running, Verb::Load).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "load is not possible while the VMM is running; load right after create, into a machine that has not run"
        );
    }
}
