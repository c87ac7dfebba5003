//! Tests the lock service. Each `Runner` stands for a separate jailer. The tests use a local file system, which has the
//! same locks as NFS but does not refuse writes after a change of owner.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use bellwether_broker::DiskGrant;
use bellwether_types::{BootId, FencingMethod, NodeId, PausePromise, VmId};
use tempfile::{TempDir, tempdir};
use uuid::Uuid;

use super::*;
use crate::ownership::{OWNERS, observe_claim};
use crate::{Claim, DiskLock, Purpose};

const TERMS: Terms = Terms { pause_ms: 2000, lease_deadline_ns: u64::MAX };
const WITHIN_LEASE: PausePromise = PausePromise { pause_ms: 2000, beyond_lease_ms: 0 };
const WITHOUT_LEASE: PausePromise = PausePromise { pause_ms: 2000, beyond_lease_ms: u32::MAX };

type Claimed = io::Result<Result<State, ClaimError>>;

struct Storage {
    root: TempDir,
    claim: PathBuf,
    disk: PathBuf,
}

impl Storage {
    fn new() -> Self {
        let root = tempdir().unwrap();
        let (claim, disk) = (root.path().join("vm.claim"), root.path().join("disk"));
        fs::write(&disk, [0; 512]).unwrap();
        fs::set_permissions(&disk, Permissions::from_mode(0o666)).unwrap();
        Self { root, claim, disk }
    }

    /// Returns `None` unless the test runs as root, because only root can change a file's owner.
    fn as_root() -> Option<Self> {
        rustix::process::geteuid().is_root().then(Self::new)
    }

    fn runner(&self, epoch: u64, by_owner: bool) -> Runner {
        let runner = RunnerGrant {
            vm_id: VmId::from_uuid(Uuid::from_u128(5)),
            node: NodeId(epoch),
            boot_id: BootId::from_uuid(Uuid::from_u128(6)),
            claim: self.claim.clone(),
            epoch_max: epoch,
            pause_ms: TERMS.pause_ms,
            lease_page: PathBuf::new(),
            by_owner: by_owner.then(|| self.root.path().to_owned()).into_iter().collect(),
        };
        let disks = vec![DiskGrant { path: self.disk.clone(), read_only: false }];
        let grants = Grants { runner: Some(runner), disks, ..Grants::default() };
        Runner { service: LockService::default(), grants, claim: self.claim.clone(), epoch }
    }

    fn shut_out(&self) {
        let (storages, disks) = ([self.root.path().to_owned()], [self.disk.clone()]);
        ownership::shut_out(&storages, &self.claim, &disks).unwrap();
    }

    /// Changes the owner or the group of both files, as a client's request would.
    fn chown(&self, uid: Option<u32>, gid: Option<u32>) {
        chown(&self.claim, uid, gid).unwrap();
        chown(&self.disk, uid, gid).unwrap();
    }

    fn owners(&self) -> [u32; 2] {
        [&self.claim, &self.disk].map(|path| fs::metadata(path).unwrap().uid())
    }

    fn promise(&self) -> Option<PausePromise> {
        observe_claim(&self.claim).unwrap().and_then(|seen| seen.promise)
    }
}

struct Runner {
    service: LockService,
    grants: Grants,
    claim: PathBuf,
    epoch: u64,
}

impl Runner {
    /// Sends a request. The reply is encoded and decoded, as it is for a VMM.
    fn ask<T: DeserializeOwned>(&self, request: Request, disk: Option<&File>) -> io::Result<T> {
        let fds = disk.map(|disk| disk.try_clone().unwrap().into()).into_iter().collect();
        let (reply, _) = self.service.serve(&self.grants, request, fds)?;
        Ok(postcard::from_bytes(&postcard::to_vec(&reply).unwrap()).unwrap())
    }

    fn take_as(&self, take: Take, epoch: u64, terms: Terms) -> Claimed {
        let (path, epoch) = (self.claim.clone(), Epoch(epoch));
        self.ask(Request::TakeClaim { take, path, epoch, nonce: 1, terms }, None)
    }

    fn take(&self) -> Result<State, ClaimError> {
        self.take_as(Take::For(Purpose::Hold), self.epoch, TERMS).unwrap()
    }

    fn change(&self, change: Change, terms: Terms) -> Claimed {
        self.ask(Request::ChangeClaim { change, terms }, None)
    }

    fn open(&self, path: &Path, flags: i32) -> io::Result<File> {
        let request = Request::OpenDisk { path: path.into(), read_only: false, flags };
        Ok(self.service.serve(&self.grants, request, vec![])?.1.remove(0).into())
    }

    fn lock(&self, disk: &File) -> io::Result<Result<(u64, bool), DiskLockError>> {
        self.ask(Request::LockDisk, Some(disk))
    }

    /// Opens the disk, and takes the claim and the disk's lock.
    fn run(&self, storage: &Storage) -> (State, File) {
        let disk = self.open(&storage.disk, libc::O_DSYNC).unwrap();
        let state = self.take().unwrap();
        self.lock(&disk).unwrap().unwrap();
        (state, disk)
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: io::Result<T>) {
    assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn only_the_granted_claim_and_epoch_are_taken() {
    let storage = Storage::new();
    let mut runner = storage.runner(3, false);
    assert_refused(runner.change(Change::Renew, TERMS));
    assert_refused(runner.take_as(Take::For(Purpose::Run), 4, TERMS));
    runner.claim = storage.root.path().join("other.claim");
    assert_refused(runner.take_as(Take::For(Purpose::Run), 3, TERMS));
    runner.claim.clone_from(&storage.claim);
    let state = runner.take().unwrap();
    assert_eq!((state.record.node, state.fencing), (NodeId(3), FencingMethod::Locks));
    assert_refused(runner.take_as(Take::Again, 3, TERMS));
    let raise = Change::Raise { epoch: Epoch(4), nonce: 1 };
    assert_refused(runner.change(raise, TERMS));
    let handover = Handover { epoch: Epoch(4), generation: 1, bytes: 1, hash: [0; 32] };
    assert_refused(runner.change(Change::HandOver(handover), TERMS));
    assert_eq!(Claim::peek(&storage.claim).unwrap().record, Some(state.record));
    runner.grants.runner.as_mut().unwrap().epoch_max = 4;
    assert_eq!(runner.change(raise, TERMS).unwrap().unwrap().record.epoch, Epoch(4));
    runner.grants.runner = None;
    assert_refused(runner.change(Change::Renew, TERMS));
}

#[test]
fn only_granted_disks_are_opened_and_locked() {
    let storage = Storage::new();
    let mut runner = storage.runner(3, false);
    let other = storage.root.path().join("other");
    fs::write(&other, b"x").unwrap();
    assert_refused(runner.open(&other, 0));
    assert_refused(runner.open(&storage.disk, libc::O_TRUNC));
    assert_refused(runner.lock(&File::open(&other).unwrap()));
    let disk = runner.open(&storage.disk, 0).unwrap();
    runner.grants.disks[0].read_only = true;
    assert_refused(runner.open(&storage.disk, 0));
    runner.grants.disks[0] = DiskGrant { path: storage.root.path().into(), read_only: false };
    assert_refused(runner.lock(&disk));
    let directory = runner.open(storage.root.path(), 0).unwrap_err();
    assert_eq!(directory.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn errors_keep_their_kinds_and_released_locks_are_free() {
    let storage = Storage::new();
    let (first, second) = (storage.runner(3, false), storage.runner(4, false));
    let (state, _disk) = first.run(&storage);
    assert!(matches!(second.take(), Err(ClaimError::Held { by, .. }) if by == Some(state.record)));
    let disk = second.open(&storage.disk, 0).unwrap();
    assert!(second.lock(&disk).unwrap().unwrap_err().is_held());
    first.ask::<()>(Request::Unlock(0), None).unwrap();
    first.ask::<()>(Request::ReleaseClaim, None).unwrap();
    assert_eq!(second.run(&storage).0.predecessor, None, "plain locks need no promise");
    second.ask::<()>(Request::ReleaseClaim, None).unwrap();
    assert!(first.take_as(Take::Again, 3, TERMS).unwrap().unwrap_err().is_final());

    let source = io::Error::from_raw_os_error(libc::EIO);
    let failed = ClaimError::Io { operation: "fdatasync", path: "c".into(), source };
    let sent: ClaimError = postcard::from_bytes(&postcard::to_vec(&failed).unwrap()).unwrap();
    assert!(sent.is_eio() && sent.to_string() == failed.to_string());
}

#[test]
fn a_successor_takes_over_while_the_runner_that_it_shut_out_keeps_its_locks() {
    let Some(storage) = Storage::as_root() else { return };
    let old = storage.runner(3, true);
    let (state, old_disk) = old.run(&storage);
    let found = fs::metadata(&storage.disk).unwrap();
    assert!(OWNERS.contains(&found.uid()) && found.mode() & 0o777 == 0o644);
    assert_eq!(old.service.identity_of(&old_disk), Some(found.uid()));
    assert_eq!(state.fencing, FencingMethod::Ownership);
    for by_owner in [true, false] {
        assert!(matches!(storage.runner(4, by_owner).take(), Err(ClaimError::Held { .. })));
    }
    let at_rest = DiskLock::open(&storage.disk, false, 0).unwrap();
    assert!(DiskLock::acquire(&at_rest, &storage.disk, false, None).unwrap_err().is_held());

    let serial = observe_claim(&storage.claim).unwrap().unwrap().serial;
    old.change(Change::Renew, TERMS).unwrap().unwrap();
    assert_eq!(observe_claim(&storage.claim).unwrap().unwrap().serial, serial + 1);
    assert!(!old.ask::<bool>(Request::IsShutOut, Some(&old_disk)).unwrap());
    storage.shut_out();
    assert_eq!(observe_claim(&storage.claim).unwrap(), None, "no holder is left to shut out");
    assert_eq!(storage.runner(4, true).run(&storage).0.predecessor, Some(WITHIN_LEASE));
    assert!(matches!(old.change(Change::Renew, TERMS).unwrap(), Err(ClaimError::ShutOut { .. })));
    assert!(old.ask::<bool>(Request::IsShutOut, Some(&old_disk)).unwrap());
}

#[test]
fn a_repeated_change_of_owner_readmits_no_runner() {
    let Some(storage) = Storage::as_root() else { return };
    let (first, second) = (storage.runner(3, true), storage.runner(4, true));
    first.run(&storage);
    let unanswered = || storage.chown(Some(OWNERS.start + 7), Some(OWNERS.start));
    unanswered();
    let (_, disk) = second.run(&storage);
    storage.shut_out();
    storage.runner(5, true).run(&storage);

    unanswered();
    assert!(second.ask::<bool>(Request::IsShutOut, Some(&disk)).unwrap());
    let renewed = second.change(Change::Renew, TERMS).unwrap();
    assert!(matches!(renewed, Err(ClaimError::ShutOut { .. })));
}

#[test]
fn a_repeated_confirmation_confirms_no_other_owner() {
    let Some(storage) = Storage::as_root() else { return };
    storage.runner(3, true).run(&storage);
    let unconfirmed = OWNERS.start + 7;
    storage.chown(Some(unconfirmed), Some(OWNERS.start));
    storage.chown(None, Some(OWNERS.start + 6));
    storage.runner(4, true).run(&storage);
    assert!(!storage.owners().contains(&unconfirmed));
}

#[test]
fn a_repeated_confirmation_does_not_make_a_migration_shut_out_its_source() {
    let Some(storage) = Storage::as_root() else { return };
    let (source, destination) = (storage.runner(3, true), storage.runner(4, true));
    let _running = source.run(&storage);
    let before = storage.owners();
    storage.chown(None, Some(OWNERS.start + 6));
    destination.open(&storage.disk, 0).unwrap();
    assert!(matches!(destination.take(), Err(ClaimError::Held { .. })));
    assert_eq!(storage.owners(), before);
}

#[test]
fn a_start_keeps_a_confirmed_owner_and_one_from_an_earlier_release() {
    let Some(storage) = Storage::as_root() else { return };
    storage.runner(3, true).run(&storage);
    storage.shut_out();
    let confirmed = storage.owners();
    storage.runner(4, true).run(&storage);
    assert_eq!(storage.owners(), confirmed);

    storage.chown(Some(OWNERS.start + 7), Some(0));
    storage.runner(5, true).run(&storage);
    assert_eq!(storage.owners(), [OWNERS.start + 7; 2]);
}

#[test]
fn a_shut_out_runner_cannot_reacquire_its_claim_or_disks() {
    let Some(storage) = Storage::as_root() else { return };
    let (old, prepared) = (storage.runner(3, true), storage.runner(4, true));
    let (_, disk) = old.run(&storage);
    prepared.open(&storage.disk, 0).unwrap();
    old.ask::<()>(Request::Unlock(0), None).unwrap();
    old.ask::<()>(Request::ReleaseClaim, None).unwrap();
    old.take_as(Take::Again, 3, TERMS).unwrap().unwrap();
    old.ask::<()>(Request::ReleaseClaim, None).unwrap();
    storage.shut_out();
    for take in [Take::Again, Take::For(Purpose::Run)] {
        assert!(matches!(old.take_as(take, 3, TERMS).unwrap(), Err(ClaimError::ShutOut { .. })));
    }
    assert!(matches!(old.lock(&disk).unwrap(), Err(DiskLockError::ShutOut { .. })));
    assert_refused(old.open(&storage.disk, 0));
    assert_refused(prepared.open(&storage.disk, 0));
}

#[test]
fn only_a_process_that_never_held_the_claim_may_follow_a_new_owner() {
    let Some(storage) = Storage::as_root() else { return };
    let (old, standby) = (storage.runner(3, true), storage.runner(4, true));
    old.run(&storage);
    standby.open(&storage.disk, 0).unwrap();
    storage.shut_out();
    assert_refused(old.ask::<()>(Request::ForgetOwners, None));
    standby.ask::<()>(Request::ForgetOwners, None).unwrap();
    standby.run(&storage);
}

#[test]
fn a_standby_that_got_the_claim_but_not_yet_a_disk_can_try_again() {
    let Some(storage) = Storage::as_root() else { return };
    let standby = storage.runner(4, true);
    standby.open(&storage.disk, 0).unwrap();
    standby.take().unwrap();
    standby.ask::<()>(Request::ReleaseClaim, None).unwrap();
    standby.ask::<()>(Request::ForgetOwners, None).unwrap();
    standby.run(&storage);
}

#[test]
fn with_the_claim_on_ceph_a_successor_takes_only_the_disks_of_its_own_vm() {
    let Some(storage) = Storage::as_root() else { return };
    let (old, next) = (storage.runner(3, true), storage.runner(4, true));
    for runner in [&old, &next] {
        runner.service.scope.set(Scope::Disks).unwrap();
    }
    let (storages, disks) = ([storage.root.path().to_owned()], [storage.disk.clone()]);
    let held_by = |vm: u128| {
        let vm = VmId::from_uuid(Uuid::from_u128(vm));
        ownership::disks_held_by(vm, &storages, &disks).unwrap()
    };
    let (_, old_disk) = old.run(&storage);
    assert_eq!(fs::metadata(&storage.claim).unwrap().uid(), 0, "the claim is locked whole");
    assert_eq!(held_by(5), disks);
    assert!(old.ask::<bool>(Request::HasLockedAsOwner, None).unwrap());
    assert!(!next.ask::<bool>(Request::HasLockedAsOwner, None).unwrap());
    assert!(held_by(6).is_empty());
    assert_eq!(ownership::observe_free_claim(&storage.claim).unwrap(), None);

    // An eviction frees only the claim.
    old.ask::<()>(Request::ReleaseClaim, None).unwrap();
    assert_eq!(ownership::observe_free_claim(&storage.claim).unwrap().unwrap().epoch, Epoch(3));
    let early = next.open(&storage.disk, 0).unwrap();
    assert!(next.lock(&early).unwrap().unwrap_err().is_held());

    // Of the two files, only the disk is under this path.
    ownership::shut_out(&disks, &storage.claim, &disks).unwrap();
    assert!(held_by(5).is_empty(), "the old runner's lock no longer counts");
    next.ask::<()>(Request::ForgetOwners, None).unwrap();
    next.run(&storage);
    assert!(old.ask::<bool>(Request::IsShutOut, Some(&old_disk)).unwrap());
    old.ask::<()>(Request::ForgetOwners, None).unwrap();
    assert_refused(old.open(&storage.disk, 0));
}

#[test]
fn disks_alone_are_not_fenced_by_ownership_if_no_eviction_frees_the_claim() {
    let (of_claim, of_disk) = (Storage::new(), Storage::new());
    let (storages, disks) = ([of_disk.root.path().to_owned()], [of_disk.disk.clone()]);
    let scope = |claim: &Path| ownership::scope(&storages, claim, &disks).unwrap();
    assert_eq!(scope(&of_claim.claim), Scope::Nothing);
    assert_eq!(scope(&of_disk.claim), Scope::ClaimAndDisks);
}

#[test]
fn whole_file_lock_blocks_a_takeover_regardless_of_owner() {
    let Some(storage) = Storage::as_root() else { return };
    let (plain, next) = (storage.runner(3, false), storage.runner(4, true));
    plain.run(&storage);
    assert!(matches!(next.take(), Err(ClaimError::Held { .. })));
    assert_eq!(fs::metadata(&storage.claim).unwrap().uid(), 0);
    storage.shut_out();
    assert_eq!(observe_claim(&storage.claim).unwrap(), None);
    assert!(matches!(next.take(), Err(ClaimError::Held { .. })));
    let disk = next.open(&storage.disk, 0).unwrap();
    assert!(next.lock(&disk).unwrap().unwrap_err().is_held());
}

#[test]
fn predecessors_promise_stays_in_the_claim_until_a_guest_starts() {
    let Some(storage) = Storage::as_root() else { return };
    let (old, next) = (storage.runner(3, true), storage.runner(4, true));
    old.run(&storage);
    assert_eq!(storage.promise(), Some(WITHIN_LEASE));
    old.change(Change::Renew, Terms { lease_deadline_ns: 0, ..TERMS }).unwrap().unwrap();
    storage.shut_out();
    assert_eq!(next.take().unwrap().predecessor, Some(WITHOUT_LEASE));
    next.change(Change::Renew, TERMS).unwrap().unwrap();
    assert_eq!(storage.promise(), Some(WITHOUT_LEASE));
    next.change(Change::Begin, TERMS).unwrap().unwrap();
    next.change(Change::Renew, TERMS).unwrap().unwrap();
    assert_eq!(storage.promise(), Some(WITHIN_LEASE));
}

#[test]
fn promised_pause_is_capped_by_the_grant() {
    let Some(storage) = Storage::as_root() else { return };
    let (runner, endless) = (storage.runner(3, true), Terms { pause_ms: u32::MAX, ..TERMS });
    runner.take_as(Take::For(Purpose::Hold), 3, endless).unwrap().unwrap();
    assert_eq!(storage.promise(), Some(WITHIN_LEASE));
    runner.change(Change::Renew, endless).unwrap().unwrap();
    assert_eq!(storage.promise(), Some(WITHIN_LEASE));
}

#[test]
fn a_start_without_a_handover_checks_the_owner_and_writes_nothing() {
    let Some(storage) = Storage::as_root() else { return };
    let runner = storage.runner(3, true);
    runner.run(&storage);
    let before = observe_claim(&storage.claim).unwrap();
    runner.change(Change::Begin, TERMS).unwrap().unwrap();
    assert_eq!(observe_claim(&storage.claim).unwrap(), before);
    storage.shut_out();
    assert!(matches!(
        runner.change(Change::Begin, TERMS).unwrap(),
        Err(ClaimError::ShutOut { .. })
    ));
}

#[test]
fn a_locked_claim_shows_a_holder_without_a_promise_before_its_first_write() {
    let Some(storage) = Storage::as_root() else { return };
    storage.runner(3, false).take().unwrap();
    let file = File::options().write(true).open(&storage.claim).unwrap();
    let owner = ownership::ensure_owner(&file).unwrap();
    assert!(crate::ofd::try_lock(&file, crate::ofd::Mode::Byte(owner)).unwrap());
    assert_eq!(observe_claim(&storage.claim).unwrap().map(|seen| seen.promise), Some(None));
}
