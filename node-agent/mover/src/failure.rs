//! Why a job failed, as the status of its call.

use bellwether_backup::ErrorKind;
use bellwether_types::VmId;
use bellwether_volume::VolumeError;
use tonic::{Code, Status};

pub type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug)]
pub struct Failure(pub Status);

pub fn cancelled() -> Failure {
    Failure(Status::cancelled("the job was cancelled"))
}

pub fn parse_vm(id: &str) -> Result<VmId> {
    Ok(id.parse().map_err(|_| Status::invalid_argument("a VM ID is a UUID"))?)
}

pub fn no_thread(error: std::io::Error) -> Failure {
    Failure(Status::resource_exhausted(format!("start a thread: {error}")))
}

/// A failpoint, at which a test can pause or kill the mover, or make its job fail.
pub fn pass(point: &str) -> Result<()> {
    Ok(bellwether_failpoint::hit_error(point).map_err(|injected| Status::internal(injected.0))?)
}

/// The status for an error of a file on a storage.
pub fn volume_status(error: VolumeError) -> Status {
    let message = error.to_string();
    match error {
        _ if error.is_not_found() => Status::not_found(message),
        VolumeError::Invalid(_) => Status::invalid_argument(message),
        VolumeError::Full { .. } => Status::resource_exhausted(message),
        VolumeError::Cancelled => Status::cancelled(message),
        VolumeError::Refused(_)
        | VolumeError::InUse { .. }
        | VolumeError::Lock(_)
        | VolumeError::Io { .. } => Status::failed_precondition(message),
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        failure.0
    }
}

impl From<VolumeError> for Failure {
    fn from(error: VolumeError) -> Self {
        Self(volume_status(error))
    }
}

impl From<bellwether_backup::Error> for Failure {
    fn from(error: bellwether_backup::Error) -> Self {
        let code = match error.kind() {
            ErrorKind::Invalid => Code::InvalidArgument,
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Full => Code::ResourceExhausted,
            ErrorKind::Damaged => Code::DataLoss,
            ErrorKind::Busy => Code::Aborted,
            // Avoid PERMISSION_DENIED and UNAVAILABLE: callers would blame the cluster for them, not the repository.
            ErrorKind::WrongKey | ErrorKind::Denied | ErrorKind::Unreachable => {
                Code::FailedPrecondition
            }
        };
        Self(Status::new(code, error.to_string()))
    }
}
