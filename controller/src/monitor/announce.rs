//! Raises an event when one of a VM's protections stops being ready, and when it is
//! ready again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::readiness::{BATCH_MAX, Protection, ReadinessChange, Status, Survey};
use bellwether_core::{State, version};
use bellwether_types::VmId;
use tokio::time::{Instant, sleep};

use super::protection::Protections;
use super::{blocking, scan};
use crate::base::controller::Controller;
use crate::base::pace::with_cpu_time;
use crate::vms::readiness;

const INTERVAL: Duration = Duration::from_secs(5);
/// The sleep after each scan of the VMs lasts at least the scan's CPU time multiplied by this factor.
const SLEEP_FACTOR: u32 = 50;
/// How long a VM's protection must remain `NotReady` before an event reports that. The delay is
/// longer than the interruption that a migration or a controller restart causes.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// The VMs whose protection is not ready or is unknown, and for which no event has been raised yet.
type Failing = BTreeMap<VmId, Failure>;

struct Failure {
    /// True if the protection is not ready, and false if its status is unknown.
    is_certain: bool,
    /// When that status was first seen.
    since: Instant,
}

/// How long the status of a VM's protection may be unknown before an event reports that. It is longer than a new leader
/// takes to test the readiness of every VM.
fn unknown_max(state: &State) -> Duration {
    Duration::from_secs(100) + Duration::from_millis(Survey::retest_ms(state))
}

pub async fn watch_protections(controller: &Arc<Controller>) {
    let mut failing: BTreeMap<Protection, Failing> = BTreeMap::new();
    let mut rest = INTERVAL;
    loop {
        sleep(INTERVAL.max(std::mem::take(&mut rest))).await;
        if controller.state().version < version::READINESS {
            continue;
        }
        for protection in Protection::ALL {
            let scanner = Arc::clone(controller);
            let before = failing.remove(&protection).unwrap_or_default();
            let scan = move || with_cpu_time(|| compare(&scanner, protection, &before));
            let Ok(((still, change), cost)) = blocking(scan).await else { continue };
            rest += cost * SLEEP_FACTOR;
            failing.insert(protection, still);
            if let Some(change) = change {
                readiness::commit(controller, change).await;
            }
        }
    }
}

/// Compares each VM's status for one kind of protection with the status that the VM's last event reported. Returns the
/// failing VMs that have no event yet, and the change that announces the differences, if one is due.
fn compare(
    controller: &Arc<Controller>,
    protection: Protection,
    before: &Failing,
) -> (Failing, Option<ReadinessChange>) {
    let protections = Protections::new(controller);
    let now = Instant::now();
    let mut lost = Vec::new();
    let mut regained = Vec::new();
    let mut ended = Vec::new();
    let mut failing = Failing::new();
    scan::each_vm(controller, |state, vm, _, _| {
        let is_announced = state.readiness.announced.contains(&(vm.id, protection));
        match protections.status(state, vm, protection) {
            status @ (Status::NotReady(_) | Status::Unknown(_)) if !is_announced => {
                let is_certain = matches!(status, Status::NotReady(_));
                let since = match before.get(&vm.id) {
                    Some(earlier) if earlier.is_certain == is_certain => earlier.since,
                    _ => now,
                };
                failing.insert(vm.id, Failure { is_certain, since });
                let delay = if is_certain { LOST_AFTER } else { unknown_max(state) };
                if now - since >= delay {
                    lost.push((vm.id, status.detail().to_owned()));
                }
            }
            Status::Ready(_) if is_announced => regained.push(vm.id),
            Status::Off(_) if is_announced => ended.push(vm.id),
            _ => {}
        }
    });
    let state = controller.state();
    for (vm, announced) in state.readiness.announced.iter() {
        if *announced == protection && !state.vms.contains_key(vm) {
            ended.push(*vm);
        }
    }
    lost.truncate(BATCH_MAX);
    regained.truncate(BATCH_MAX);
    ended.truncate(BATCH_MAX);
    if lost.is_empty() && regained.is_empty() && ended.is_empty() {
        return (failing, None);
    }
    (failing, Some(ReadinessChange::Announce { protection, lost, regained, ended }))
}
