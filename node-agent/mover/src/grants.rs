//! The grants of a jailed mover. They are derived from the job and the leader's later inputs, and never from a
//! repository, a replica's record, the other site or a VMM.

use std::path::{Path, PathBuf};

use bellwether_broker::{FileGrant, Grants, Reach};
use bellwether_claim::claim_path;
use bellwether_proto::v1::mover_job::Kind;
use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input};
use bellwether_tracking::restoring::{map_path, staged_path};
use bellwether_types::VmId;
use bellwether_types::encryption::{is_encrypted, key_path};
use bellwether_volume::marker::MARKER_FILE;

use crate::memory::{incoming_prefix, state_directory};

/// The file extensions of a VMM's NBD sockets, which are next to its API socket. There is one socket for each point
/// that the VMM can serve concurrently.
const NBD_EXTENSIONS: [&str; 4] = ["nbd", "nb1", "nb2", "nb3"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

use Access::{Read, Write};

/// Derives a job's initial grants. An invalid part of the job gets no grant; the mover itself reports the error later.
pub fn of_job(job: &v1::MoverJob) -> Grants {
    let mut grants = Grants::default();
    let mut to = Builder(&mut grants);
    let repository = job.location.as_ref().map_or("", |it| it.path.as_str());
    let Some(kind) = &job.kind else { return grants };
    match kind {
        Kind::Open(open) if open.probe => to.add(repository, Reach::Tree, Read),
        // A verification needs write access: it repairs the repository's config, and marks damaged packs.
        Kind::Open(_) | Kind::Verify(_) | Kind::Key(_) | Kind::Pin(_) => {
            to.add(repository, Reach::Tree, Write)
        }
        Kind::Copy(copy) => {
            let source = copy.source.as_ref().and_then(|it| it.location.as_ref());
            to.add(source.map_or("", |it| it.path.as_str()), Reach::Tree, Read);
            to.add(repository, Reach::Tree, Write);
        }
        Kind::List(_) | Kind::Read(_) | Kind::Browse(_) => to.add(repository, Reach::Tree, Read),
        Kind::Prune(prune) if prune.dry_run => to.add(repository, Reach::Tree, Read),
        Kind::Prune(_) => {
            to.add(repository, Reach::Tree, Write);
            to.add(bellwether_backup::host::PROCESSES, Reach::File, Read);
        }
        Kind::Backup(backup) => {
            to.add(repository, Reach::Tree, Write);
            to.backup(backup);
            to.vmm(&job.vmm_socket, &NBD_EXTENSIONS);
        }
        Kind::Restore(restore) => {
            to.add(repository, Reach::Tree, Read);
            for target in &restore.targets {
                let path = path_of(target.file.as_ref());
                if target.resumable { to.resumable_file(path) } else { to.file(path, Write) }
            }
        }
        Kind::Feed(feed) => {
            if job.location.is_none() {
                for path in feed.files.values() {
                    to.file(path, Read);
                }
            }
            to.add(repository, Reach::Tree, Read);
            to.vmm(&job.vmm_socket, &[]);
        }
        Kind::Mirror(mirror) => to.state_files(&mirror.storage, &mirror.vm_id, Read),
        Kind::Send(send) => {
            to.0.peer = send.direct.as_ref().and_then(|it| it.address.parse().ok());
            let replica = send.replica.clone().unwrap_or_default();
            // The sender needs write access, because it deletes the journal that is left from when this site held the
            // replica.
            to.directories(&replica, Write);
            to.tracking(storage_of(&replica), &send.vm_id, Read);
            to.vmm(&job.vmm_socket, &NBD_EXTENSIONS);
        }
        Kind::Fetch(fetch) => to.resumable_file(path_of(fetch.target.as_ref())),
        Kind::Import(import) => {
            let files = import.source.iter().chain(import.disks.values()).chain(&import.cd);
            files.for_each(|file| to.file(&file.path, Write));
        }
        Kind::SourceVm(job) => to.source_vm(job),
        Kind::Hash(hash) => to.file(path_of(hash.disk.as_ref()), Read),
        Kind::Apply(apply) => {
            to.file(path_of(apply.changes.as_ref()), Read);
            apply.disks.iter().for_each(|disk| to.file(&disk.path, Write));
        }
        Kind::Guest(guest) => to.guest(guest),
        Kind::Export(export) => {
            export.disks.iter().for_each(|disk| to.file(path_of(disk.file.as_ref()), Read));
            to.file(path_of(export.target.as_ref()), Write);
        }
        _ => to.replica_job(kind),
    }
    grants
}

/// Adds the grants that a message to a running data mover needs, and returns whether any were new. The paths in such a
/// message are trusted, because the leader sets them.
pub fn extend(grants: &mut Grants, job: &v1::MoverJob, input: &v1::MoverInput) -> bool {
    let Some(mover_input::Kind::Frame(frame)) = &input.kind else { return false };
    let count = |grants: &Grants| grants.files.len() + grants.keys_of.len();
    let (before, mut to) = (count(grants), Builder(grants));
    match (&job.kind, &frame.kind) {
        (Some(Kind::Send(_)), Some(Frame::Cut(cut))) => {
            cut.sources.iter().for_each(|it| to.file(path_of(it.file.as_ref()), Read));
        }
        (
            Some(Kind::Receive(v1::ReceiveJob { replica: Some(replica), .. })),
            Some(Frame::Begin(point)),
        ) => to.point(replica, point),
        _ => {}
    }
    count(grants) != before
}

struct Builder<'a>(&'a mut Grants);

impl Builder<'_> {
    fn backup(&mut self, job: &v1::BackupJob) {
        for source in &job.sources {
            let path = path_of(source.file.as_ref());
            if job.runner.is_some() && source.slot.is_some() {
                // The mover gets the disk's data from the VMM, so it needs no access to the disk file. It only reads
                // the map that shows which blocks an instant restore has filled.
                self.add(map_path(Path::new(path)), Reach::File, Read)
            } else {
                self.file(path, Read)
            }
        }
        if job.runner.is_none() {
            self.tracking(&job.storage, &job.vm_id, Read);
        }
    }

    fn source_vm(&mut self, job: &v1::SourceVmJob) {
        for directory in job.source.iter().flat_map(|it| &it.directories) {
            self.add(directory, Reach::Tree, Read);
        }
        for file in job.targets.values().chain(&job.upload) {
            self.file(&file.path, Write);
        }
    }

    fn guest(&mut self, job: &v1::GuestJob) {
        let access = if job.changes.is_some() { Read } else { Write };
        for disk in &job.disks {
            self.file(path_of(disk.file.as_ref()), access);
        }
        if let Some(changes) = &job.changes {
            self.file(&changes.path, Write);
        }
    }

    fn replica_job(&mut self, kind: &Kind) {
        match kind {
            Kind::Points(v1::PointsJob { replica: Some(replica), .. }) => {
                self.replica(replica, Read);
            }
            Kind::Receive(v1::ReceiveJob { replica: Some(replica), listen, .. }) => {
                self.0.listen = listen.as_ref().and_then(crate::direct::ports);
                self.replica(replica, Write);
                let state = state_directory(Path::new(storage_of(replica)));
                self.add(state.join(incoming_prefix(&replica.id)), Reach::Prefix, Write);
            }
            Kind::CopyPoint(v1::CopyPointJob { replica: Some(replica), targets, .. }) => {
                self.replica(replica, Read);
                if let Some(directory) = directory(storage_of(replica), replica) {
                    self.add(directory.join(bellwether_replica::READERS), Reach::File, Write);
                }
                targets.values().for_each(|target| self.file(&target.path, Write));
            }
            Kind::Promote(v1::PromoteJob { replica: Some(replica), .. }) => self.handover(replica),
            Kind::Demote(v1::DemoteJob { replica: Some(replica), point, .. }) => {
                self.handover(replica);
                for file in point.iter().flat_map(|it| &it.vms).flat_map(|vm| &vm.files) {
                    let access = if file.slot.is_some() { Write } else { Read };
                    self.file(path_of(file.file.as_ref()), access);
                    self.file(&file.original, Read);
                }
            }
            Kind::RemoveReplica(v1::RemoveReplicaJob { replica: Some(replica), files, .. }) => {
                self.directories(replica, Write);
                files.iter().for_each(|file| self.file(&file.path, Write));
            }
            _ => {}
        }
    }

    fn point(&mut self, replica: &v1::ReplicaRef, point: &v1::ReplicaPoint) {
        for vm in &point.vms {
            for file in &vm.files {
                // Grant the replica's directory on the file's storage too, because that storage may have been added
                // after the job began.
                if let Some(storage) = file.file.as_ref().and_then(|it| it.storage.as_ref()) {
                    self.directory(&storage.path, replica, Write);
                }
                self.file(path_of(file.file.as_ref()), Write);
                self.file(&file.original, Read);
            }
            // Only the last recovery point of a switchover has an attempt number. After receiving it, the mover
            // prepares the VMs to run at this site, which needs these additional files.
            if point.attempt != 0 {
                self.tracking(storage_of(replica), &vm.vm_id, Write);
                self.state_files(storage_of(replica), &vm.vm_id, Write);
            }
        }
    }

    /// Adds the grants for a job that turns a replica into disks, or disks into a replica.
    fn handover(&mut self, replica: &v1::ReplicaRef) {
        self.replica(replica, Write);
        replica.vm_ids.iter().for_each(|vm| self.tracking(storage_of(replica), vm, Write));
    }

    fn replica(&mut self, replica: &v1::ReplicaRef, access: Access) {
        self.directories(replica, access);
        replica.file_paths.iter().for_each(|path| self.file(path, access));
        replica.original_paths.iter().for_each(|path| self.file(path, Read));
    }

    fn directories(&mut self, replica: &v1::ReplicaRef, access: Access) {
        self.directory(storage_of(replica), replica, access);
        replica.storage_paths.iter().for_each(|storage| self.directory(storage, replica, access));
    }

    fn directory(&mut self, storage: &str, replica: &v1::ReplicaRef, access: Access) {
        if let Some(directory) = directory(storage, replica) {
            self.add(directory, Reach::Tree, access);
            self.add(Path::new(storage).join(MARKER_FILE), Reach::File, Read);
        }
    }

    /// Grants access to a disk, kernel or initrd, and also to the file's temporary name, key file and restore map.
    fn file(&mut self, path: &str, access: Access) {
        let path = Path::new(path);
        self.add(path, Reach::File, access);
        self.add(map_path(path), Reach::File, access);
        if is_encrypted(path) {
            self.add(key_path(path), Reach::Prefix, access);
        }
        if access == Write {
            self.add(bellwether_volume::part_path(path), Reach::File, Write);
            self.add(staged_path(path), Reach::File, Write);
        }
    }

    /// Grants write access to a new file, and to the record of how much of it is stored.
    fn resumable_file(&mut self, path: &str) {
        self.file(path, Write);
        self.add(bellwether_volume::sidecar_path(Path::new(path)), Reach::File, Write);
    }

    /// Grants access to a VM's changed-block tracking files, and read-only access to its claim. Tracking files are
    /// valid only for the epoch in the claim, and no mover can change that epoch.
    fn tracking(&mut self, storage: &str, vm: &str, access: Access) {
        let Ok(vm) = vm.parse::<VmId>() else { return };
        let claim = claim_path(Path::new(storage), vm);
        self.add(claim.with_extension("disk-"), Reach::Prefix, access);
        self.add(claim, Reach::File, Read);
    }

    fn state_files(&mut self, storage: &str, vm: &str, access: Access) {
        let Ok(vm) = vm.parse::<VmId>() else { return };
        self.add(state_directory(Path::new(storage)).join(format!("{vm}.")), Reach::Prefix, access);
        if !self.0.keys_of.contains(&vm) {
            self.0.keys_of.push(vm);
        }
    }

    fn vmm(&mut self, socket: &str, extensions: &[&str]) {
        if !socket.is_empty() {
            let others = extensions.iter().map(|it| Path::new(socket).with_extension(it));
            self.0.sockets = std::iter::once(PathBuf::from(socket)).chain(others).collect();
        }
    }

    /// Adds a grant unless it is already covered, so that the jailer has less to read for each request.
    fn add(&mut self, path: impl Into<PathBuf>, reach: Reach, access: Access) {
        let new = FileGrant { path: path.into(), reach, writable: access == Write };
        let covers = |old: &FileGrant| {
            let is_below = old.reach == Reach::Tree && new.path.starts_with(&old.path);
            (is_below || (old.reach == reach && old.path == new.path))
                && (old.writable || !new.writable)
        };
        if new.path.is_absolute() && !self.0.files.iter().any(covers) {
            self.0.files.push(new);
        }
    }
}

fn directory(storage: &str, replica: &v1::ReplicaRef) -> Option<PathBuf> {
    bellwether_replica::directory(Path::new(storage), &replica.id).ok()
}

fn storage_of(replica: &v1::ReplicaRef) -> &str {
    replica.storage.as_ref().map_or("", |it| it.path.as_str())
}

fn path_of(file: Option<&v1::FileRef>) -> &str {
    file.map_or("", |it| it.path.as_str())
}
