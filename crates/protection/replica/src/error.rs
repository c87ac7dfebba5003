//! Why an operation on a replica failed.

use std::io::ErrorKind;
use std::path::PathBuf;

use bellwether_volume::VolumeError;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A job or a frame is invalid, regardless of the replica's state.
    #[error("{0}")]
    Invalid(String),
    /// The replica's state does not allow the request.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    NotFound(String),
    #[error(
        "`{}` is damaged; use another recovery point, or disable the replication and enable it again",
        .0.display()
    )]
    Damaged(PathBuf),
    #[error(transparent)]
    Volume(VolumeError),
}

impl Error {
    /// Whether the jailer has refused access to a file. Unlike a file system's refusal, that error has no error number.
    pub(crate) fn is_not_granted(&self) -> bool {
        matches!(self, Self::Volume(VolumeError::Io { source, .. })
            if source.kind() == ErrorKind::PermissionDenied && source.raw_os_error().is_none())
    }
}

impl From<VolumeError> for Error {
    fn from(error: VolumeError) -> Self {
        Self::Volume(match error {
            VolumeError::Io { source, mut path, .. }
                if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                path.pop();
                VolumeError::Full { storage: path, needed_bytes: None, free_bytes: None }
            }
            error => error,
        })
    }
}

pub fn invalid(problem: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("the replica refuses what the other site has sent: {problem}"))
}

/// A failpoint, at which a test can hold or kill the process, or fail the job.
pub fn pass(point: &str) -> Result<()> {
    bellwether_failpoint::hit_error(point).map_err(|injected| Error::Refused(injected.0))
}
