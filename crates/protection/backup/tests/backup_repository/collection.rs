//! Tests garbage collection, with a crash or concurrent work injected at each storage request in turn.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use bellwether_backup::{ErrorKind, Progress, Repository, Result, Tuning};
use parking_lot::Mutex;

use crate::memory::{Client, Target, outage};
use crate::support::*;

/// The random seeds of the chunks of each VM's disk. Deleting the backup of `old` leaves one pack unused and one mostly
/// unused.
fn seeds(vm: &str) -> Vec<u64> {
    match vm {
        "old" => (1..=8).collect(),
        "kept" => vec![1, 20],
        _ => vec![1, 2, 6, 30, 31, 32, 33, 34],
    }
}

fn with_garbage() -> (Target, Repository) {
    let target = Target::default();
    let (repository, _) = target.client(TUNING);
    let old = back_up(&repository, "old", &disk(seeds("old"))).unwrap();
    back_up(&repository, "kept", &disk(seeds("kept"))).unwrap();
    repository.delete(&old.id).unwrap();
    (target, repository)
}

/// Asserts that every listed backup can be restored, before and after a prune, and that the prune leaves no garbage.
/// Returns the number of backups.
#[track_caller]
fn assert_recovers(target: &Target, repository: &Repository) -> usize {
    let listing = repository.list().unwrap();
    assert!(listing.unreadable.is_empty() && listing.backups.iter().any(|it| it.vm == "kept"));
    let check = || {
        listing.backups.iter().for_each(|it| assert_restores(repository, it, &disk(seeds(&it.vm))))
    };
    check();
    prune(repository);
    check();
    let chunks = if listing.backups.len() == 1 { 2 } else { 9 };
    assert!(target.bytes("packs/") * 9 / 10 <= chunks * CHUNK + 5000, "{}", target.bytes("packs/"));
    for folder in ["condemned/", "pending/", "writers/", "heartbeats/"] {
        assert_eq!(target.count(folder), 0, "{folder}");
    }
    assert_eq!(repository.list().unwrap().backups, listing.backups);
    listing.backups.len()
}

type Fault = Arc<dyn Fn(bool) -> Result<()> + Send + Sync>;

/// Runs `work` repeatedly from the same state, and injects a fault one storage request later each time. Run N calls
/// `fault(true)` at the Nth request, and `fault(false)` at every later one. A backup writer's heartbeats are not
/// counted as requests, and fail unless `has_heartbeat` is set.
fn at_each_request(
    target: &Target,
    client: &Client,
    has_heartbeat: bool,
    fault: Fault,
    mut work: impl FnMut(),
) {
    let start = target.snapshot();
    for step in 0.. {
        target.revert(&start);
        let requests = Arc::new(AtomicUsize::new(0));
        let (count, fault) = (requests.clone(), fault.clone());
        client.intercept(move |operation, name| {
            if name.starts_with("heartbeats/") && matches!(operation, "put" | "reply") {
                return if has_heartbeat { Ok(()) } else { Err(outage()) };
            }
            let request = count.fetch_add(1, SeqCst);
            if request < step { Ok(()) } else { fault(request == step) }
        });
        work();
        if requests.load(SeqCst) <= step {
            assert!(step > 10);
            break;
        }
    }
}

fn crash() -> Fault {
    Arc::new(|_| Err(outage()))
}

fn once(action: impl Fn() + Send + Sync + 'static) -> Fault {
    Arc::new(move |is_now| {
        if is_now {
            action();
        }
        Ok(())
    })
}

#[test]
fn one_prune_frees_unused_space_and_repacks() {
    let (target, repository) = with_garbage();
    let before = target.bytes("packs/");
    let collected = prune(&repository);
    assert_eq!(collected.freed_bytes, before - target.bytes("packs/"));
    assert_eq!((target.bytes("packs/") / CHUNK, collected.deferred_bytes), (2, 0));
    let settled = target.snapshot();
    assert_eq!(assert_recovers(&target, &repository), 1);
    assert!(target.snapshot() == settled, "a prune without garbage changes nothing");

    repository.delete(&repository.list().unwrap().backups[0].id).unwrap();
    prune(&repository);
    assert_eq!(Vec::from_iter(target.snapshot().into_keys()), ["config", "config.copy"]);
}

#[test]
fn a_reader_survives_a_repack() {
    let (_, repository) = with_garbage();
    let kept = repository.list().unwrap().backups.remove(0);
    let reader = repository.reader(&kept.files[0]).unwrap();
    assert!(reader.read_at(CHUNK, CHUNK as usize).unwrap() == disk([20]));
    assert!(prune(&repository).freed_bytes > 0);
    assert!(reader.read_at(0, 2 * CHUNK as usize).unwrap() == disk(seeds("kept")));
}

#[test]
fn a_backup_that_crashes_at_any_request_is_complete_or_absent() {
    let (target, repository) = with_garbage();
    let (victim, client) = target.client(TUNING);
    at_each_request(&target, &client, false, crash(), || {
        let result = back_up(&victim, "new", &disk(seeds("new")));
        let listed = assert_recovers(&target, &repository);
        assert!(result.is_err() || listed == 2);
    });
}

#[test]
fn a_backup_that_reports_a_failed_request_is_absent() {
    let (target, repository) = with_garbage();
    let (victim, client) = target.client(TUNING);
    let fault = Arc::new(|is_now| if is_now { Err(outage()) } else { Ok(()) });
    at_each_request(&target, &client, false, fault, || {
        let result = back_up(&victim, "new", &disk(seeds("new")));
        assert_eq!(assert_recovers(&target, &repository), 1 + usize::from(result.is_ok()));
    });
}

#[test]
fn the_next_backup_reuses_the_packs_of_an_interrupted_one() {
    let target = Target::default();
    let ((victim, client), (repository, _)) = (target.client(TUNING), target.client(TUNING));
    let has_crashed = AtomicBool::new(false);
    client.intercept(move |_, name| {
        let is_index = name.starts_with("index/");
        if has_crashed.fetch_or(is_index, SeqCst) || is_index { Err(outage()) } else { Ok(()) }
    });
    assert!(back_up(&victim, "web", &disk(1..=9)).is_err());
    let backup = back_up(&repository, "web", &disk(1..=9)).unwrap();
    assert_eq!(backup.stored_bytes, 0);
    prune(&repository);
    assert_restores(&repository, &backup, &disk(1..=9));
}

#[test]
fn a_prune_that_crashes_at_any_request_loses_nothing() {
    let (target, repository) = with_garbage();
    let (victim, client) = target.client(TUNING);
    at_each_request(&target, &client, false, crash(), || {
        let _ = victim.collect_garbage(&Progress::default());
        back_up(&repository, "new", &disk(seeds("new"))).unwrap();
        assert_eq!(assert_recovers(&target, &repository), 2);
    });
}

#[test]
fn a_prune_at_any_request_of_a_backup_leaves_it_intact_or_fences_it() {
    for has_heartbeat in [true, false] {
        let (target, repository) = with_garbage();
        let ((writer, client), pruner) = (target.client(TUNING), repository.clone());
        let mut fenced = 0;
        at_each_request(
            &target,
            &client,
            has_heartbeat,
            once(move || drop(prune(&pruner))),
            || {
                let result = back_up(&writer, "new", &disk(seeds("new")));
                assert_eq!(assert_recovers(&target, &repository), 1 + usize::from(result.is_ok()));
                if let Err(error) = result {
                    assert_eq!(error.kind(), ErrorKind::Busy);
                    fenced += 1;
                }
            },
        );
        assert!(has_heartbeat || fenced > 5, "{fenced}");
    }
}

#[test]
fn a_manifest_that_arrives_after_its_writer_is_fenced_is_ignored() {
    let (target, repository) = with_garbage();
    let ((writer, client), pruner) = (target.client(TUNING), repository.clone());
    let has_crashed = AtomicBool::new(false);
    client.intercept(move |operation, name| {
        if has_crashed.load(SeqCst) || name.starts_with("heartbeats/") {
            return Err(outage());
        }
        if name.starts_with("backups/") && operation == "put" {
            assert!(prune(&pruner).freed_bytes > 10 * CHUNK);
            has_crashed.store(true, SeqCst);
        }
        Ok(())
    });
    let error = back_up(&writer, "new", &disk(seeds("new"))).unwrap_err();
    assert!(error.to_string().contains("unknown whether"), "{error}");
    assert_eq!(target.count("backups/"), 2);
    assert_eq!(assert_recovers(&target, &repository), 1);
    assert_eq!(target.count("backups/"), 1);
}

#[test]
fn a_backup_started_at_any_request_of_a_prune_is_intact() {
    let (target, repository) = with_garbage();
    let ((pruner, client), writer) = (target.client(TUNING), repository.clone());
    let fault = once(move || drop(back_up(&writer, "new", &disk(seeds("new"))).unwrap()));
    at_each_request(&target, &client, true, fault, || {
        prune(&pruner);
        assert_recovers(&target, &repository);
    });
}

#[test]
fn a_backup_that_starts_during_a_prune_and_outlasts_it_is_intact() {
    let (target, repository) = with_garbage();
    let ((pruner, client), writer) = (target.client(PATIENT), repository.clone());
    let running = Arc::new(Mutex::new(None));
    let slot = running.clone();
    let fault = once(move || *slot.lock() = Some(upload(&writer, &disk(seeds("new")))));
    at_each_request(&target, &client, true, fault, || {
        prune(&pruner);
        if let Some(writer) = running.lock().take() {
            writer.unwrap().commit(manifest("new")).unwrap();
        }
        assert_recovers(&target, &repository);
    });
}

#[test]
fn a_second_prune_at_any_request_of_a_prune_loses_nothing() {
    let (target, repository) = with_garbage();
    let ((first, client), second) = (target.client(TUNING), repository.clone());
    at_each_request(&target, &client, true, once(move || drop(prune(&second))), || {
        prune(&first);
        assert_recovers(&target, &repository);
    });
}

#[test]
fn space_is_freed_although_some_backup_is_always_running() {
    let (target, repository) = with_garbage();
    let repository = repository.with_tuning(PATIENT);
    let first = upload(&repository, &disk(seeds("new"))).unwrap();
    for _ in 0..2 {
        let collected = prune(&repository);
        assert!(
            collected.freed_bytes == 0 && collected.deferred_bytes > 3 * CHUNK,
            "{collected:?}"
        );
    }
    let second = repository.writer(None).unwrap();
    first.commit(manifest("new")).unwrap();
    assert!(prune(&repository).freed_bytes > 3 * CHUNK);
    drop(second);
    assert_eq!(assert_recovers(&target, &repository), 2);
}

#[test]
fn a_full_target_fails_the_backup_and_can_be_pruned() {
    let (target, repository) = with_garbage();
    target.set_capacity(Some(target.bytes("") + 2 * CHUNK));
    let error = back_up(&repository, "other", &disk(50..70)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Full);
    let full = target.bytes("");
    target.set_capacity(Some(full));
    prune(&repository);
    assert_eq!(target.bytes("packs/") / CHUNK, 2);
    // The new backup has as many chunks as were freed, and needs a little more space for its map, the hash tree that
    // lists those chunks.
    target.set_capacity(Some(full + CHUNK / 2));
    back_up(&repository, "new", &disk(seeds("new"))).unwrap();
    target.set_capacity(None);
    assert_eq!(assert_recovers(&target, &repository), 2);
}

#[test]
fn a_prune_removes_the_partial_pack_of_a_killed_writer() {
    let (directory, repository) = in_directory();
    let partial = directory.path().join(format!("tmp/0123.packs.{:032x}", 7));
    fs::write(&partial, "half a pack").unwrap();
    assert_eq!(prune(&repository.with_tuning(Tuning::default())).freed_bytes, 11);
    assert!(!partial.exists());
}
