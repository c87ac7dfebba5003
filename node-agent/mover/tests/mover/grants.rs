//! Checks the grants of each kind of job in the jail.

use bellwether_broker::{Grants, Reach};
use bellwether_mover::Settings;
use bellwether_mover::grants::{extend, of_job};
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input};

const VM: &str = "01900000-0000-7000-8000-000000000001";
const DIRECTORIES: &str =
    "w /s/replicas/r1/**, r /s/.bellwether-storage, w /t/replicas/r1/**, r /t/.bellwether-storage";
const OWN_DISK: &str = "w /own, w /own.restoring, w /own.part, w /own.new-map";
const ORIGINAL: &str = "r /kernel, r /kernel.restoring";
const TRACKING: &str = "w /s/claims/VM.disk-*, r /s/claims/VM.claim";

/// Formats the grants as text: first the files, then the sockets, then the keys.
fn describe(grants: &Grants) -> String {
    assert!(grants.runner.is_none() && grants.disks.is_empty() && grants.nics.is_empty());
    let files = grants.files.iter().map(|it| {
        let reach = match it.reach {
            Reach::File => "",
            Reach::Prefix => "*",
            Reach::Tree => "/**",
        };
        format!("{} {}{reach}", if it.writable { "w" } else { "r" }, it.path.display())
    });
    let sockets = grants.sockets.iter().map(|it| format!("socket {}", it.display()));
    let keys = grants.keys_of.iter().map(|vm| format!("key {vm}"));
    files.chain(sockets).chain(keys).collect::<Vec<_>>().join(", ").replace(VM, "VM")
}

fn job(kind: Job) -> v1::MoverJob {
    v1::MoverJob { kind: Some(kind), ..<_>::default() }
}

fn on_repository(kind: Job) -> v1::MoverJob {
    let location = v1::RepositoryLocation { path: "/repo".into(), ..<_>::default() };
    v1::MoverJob { location: Some(location), ..job(kind) }
}

fn with_vmm(job: v1::MoverJob) -> v1::MoverJob {
    v1::MoverJob { vmm_socket: "/run/api.sock".into(), ..job }
}

fn file(path: &str) -> v1::FileRef {
    v1::FileRef { storage: None, path: path.into() }
}

fn replica() -> v1::ReplicaRef {
    v1::ReplicaRef {
        id: "r1".into(),
        storage: Some(v1::StorageRef { path: "/s".into(), marker: String::new() }),
        generation: 1,
        vm_ids: vec![VM.into()],
        storage_paths: vec!["/s".into(), "/t".into()],
        file_paths: vec!["/t/replicas/r1/disk".into(), "/own".into()],
        original_paths: vec!["/kernel".into()],
    }
}

fn point(attempt: u64) -> v1::ReplicaPoint {
    let disk = v1::ReplicaFile { file: Some(file("/new")), slot: Some(0), ..<_>::default() };
    let vm = v1::ReplicaVm { vm_id: VM.into(), files: vec![disk], ..<_>::default() };
    v1::ReplicaPoint { vms: vec![vm], attempt, ..<_>::default() }
}

#[track_caller]
fn assert_grants(job: &v1::MoverJob, expected: &[&str]) {
    assert_eq!(describe(&of_job(job)), expected.join(", "));
}

/// Describes the grants that a frame adds to the job's initial ones.
fn added_by(job: &v1::MoverJob, frame: Frame) -> String {
    let frame = v1::ReplicaFrame { kind: Some(frame) };
    let input = v1::MoverInput { kind: Some(mover_input::Kind::Frame(frame)) };
    let (before, mut grants) = (of_job(job), of_job(job));
    assert_eq!(extend(&mut grants, job, &input), grants != before);
    assert!(!extend(&mut grants, job, &input), "the same input needs nothing more");
    grants.files.drain(..before.files.len());
    grants.keys_of.drain(..before.keys_of.len());
    describe(&grants)
}

#[test]
fn a_repository_is_writable_only_for_jobs_that_change_it() {
    let dry_run = v1::PruneJob { dry_run: true, ..<_>::default() };
    let originals = v1::ReadJob { choice: None, check_originals: true };
    for (kind, expected) in [
        (Job::Open(<_>::default()), "w /repo/**"),
        (Job::Verify(<_>::default()), "w /repo/**"),
        (Job::Prune(<_>::default()), "w /repo/**, r /proc"),
        (Job::Prune(dry_run), "r /repo/**"),
        (Job::List(<_>::default()), "r /repo/**"),
        (Job::Read(originals), "r /repo/**"),
    ] {
        assert_grants(&on_repository(kind), &[expected]);
    }
}

#[test]
fn a_backup_reads_a_disk_only_while_no_vmm_runs_it() {
    let source = |path, slot| v1::BackupSource { name: "any".into(), file: Some(file(path)), slot };
    let (vm_id, sources) = (VM.into(), vec![source("/disk", Some(0)), source("/kernel", None)]);
    let stopped = v1::BackupJob { vm_id, sources, storage: "/s".into(), ..<_>::default() };
    let running = v1::BackupJob { runner: Some(<_>::default()), ..stopped.clone() };
    let tracking = TRACKING.replace("w ", "r ");
    let expected = ["w /repo/**, r /disk, r /disk.restoring", ORIGINAL, &tracking];
    assert_grants(&on_repository(Job::Backup(stopped)), &expected);
    let sockets = ["sock", "nbd", "nb1", "nb2", "nb3"].map(|it| format!("socket /run/api.{it}"));
    let expected = ["w /repo/**, r /disk.restoring", ORIGINAL, &sockets.join(", ")];
    assert_grants(&with_vmm(on_repository(Job::Backup(running))), &expected);
}

#[test]
fn a_restore_writes_only_its_targets() {
    let target = v1::RestoreTarget { file: Some(file("/own")), ..<_>::default() };
    let restore = |target| {
        on_repository(Job::Restore(v1::RestoreJob { targets: vec![target], ..<_>::default() }))
    };
    assert_grants(&restore(target.clone()), &["r /repo/**", OWN_DISK]);
    let resumable = v1::RestoreTarget { resumable: true, ..target };
    assert_grants(&restore(resumable), &["r /repo/**", OWN_DISK, "w /own.part.pos"]);
    let feed = v1::FeedJob { files: [("/own".into(), "disk-0".into())].into(), ..<_>::default() };
    assert_grants(&with_vmm(on_repository(Job::Feed(feed))), &["r /repo/**, socket /run/api.sock"]);
}

#[test]
fn a_download_may_record_its_offset() {
    let fetch = v1::FetchJob { target: Some(file("/own")), ..<_>::default() };
    assert_grants(&job(Job::Fetch(fetch)), &[OWN_DISK, "w /own.part.pos"]);
}

#[test]
fn a_warm_copy_is_writable_only_for_jobs_that_change_it() {
    let (own, other) = (Some(file("/own")), Some(file("/kernel")));
    assert_grants(&job(Job::Hash(v1::HashJob { disk: other.clone() })), &[ORIGINAL]);
    let apply = v1::ApplyJob { changes: other.clone(), disks: vec![file("/own")] };
    assert_grants(&job(Job::Apply(apply)), &[ORIGINAL, OWN_DISK]);
    let guest = |file, changes| {
        let disks = vec![v1::GuestDisk { file, sector_bytes: 0 }];
        job(Job::Guest(v1::GuestJob { disks, changes, ..<_>::default() }))
    };
    assert_grants(&guest(own.clone(), None), &[OWN_DISK]);
    assert_grants(&guest(other, own), &[ORIGINAL, OWN_DISK]);
}

#[test]
fn only_a_job_on_s3_has_a_port() {
    for (url, port) in [
        ("", None),
        ("http://127.0.0.1:9000/bucket", Some(9000)),
        ("http://s3.invalid/bucket", Some(80)),
        ("https://s3.invalid/bucket/prefix", Some(443)),
        ("s3://bucket", Some(443)),
        ("ftp://s3.invalid/bucket", None),
    ] {
        let location = v1::RepositoryLocation { s3_url: url.into(), ..<_>::default() };
        let job = v1::MoverJob { location: Some(location), ..job(Job::List(<_>::default())) };
        assert_eq!(Settings::of_job(&job).port, port, "{url}");
        assert_grants(&job, &[]);

        let (mut job, proxy) = (job, "http://proxy.invalid:3128".to_owned().try_into().ok());
        let settings = bellwether_proxy::ProxySettings { url: proxy, except: Vec::new() };
        bellwether_mover::choose_proxy(&mut job, &settings);
        let port = if port == Some(443) { Some(3128) } else { port };
        assert_eq!(Settings::of_job(&job).port, port, "{url} through a proxy");
    }
}

#[test]
fn send_job_is_granted_read_access_to_the_files_in_a_cut_request() {
    let send =
        v1::SendJob { replica: Some(replica()), vm_id: VM.into(), runs_here: false, direct: None };
    let send = job(Job::Send(send));
    assert_grants(&send, &[DIRECTORIES, &TRACKING.replace("w ", "r ")]);
    let sources = vec![v1::FileSource { file: Some(file("/kernel")), ..<_>::default() }];
    assert_eq!(added_by(&send, Frame::Cut(v1::CutRequest { sources, ..<_>::default() })), ORIGINAL);
    assert_eq!(added_by(&send, Frame::Begin(point(1))), "");
}

#[test]
fn a_mirror_reads_only_the_state_files_of_its_vm() {
    let mirror = v1::MirrorJob { vm_id: VM.into(), storage: "/s".into(), state_key: vec![] };
    let mirror = job(Job::Mirror(mirror));
    assert_grants(&mirror, &["r /s/state/VM.*, key VM"]);
    let pieces = v1::MirrorPieces { path: "/s/state/other".into(), ..<_>::default() };
    assert_eq!(added_by(&mirror, Frame::Pieces(pieces)), "");
}

#[test]
fn a_receiver_gets_state_files_and_keys_only_for_a_final_point() {
    let receive = job(Job::Receive(v1::ReceiveJob { replica: Some(replica()), ..<_>::default() }));
    assert_grants(&receive, &[DIRECTORIES, OWN_DISK, ORIGINAL, "w /s/state/incoming.r1.*"]);
    let new = OWN_DISK.replace("own", "new");
    assert_eq!(added_by(&receive, Frame::Begin(point(0))), new);
    let expected = [new.as_str(), TRACKING, "w /s/state/VM.*, key VM"].join(", ");
    assert_eq!(added_by(&receive, Frame::Begin(point(1))), expected);
}

#[test]
fn points_are_listed_and_copied_without_writing_the_replica() {
    let read = [DIRECTORIES, "r /own, r /own.restoring", ORIGINAL].join(", ").replace("w ", "r ");
    let points = v1::PointsJob { replica: Some(replica()), choice: None };
    assert_grants(&job(Job::Points(points)), &[&read]);
    let targets = [("any".into(), file("/copy"))].into();
    let copy = v1::CopyPointJob { replica: Some(replica()), number: 1, targets };
    let written = OWN_DISK.replace("own", "copy");
    assert_grants(&job(Job::CopyPoint(copy)), &[&read, "w /s/replicas/r1/readers", &written]);
}

#[test]
fn promote_and_demote_jobs_may_write_the_disks_and_their_tracking_files() {
    let both = [DIRECTORIES, OWN_DISK, ORIGINAL, TRACKING].join(", ");
    let promote = v1::PromoteJob { replica: Some(replica()), number: 0 };
    assert_grants(&job(Job::Promote(promote)), &[&both]);
    let demote =
        v1::DemoteJob { replica: Some(replica()), point: Some(point(0)), ..<_>::default() };
    assert_grants(&job(Job::Demote(demote)), &[&both, &OWN_DISK.replace("own", "new")]);
}

#[test]
fn replica_removal_is_granted_no_unlisted_disk() {
    let remove = |replica| v1::RemoveReplicaJob { replica, files: Vec::new(), number: 0 };
    assert_grants(&job(Job::RemoveReplica(remove(Some(replica())))), &[DIRECTORIES]);
    let invalid = v1::ReplicaRef { id: "..".into(), ..replica() };
    assert_grants(&job(Job::RemoveReplica(remove(Some(invalid)))), &[]);
}
