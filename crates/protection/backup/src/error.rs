//! The error of all repository operations.

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A repository error. Its message names the operation, the subject and the remedy, and never contains a secret.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the storage has declined a request. That says nothing about the data.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, ErrorKind::Denied | ErrorKind::Invalid)
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn damaged(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Damaged, message)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// A bad argument, a location that holds something other than a repository, or a newer format.
    Invalid,
    /// The key does not open the repository.
    WrongKey,
    /// The repository's storage refuses the credentials, or its permissions forbid the access.
    Denied,
    /// No such repository, backup or file.
    NotFound,
    /// The repository's storage has no free space.
    Full,
    /// Stored data is missing or fails authentication.
    Damaged,
    /// The repository's storage is not mounted, does not answer, or keeps failing.
    Unreachable,
    /// Garbage collection has cancelled this stalled backup, or the host lacks threads or memory. A retry may succeed.
    Busy,
}
