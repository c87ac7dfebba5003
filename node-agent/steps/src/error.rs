//! How a command fails, and what each error code means to the controller (`agent.proto`).

use bellwether_agent_core::{Outcome, Refusal, RefusalKind};

macro_rules! codes {
    ($($name:ident = $number:literal),* $(,)?) => {
        /// The error codes of gRPC.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Code { $($name = $number),* }

        impl Code {
            pub const fn from_number(number: i32) -> Self {
                match number { $($number => Self::$name,)* _ => Self::Unknown }
            }
        }
    };
}

codes! {
    Cancelled = 1, Unknown = 2, InvalidArgument = 3, DeadlineExceeded = 4, NotFound = 5, AlreadyExists = 6,
    PermissionDenied = 7, ResourceExhausted = 8, FailedPrecondition = 9, Aborted = 10, OutOfRange = 11,
    Unimplemented = 12, Internal = 13, Unavailable = 14, DataLoss = 15, Unauthenticated = 16,
}

/// An error reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    pub code: Code,
    pub message: String,
}

impl Status {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.kind() {
            RefusalKind::NeverRan => Code::Aborted,
            RefusalKind::Passing => Code::Unavailable,
            RefusalKind::Lasting => Code::FailedPrecondition,
        };
        Self::new(code, refusal.to_string())
    }
}

/// The error of a command that was admitted.
#[derive(Clone, Debug)]
pub struct Failure {
    pub status: Status,
    /// The command may have taken effect, or may still.
    pub unknown: bool,
}

impl Failure {
    /// A failure after which the command has had no effect.
    pub fn failed(code: Code, text: impl Into<String>) -> Self {
        Self { status: Status::new(code, text), unknown: false }
    }

    /// A failure after which the command may have taken effect.
    pub fn unknown(code: Code, text: impl Into<String>) -> Self {
        Self { status: Status::new(code, text), unknown: true }
    }

    pub fn internal(text: impl Into<String>) -> Self {
        Self::failed(Code::Internal, text)
    }

    /// A failure after which the command is known to have had no effect. The controller must not get a status code that
    /// means "outcome unknown" for it, or it would retry indefinitely.
    pub fn definite(status: Status) -> Self {
        match status.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                Self::internal(status.message)
            }
            code => Self::failed(code, status.message),
        }
    }

    pub fn outcome(&self) -> Outcome {
        if self.unknown { Outcome::Unknown } else { Outcome::Failed }
    }
}

/// Why a call to a VMM has no result.
#[derive(Debug)]
pub enum VmmError {
    /// The VMM refused the call, and changed nothing.
    Refused(Status),
    /// There is no connection, so nothing was sent.
    Unreachable(String),
    /// The connection broke during the call.
    Lost(String),
    /// The call timed out, or the agent stopped waiting for it because it was told to release the VM's epoch.
    NoAnswer(String),
}

impl VmmError {
    /// If a call that takes the locks was refused because the claim or a disk is locked, returns the description of the
    /// lock's holder.
    pub fn holder(&self) -> Option<&str> {
        match self {
            Self::Refused(Status { code: Code::FailedPrecondition | Code::Aborted, message }) => {
                Some(message)
            }
            _ => None,
        }
    }
}

impl From<VmmError> for Failure {
    fn from(error: VmmError) -> Self {
        match error {
            VmmError::Refused(status) => Self::definite(status),
            VmmError::Unreachable(text) => Self::failed(Code::Unavailable, text),
            VmmError::Lost(text) | VmmError::NoAnswer(text) => {
                Self::unknown(Code::DeadlineExceeded, format!("{text}; outcome unknown"))
            }
        }
    }
}
