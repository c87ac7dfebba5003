//! Tests claims and disk locks between real processes.
//!
//! A contender is this test binary, started again with `BW_CONTENDER` set. It runs only the test `contender`, which
//! takes the requested lock, prints the outcome, and holds the lock until it is killed.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bellwether_claim::*;
use bellwether_types::{BootId, Epoch, Handover, NodeId, VmId};
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

const LONG: Duration = Duration::from_secs(30);

/// Keeps the threads of `cargo test` apart. Until its `exec`, one test's child holds the locks of all the others.
fn alone() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock()
}

fn record(epoch: u64, node: u64) -> ClaimRecord {
    ClaimRecord {
        vm_id: VmId::from_uuid(Uuid::from_u128(11)),
        epoch: Epoch(epoch),
        node: NodeId(node),
        boot_id: BootId::from_uuid(Uuid::from_u128(u128::from(node))),
        nonce: 1000 + node,
    }
}

/// The entry point of a contender process; not a test itself.
#[test]
#[ignore = "the child of another test"]
fn contender() {
    let Ok(order) = std::env::var("BW_CONTENDER") else { return };
    let mut words = order.splitn(4, ' ');
    let mut word = || words.next().unwrap().to_owned();
    let (kind, epoch, node, path) = (word(), word(), word(), word());
    let path = Path::new(&path);
    let hold = |outcome: Result<(), String>| {
        eprintln!("outcome: {}", outcome.as_ref().map_or_else(|e| e.as_str(), |()| "got it"));
        if outcome.is_ok() {
            std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
        }
    };
    if kind == "claim" {
        let record = record(epoch.parse().unwrap(), node.parse().unwrap());
        let claim = Claim::acquire(path, record);
        hold(claim.as_ref().map(drop).map_err(ToString::to_string));
    } else {
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let lock = DiskLock::acquire(&file, path, kind == "read", None);
        hold(lock.as_ref().map(drop).map_err(ToString::to_string));
    }
}

struct Contender {
    process: Child,
    outcome: String,
}

impl Contender {
    fn start(kind: &str, epoch: u64, node: u64, path: &Path) -> Self {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "contenders::contender", "--ignored", "--nocapture"])
            .env("BW_CONTENDER", format!("{kind} {epoch} {node} {}", path.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let outcome = lines
            .map_while(Result::ok)
            .find_map(|line| line.split_once("outcome: ").map(|(_, text)| text.to_owned()))
            .unwrap();
        Self { process, outcome }
    }

    fn got_it(&self) -> bool {
        self.outcome == "got it"
    }

    /// Sends SIGKILL, so that the contender cannot clean up.
    fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn claims() -> (tempfile::TempDir, std::path::PathBuf) {
    let storage = tempfile::tempdir().unwrap();
    let path = claim_path(storage.path(), record(0, 0).vm_id);
    fs::create_dir(path.parent().unwrap()).unwrap();
    (storage, path)
}

#[test]
fn second_process_is_refused_with_the_holders_record() {
    let _alone = alone();
    let (_storage, path) = claims();
    let winner = Contender::start("claim", 5, 1, &path);
    assert!(winner.got_it(), "{}", winner.outcome);
    let loser = Contender::start("claim", 6, 2, &path);
    assert!(loser.outcome.contains("held by VM") && loser.outcome.contains("epoch 5 on node 1"));
    let error = Claim::acquire(&path, record(6, 3)).unwrap_err();
    assert!(matches!(error, ClaimError::Held { by: Some(by), .. } if by == record(5, 1)));
    let view = Claim::peek(&path).unwrap();
    assert_eq!(view, ClaimView { record: Some(record(5, 1)), held: true });
    loser.kill();
    winner.kill();
}

#[test]
fn exactly_one_of_many_concurrent_processes_gets_the_claim() {
    let _alone = alone();
    let (_storage, path) = claims();
    let contenders: Vec<_> = std::thread::scope(|scope| {
        let start = |node| {
            let path = &path;
            scope.spawn(move || Contender::start("claim", 5, node, path))
        };
        let threads: Vec<_> = (1..9).map(start).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(contenders.iter().filter(|c| c.got_it()).count(), 1);
    contenders.into_iter().for_each(Contender::kill);
    let left: Vec<_> = fs::read_dir(path.parent().unwrap()).unwrap().collect();
    assert_eq!(left.len(), 1, "scratch files stay behind");
}

#[test]
fn killing_the_holder_releases_the_claim() {
    let _alone = alone();
    let (_storage, path) = claims();
    let holder = Contender::start("claim", 5, 1, &path);
    assert!(holder.got_it());
    let waiter = std::thread::spawn({
        let path = path.clone();
        move || {
            Claim::acquire_within(Purpose::Hold, &path, record(6, 2), Instant::now() + LONG)
                .unwrap()
        }
    });
    holder.kill();
    let claim = waiter.join().unwrap();
    assert_eq!(claim.record(), record(6, 2));
    drop(claim);
    assert!(!Claim::peek(&path).unwrap().held);
}

#[test]
fn waiting_ends_at_the_deadline() {
    let _alone = alone();
    let (_storage, path) = claims();
    let _held = Claim::acquire(&path, record(5, 1)).unwrap();
    let started = Instant::now();
    let deadline = started + Duration::from_millis(50);
    let error = Claim::acquire_within(Purpose::Hold, &path, record(6, 2), deadline).unwrap_err();
    assert!(matches!(error, ClaimError::Held { .. }));
    assert!(started.elapsed() >= Duration::from_millis(50) && started.elapsed() < LONG);
}

#[test]
fn acquiring_a_claim_with_a_stale_epoch_is_refused() {
    let _alone = alone();
    let (_storage, path) = claims();
    drop(Claim::acquire(&path, record(8, 2)).unwrap());
    let error = Claim::acquire(&path, record(7, 1)).unwrap_err();
    assert!(matches!(&error, ClaimError::Superseded { stored, .. } if **stored == record(8, 2)));
    assert!(error.to_string().contains("out of date"));
    // A refused attempt releases the lock and leaves the record unchanged.
    assert_eq!(Claim::peek(&path).unwrap(), ClaimView { record: Some(record(8, 2)), held: false });
    let other_node = Claim::acquire(&path, record(8, 3)).unwrap_err();
    assert!(matches!(other_node, ClaimError::Superseded { .. }));
    let other_nonce = Claim::acquire(&path, ClaimRecord { nonce: 1, ..record(8, 2) }).unwrap_err();
    assert!(matches!(other_nonce, ClaimError::Superseded { .. }));
    // A repeat of the same command is accepted.
    drop(Claim::acquire(&path, record(8, 2)).unwrap());
    drop(Claim::acquire(&path, record(9, 1)).unwrap());
}

#[test]
fn raising_the_epoch_keeps_the_lock_and_a_lower_epoch_is_refused() {
    let _alone = alone();
    let (_storage, path) = claims();
    let mut claim = Claim::acquire(&path, record(5, 1)).unwrap();
    claim.raise(Epoch(7), 42).unwrap();
    assert_eq!((claim.record().epoch, claim.record().nonce), (Epoch(7), 42));
    assert!(matches!(claim.raise(Epoch(6), 43), Err(ClaimError::Superseded { .. })));
    assert!(Claim::peek(&path).unwrap().held);
    drop(claim);
    assert!(matches!(Claim::acquire(&path, record(5, 1)), Err(ClaimError::Superseded { .. })));
}

#[test]
fn a_torn_slot_never_loses_the_older_epoch() {
    let _alone = alone();
    let (_storage, path) = claims();
    let mut claim = Claim::acquire(&path, record(5, 1)).unwrap();
    claim.raise(Epoch(6), 2).unwrap();
    drop(claim);
    let intact = fs::read(&path).unwrap();
    for slot in [0, 4096] {
        fs::write(&path, &intact).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[0xee; 256], slot + 256).unwrap();
        let stored = Claim::peek(&path).unwrap().record.unwrap().epoch;
        assert!(stored >= Epoch(5), "slot at {slot}: {stored}");
        assert!(Claim::acquire(&path, record(4, 1)).is_err());
    }
    fs::write(&path, vec![0; intact.len()]).unwrap();
    assert!(matches!(Claim::acquire(&path, record(9, 1)), Err(ClaimError::Damaged { .. })));
    fs::write(&path, b"").unwrap();
    assert!(matches!(Claim::acquire(&path, record(9, 1)), Err(ClaimError::Damaged { .. })));
}

#[test]
fn a_claim_file_of_another_vm_is_refused() {
    let _alone = alone();
    let (_storage, path) = claims();
    drop(Claim::acquire(&path, record(5, 1)).unwrap());
    let other = ClaimRecord { vm_id: VmId::from_uuid(Uuid::nil()), ..record(9, 1) };
    assert!(matches!(Claim::acquire(&path, other), Err(ClaimError::OtherVm { .. })));
}

#[test]
fn a_removed_claim_is_gone_and_errors_name_the_file() {
    let _alone = alone();
    let (_storage, path) = claims();
    Claim::acquire(&path, record(5, 1)).unwrap().remove().unwrap();
    let error = Claim::peek(&path).unwrap_err().to_string();
    assert!(error.starts_with("claim ") && error.contains(".claim: opening failed: "), "{error}");
    let nowhere = path.join("none/x.claim");
    assert!(matches!(Claim::acquire(&nowhere, record(5, 1)), Err(ClaimError::Io { .. })));
}

#[test]
fn a_writable_disk_has_one_user_and_a_read_only_disk_many_readers() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk.raw");
    File::create(&path).unwrap().set_len(1 << 20).unwrap();
    let writer = Contender::start("write", 0, 0, &path);
    assert!(writer.got_it());
    let loser = Contender::start("read", 0, 0, &path);
    assert!(loser.outcome.contains("disk.raw") && loser.outcome.contains("in use"));
    let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    assert!(matches!(
        DiskLock::acquire(&file, &path, false, None),
        Err(DiskLockError::Held { .. })
    ));
    writer.kill();
    loser.kill();
    let deadline = Instant::now() + LONG;
    let ours = DiskLock::acquire_within(&file, &path, true, None, deadline).unwrap();
    let reader = Contender::start("read", 0, 0, &path);
    assert!(reader.got_it(), "{}", reader.outcome);
    let writer = Contender::start("write", 0, 0, &path);
    assert!(!writer.got_it());
    reader.kill();
    writer.kill();
    // The lock belongs to the open file, so closing another descriptor of the disk does not release it.
    drop(File::open(&path).unwrap());
    let still = Contender::start("write", 0, 0, &path);
    assert!(!still.got_it());
    still.kill();
    drop(ours);
    let free = Contender::start("write", 0, 0, &path);
    assert!(free.got_it(), "dropping the lock frees the disk though the file stays open");
    free.kill();
}

/// A runner detects that it has been replaced, although its lock never failed.
#[test]
fn renewal_reports_a_lost_claim_if_a_later_runner_recreated_the_file() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("vm.claim");
    let mut ours = Claim::acquire(&path, record(3, 1)).unwrap();
    for _ in 0..3 {
        ours.renew().unwrap();
        assert_eq!(Claim::peek(&path).unwrap().record, Some(record(3, 1)));
    }
    // Removing the file does not by itself end the claim.
    fs::remove_file(&path).unwrap();
    ours.renew().unwrap();
    let other = Claim::acquire(&path, record(4, 2)).unwrap();
    let lost = ours.renew().unwrap_err();
    assert!(matches!(lost, ClaimError::Lost { .. }), "{lost}");
    assert!(lost.to_string().contains("epoch 4 on node 2"), "{lost}");
    drop(other);
}

#[test]
fn renewal_reports_a_lost_claim_if_its_record_was_overwritten() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let (path, scratch) = (directory.path().join("vm.claim"), directory.path().join("scratch"));
    let mut ours = Claim::acquire(&path, record(3, 1)).unwrap();
    drop(Claim::acquire(&scratch, record(4, 2)).unwrap());
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&fs::read(&scratch).unwrap(), 0).unwrap();
    assert!(matches!(ours.renew(), Err(ClaimError::Lost { .. })));
    assert_eq!(
        Claim::peek(&path).unwrap().record,
        Some(record(4, 2)),
        "the other record is not overwritten"
    );
}

#[test]
fn the_next_start_finds_the_epoch_of_a_renewed_claim() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("vm.claim");
    let mut claim = Claim::acquire(&path, record(3, 1)).unwrap();
    claim.renew().unwrap();
    claim.raise(Epoch(5), 77).unwrap();
    claim.renew().unwrap();
    drop(claim);
    let refused = Claim::acquire(&path, record(4, 2)).unwrap_err();
    assert!(matches!(refused, ClaimError::Superseded { .. }), "{refused}");
    drop(Claim::acquire(&path, record(6, 2)).unwrap());
}

#[test]
fn acquiring_a_claim_to_run_clears_the_handover_in_one_write_unless_refused() {
    let _alone = alone();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("vm.claim");
    let handover = Handover { epoch: Epoch(3), generation: 7, bytes: 99, hash: [8; 32] };
    Claim::acquire(&path, record(3, 1)).unwrap().hand_over(handover).unwrap();
    let to_run =
        |epoch| Claim::acquire_within(Purpose::Run, &path, record(epoch, 1), Instant::now());
    to_run(2).unwrap_err();
    assert_eq!(Claim::acquire(&path, record(4, 1)).unwrap().handover(), Some(handover));
    let before = Claim::serial(&path).unwrap();
    to_run(5).unwrap().consume_handover().unwrap();
    assert_eq!(Claim::serial(&path).unwrap(), before + 1);
    assert_eq!(Claim::acquire(&path, record(6, 1)).unwrap().handover(), None);
}

#[test]
fn a_shutdown_stays_in_the_claim_through_abandoned_takeovers() {
    let _alone = alone();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("vm.claim");
    Claim::acquire(&path, record(3, 1)).unwrap().note_shutdown().unwrap();
    for epoch in [4, 5] {
        let _claim = Claim::acquire(&path, record(epoch, 2)).unwrap();
        assert_eq!(Claim::inspect(&path).unwrap().0.shut_down, Some(Epoch(3)));
    }
}

/// A recorded handover stays in the claim through every change of holder, until a holder starts a guest.
#[test]
fn handover_is_preserved_until_it_is_consumed() {
    let _alone = alone();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("vm.claim");
    let handover = Handover { epoch: Epoch(3), generation: 7, bytes: 99, hash: [8; 32] };
    let mut claim = Claim::acquire(&path, record(3, 1)).unwrap();
    claim.hand_over(handover).unwrap();
    claim.renew().unwrap();
    drop(claim);
    // Neither an abandoned attempt nor raising the claim's epoch erases the handover.
    drop(Claim::acquire(&path, record(4, 2)).unwrap());
    let mut claim = Claim::acquire(&path, record(5, 3)).unwrap();
    claim.raise(Epoch(6), 1).unwrap();
    assert_eq!(claim.handover(), Some(handover));
    for _ in 0..2 {
        claim.consume_handover().unwrap();
        assert_eq!(claim.handover(), None);
    }
    drop(claim);
    let claim = Claim::acquire(&path, record(7, 1)).unwrap();
    assert_eq!((claim.handover(), claim.record()), (None, record(7, 1)));
}

#[test]
fn a_standby_stays_in_the_claim_until_it_is_cleared_or_a_guest_runs() {
    let _alone = alone();
    let dir = tempfile::tempdir().unwrap();
    let (path, token) = (dir.path().join("vm.claim"), std::num::NonZeroU64::new(77));
    let named = || Claim::inspect(&path).unwrap().0.standby;
    let mut claim = Claim::acquire(&path, record(1, 1)).unwrap();
    claim.name_standby(token).unwrap();
    claim.renew().unwrap();
    drop(claim);
    let mut claim = Claim::acquire(&path, record(2, 2)).unwrap();
    assert_eq!((claim.standby().unwrap(), named()), (token, token));
    claim.consume_handover().unwrap();
    assert_eq!(named(), None);
    claim.name_standby(token).unwrap();
    claim.name_standby(None).unwrap();
    claim.renew().unwrap();
    assert_eq!(named(), None);
    claim.name_standby(token).unwrap();
    drop(claim);
    Claim::acquire_within(Purpose::Run, &path, record(3, 1), Instant::now()).unwrap();
    assert_eq!(named(), None);
}
