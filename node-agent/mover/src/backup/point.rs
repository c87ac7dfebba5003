//! Builds the request with which a backup takes a point of a running VM's disks, and plans what to read from that
//! point.

use std::path::Path;

use bellwether_proto::v1;
use bellwether_tracking::Bitmap;
use tonic::Status;

use super::file::{CHUNK, File, Survey, UnknownChanges, Upload};
use crate::failure::Result;

pub fn request(job: &v1::BackupJob, consumer: &str, disks: &[(u32, File)]) -> v1::CutPoint {
    let tokens = disks.iter().map(|(slot, file)| (*slot, file.previous.token.clone()));
    v1::CutPoint {
        consumer: consumer.into(),
        since: tokens.filter(|(_, token)| !token.is_empty()).collect(),
        everything: disks.iter().any(|(_, file)| file.distrust.is_some()),
        hold: !job.group.is_empty(),
        block_bytes: CHUNK as u32,
        scratch_directory: Path::new(&job.storage).join("state").display().to_string(),
        ..<_>::default()
    }
}

/// Matches the job's disks to the point's disks, and plans the upload of each.
pub fn plan(
    mut files: Vec<(u32, File)>,
    mut disks: Vec<v1::PointDisk>,
    everything: bool,
) -> Result<Vec<(u32, Upload)>> {
    files.sort_by_key(|(slot, _)| *slot);
    disks.sort_by_key(|disk| disk.slot);
    let expected = files.iter().map(|(slot, file)| (*slot, file.path.as_path()));
    if !expected.eq(disks.iter().map(|disk| (disk.slot, Path::new(&disk.path)))) {
        return Err(Status::aborted("the VM's disks were changed while its backup began").into());
    }
    let plan = |((slot, mut file), disk): ((u32, File), v1::PointDisk)| {
        // `everything` is set if any disk must be compared in full. The VMM then preserves all data of every disk until
        // that data has been read. Read every disk in full, so that the VMM can stop preserving it.
        if everything && file.distrust.is_none() {
            file.distrust = Some("another disk had to be compared");
        }
        let changed = Bitmap::from_bytes(CHUNK, &disk.changed);
        let survey = Survey {
            bytes: disk.bytes,
            changed: if disk.is_tracked {
                Ok(changed)
            } else {
                Err(UnknownChanges::InVmm(disk.doubt))
            },
            data: Bitmap::from_bytes(CHUNK, &disk.wanted),
            token: disk.token,
            version: String::new(),
        };
        (slot, file.plan(survey))
    };
    Ok(files.into_iter().zip(disks).map(plan).collect())
}
