//! Which disk keys a mover needs. Like its grants, they follow only from what the leader sends.

use std::path::PathBuf;

use bellwether_proto::v1::mover_job::Kind;
use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input::Kind as Input};
use bellwether_types::encryption::is_encrypted;

/// An encrypted file whose content a mover reads or writes.
#[derive(Clone, PartialEq, Debug)]
pub enum Need {
    Read(PathBuf),
    /// The job can do without this file.
    Optional(PathBuf),
    /// The file may not exist yet.
    Write(v1::FileRef),
}

pub fn needs(input: &v1::MoverInput) -> Vec<Need> {
    let read = |file: &Option<v1::FileRef>| Some(Need::Read(file.as_ref()?.path.as_str().into()));
    let write = |file: &Option<v1::FileRef>| file.clone().map(Need::Write);
    let mut needs: Vec<Need> = match &input.kind {
        Some(Input::Job(v1::MoverJob { kind: Some(job), .. })) => match job {
            Kind::Backup(job) => {
                let at_rest =
                    job.sources.iter().filter(|it| job.runner.is_none() || it.slot.is_none());
                at_rest.filter_map(|it| read(&it.file)).collect()
            }
            Kind::Restore(job) => job.targets.iter().filter_map(|it| write(&it.file)).collect(),
            Kind::Import(job) => job.disks.values().cloned().map(Need::Write).collect(),
            Kind::CopyPoint(v1::CopyPointJob { replica: Some(replica), .. }) => {
                replica.original_paths.iter().map(|it| Need::Optional(it.into())).collect()
            }
            _ => Vec::new(),
        },
        Some(Input::Frame(v1::ReplicaFrame { kind: Some(Frame::Cut(cut)) })) => {
            cut.sources.iter().filter_map(|it| read(&it.file)).collect()
        }
        Some(Input::Frame(v1::ReplicaFrame { kind: Some(Frame::Begin(point)) })) => {
            let files = point.vms.iter().flat_map(|vm| &vm.files);
            let originals = files.clone().map(|it| Need::Optional(it.original.as_str().into()));
            files.filter_map(|it| write(&it.file)).chain(originals).collect()
        }
        _ => Vec::new(),
    };
    needs.retain(|need| match need {
        Need::Read(path) | Need::Optional(path) => is_encrypted(path),
        Need::Write(file) => is_encrypted(&file.path),
    });
    needs
}
