//! Pins, against deletions by another cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bellwether_backup::{ErrorKind, Pin};
use parking_lot::Mutex;

use crate::memory::{Target, outage};
use crate::support::*;

#[test]
fn a_pin_that_succeeds_at_any_step_of_a_deletion_keeps_the_backup() {
    let target = Target::default();
    let ((restorer, _), (pruner, client)) = (target.client(TUNING), target.client(TUNING));
    let backup = back_up(&restorer, "web", &disk([1])).unwrap();
    let pin = Pin { backup: backup.id.clone(), cluster: "west".into() };
    let (before, mut outcomes) = (target.snapshot(), Vec::new());
    for step in 0.. {
        target.revert(&before);
        let (requests, pinned) = (AtomicUsize::new(0), Arc::new(Mutex::new(None)));
        let (other, wanted, result) = (restorer.clone(), pin.clone(), pinned.clone());
        client.intercept(move |_, _| {
            if requests.fetch_add(1, SeqCst) == step {
                *result.lock() = Some(other.pin(&wanted));
            }
            Ok(())
        });
        let kept_by = pruner.delete_unless_pinned(&backup.id, "east").unwrap();
        let Some(pinned) = pinned.lock().take() else { break };
        match &pinned {
            Ok(()) => {
                assert_eq!(kept_by.as_ref(), Some(&pin));
                prune(&restorer);
                assert_restores(&restorer, &restorer.manifest(&backup.id).unwrap(), &disk([1]));
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
        }
        assert_eq!(target.count("deleting/"), 0);
        outcomes.push(pinned.is_ok());
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
}

#[test]
fn the_mark_of_an_interrupted_deletion_lasts_as_long_as_its_backup() {
    let target = Target::default();
    let ((repository, _), (pruner, client)) = (target.client(TUNING), target.client(TUNING));
    let backup = back_up(&repository, "web", &disk([1])).unwrap();
    client.intercept(|operation, _| if operation == "delete" { Err(outage()) } else { Ok(()) });
    pruner.delete_unless_pinned(&backup.id, "east").unwrap_err();
    prune(&repository);
    let pin = Pin { backup: backup.id.clone(), cluster: "west".into() };
    assert_eq!(repository.pin(&pin).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(repository.delete_unless_pinned(&backup.id, "west").unwrap(), None);
    prune(&repository);
    assert_eq!((target.count("backups/"), target.count("deleting/")), (0, 0));
}
