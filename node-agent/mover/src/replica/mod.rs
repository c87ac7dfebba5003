//! The jobs on a replica. `bellwether_replica` does their work.

mod receive;

use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_job::Kind};
use bellwether_replica::{Error, Points};
use bellwether_volume::{Progress, VolumeError};
use tonic::Status;

use crate::failure::{Failure, Result, volume_status};
use crate::link::{Inputs, Link};

pub fn run(kind: &Kind, inputs: Inputs, link: &Link) -> Result<v1::BackupProgress> {
    let report = |Progress { bytes, total_bytes }: Progress| {
        link.meter.set(bytes, total_bytes);
        link.check().map_err(|_| VolumeError::Cancelled)
    };
    let mut notes = Vec::new();
    match kind {
        Kind::Receive(job) => receive::run(job, inputs, link)?,
        Kind::Points(job) => points(job, link)?,
        Kind::Promote(job) => {
            link.meter.begin("reverting the replica".into(), 0);
            let (point, is_in_doubt) = bellwether_replica::promote(job)?;
            if is_in_doubt {
                notes.push(
                    "something else has changed a disk of the replica; check its file systems"
                        .into(),
                );
            }
            link.send_frame(Frame::Restored(point))?;
        }
        Kind::Demote(job) => {
            link.meter.begin("making the disks a replica".into(), 0);
            let missing = bellwether_replica::demote(job, &report)?;
            notes.extend(
                missing
                    .iter()
                    .map(|path| format!("`{path}` is missing, and will be copied completely")),
            );
        }
        Kind::CopyPoint(job) => {
            link.meter.begin("copying the recovery point".into(), 0);
            link.send_frame(Frame::Restored(bellwether_replica::copy_point(job, &report)?))?;
        }
        Kind::RemoveReplica(job) => bellwether_replica::remove(job)?,
        _ => return Err(Status::internal("this is not a job on a replica").into()),
    }
    Ok(v1::BackupProgress { notes, ..<_>::default() })
}

fn points(job: &v1::PointsJob, link: &Link) -> Result<()> {
    let points = Points::read(job.replica.as_ref())?;
    match &job.choice {
        Some(choice) => link.send_frame(Frame::Restored(points.choose(choice)?)),
        None => points.list()?.into_iter().try_for_each(|it| link.send_frame(Frame::Listed(it))),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(match error {
            Error::Invalid(text) => Status::invalid_argument(text),
            Error::Refused(text) => Status::failed_precondition(text),
            Error::NotFound(text) => Status::not_found(text),
            Error::Damaged(_) => Status::data_loss(error.to_string()),
            Error::Volume(error) => volume_status(error),
        })
    }
}
