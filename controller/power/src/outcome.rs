//! Interprets a fence agent's exit code.
//!
//! | exit code | meaning for the action `status` | meaning for other actions |
//! |---|---|---|
//! | 0 | on | done |
//! | 1 | failed | failed |
//! | 2 | off | wrong arguments |
//! | 3 to 12 | failed, for the reason in the table of fence-agents | the same |
//! | none | killed, or timed out | the same |
//!
//! Exit code 2 is ambiguous: a fence agent with invalid arguments may return it for `status`. It therefore counts as
//! *off* only after a successful `off` with the same settings, and never if it contradicts the fence agent's output.
//! The programs in the fence-agents package print `Status: OFF` or `Status: ON`.

/// Whether a host has power.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PowerState {
    On,
    Off,
}

/// Why an action did not succeed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    #[error("exit status {code}: {meaning}")]
    Code { code: i32, meaning: &'static str },
    #[error("it was killed by signal {0}")]
    Signal(i32),
    #[error("it timed out and was killed; the outcome is unknown")]
    Timeout,
    #[error(
        "its exit status means {code}, but it printed `Status: {printed}`, so it cannot be trusted"
    )]
    Contradiction { code: &'static str, printed: String },
}

/// How a program ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    Code(i32),
    Signal(i32),
    Timeout,
}

/// Describes an exit status, as defined in `fencing.py` of the fence-agents package.
fn meaning(code: i32) -> &'static str {
    match code {
        1 => "the agent failed",
        2 => "wrong arguments",
        3 => "the login was denied",
        4 => "the connection was lost",
        5 => "the fence device timed out",
        6 => "timed out waiting for the host to power on",
        7 => "timed out waiting for the host to power off",
        8 | 9 => "the state of the plug cannot be read, or there is no such plug",
        10 => "a password is missing",
        11 => "the user lacks the required privileges",
        12 => "there is no such VM",
        126 | 127 => "it cannot be executed",
        _ => "not a standard fence agent status",
    }
}

/// The outcome of any action but `status`.
pub fn done(ended: Ended) -> Result<(), Failure> {
    match ended {
        Ended::Code(0) => Ok(()),
        other => Err(failure(other)),
    }
}

/// Derives the power state from the exit code and the output of a fence agent's `status` action.
pub fn state(ended: Ended, output: &str) -> Result<PowerState, Failure> {
    let (state, code) = match ended {
        Ended::Code(0) => (PowerState::On, "on"),
        Ended::Code(2) => (PowerState::Off, "off"),
        other => return Err(failure(other)),
    };
    match printed(output).filter(|printed| !printed.eq_ignore_ascii_case(code)) {
        Some(printed) => Err(Failure::Contradiction { code, printed: printed.to_owned() }),
        None => Ok(state),
    }
}

fn failure(ended: Ended) -> Failure {
    match ended {
        Ended::Code(code) => Failure::Code { code, meaning: meaning(code) },
        Ended::Signal(signal) => Failure::Signal(signal),
        Ended::Timeout => Failure::Timeout,
    }
}

/// The text after `Status:` in the last line that begins with it.
fn printed(output: &str) -> Option<&str> {
    let line = output.lines().rev().find_map(|line| line.trim().strip_prefix("Status:"));
    line.map(str::trim).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_2_means_off_for_status_and_an_error_otherwise() {
        assert_eq!(state(Ended::Code(2), "Status: OFF\n"), Ok(PowerState::Off));
        assert_eq!(state(Ended::Code(2), ""), Ok(PowerState::Off));
        assert_eq!(state(Ended::Code(0), "Status: ON"), Ok(PowerState::On));
        assert_eq!(
            done(Ended::Code(2)),
            Err(Failure::Code { code: 2, meaning: "wrong arguments" })
        );
        assert_eq!(done(Ended::Code(0)), Ok(()));
    }

    #[test]
    fn an_agent_that_contradicts_itself_is_not_believed() {
        let off = state(Ended::Code(2), "Status: ON\n").unwrap_err();
        assert!(matches!(off, Failure::Contradiction { code: "off", .. }), "{off}");
        let on = state(Ended::Code(0), "Status: OFF\n").unwrap_err();
        assert!(on.to_string().contains("cannot be trusted"), "{on}");
    }

    #[test]
    fn only_exit_status_2_means_off() {
        let endings = (-1..=255).filter(|code| *code != 2).map(Ended::Code);
        for ended in endings.chain([Ended::Timeout, Ended::Signal(9)]) {
            assert_ne!(state(ended, ""), Ok(PowerState::Off), "{ended:?}");
            assert_ne!(state(ended, "Status: OFF"), Ok(PowerState::Off), "{ended:?}");
        }
    }
}
