//! The protocol between the lab and its agent in a host: one JSON message per line, over a serial port that network
//! faults do not affect.

use std::os::unix::process::ExitStatusExt;
use std::process::Output;

use serde::{Deserialize, Serialize};

/// The name of the serial port between the lab and its agent. Both ends use this name.
pub const PORT_NAME: &str = "lab.agent";

/// The size limit for a message.
pub const LINE_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToHost {
    /// Run a program, with this as its standard input, and answer with `Done`.
    Run { id: u64, argv: Vec<String>, input: String, limit_ms: u64 },
    /// The fence device's reply to the request with this number.
    Power { id: u64, code: i32, text: String },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromHost {
    /// The first message after the agent started.
    Hello {
        boot_id: String,
    },
    Done {
        id: u64,
        outcome: Outcome,
    },
    /// A fence agent's request to a host's fence device. The lab replies with `ToHost::Power`, unless the device does
    /// not answer.
    Power {
        id: u64,
        host: String,
        action: String,
    },
    /// A line that a guest printed on its serial port.
    Guest {
        vm_id: String,
        epoch: u64,
        line: String,
    },
}

/// The result of a program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The program's exit status, or 128 plus the number of the signal that killed it; 124 if it timed out.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Self {
        let status = output.status;
        Self {
            code: status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}
