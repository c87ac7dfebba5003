//! Removes what a test failover has created, and nothing else: VMs by their recorded IDs, networks by their recorded
//! names, and the volumes that name the test as their source.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::CLOCK_LEAD_MS_MAX;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication, Test, prepare_deletion};
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::{Place, State, TaskKind};
use bellwether_proto::v1;
use bellwether_types::VmId;
use futures::future::join_all;
use tokio::time::timeout;

use super::isolation::ORIGINAL_TAG;
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::{commit, files};
use crate::dr;
use crate::dr::plans::Runs;
use crate::network::service::delete_network;
use crate::scope::Requester;

const BY_TEST: &str = "a recovery test";
pub const ORIGINAL_ARRIVES: &str =
    "the test was ended, because an original is moving to this site and needs its MAC addresses";
/// How many times the clean-up asks to stop or delete a test VM, and how long it waits for the VM's task between
/// requests.
const REQUESTS_MAX: usize = 60;
const TASK_WAIT_MAX: Duration = Duration::from_secs(1);
/// For how long a new leader keeps a test that is long overdue by its own clock.
const EXPIRY_GRACE_MS: u64 = 3_600_000;

pub fn volume_source(test: &str) -> String {
    format!("recovery test {test}")
}

/// The original VMs whose MAC addresses are in use by the copies of a test.
pub fn originals_blocked(state: &State, test: &Test) -> Vec<VmId> {
    let mut originals = Vec::new();
    for id in &test.vms {
        if let Some(copy) = state.vms.get(id)
            && copy.spec.nics.iter().any(|nic| nic.mac.is_some())
            && let Some(tag) = copy.profile.tags.get(ORIGINAL_TAG)
            && let Ok(original) = tag.parse()
        {
            originals.push(original);
        }
    }
    originals
}

/// The test with the expiry that this leader applies. Its clock may be ahead of the one that dated the test, so it keeps
/// the test for the whole period again. If that is unknown, only a test that is long overdue shows a wrong clock.
pub fn with_grace(test: &Test, led_since_ms: u64) -> Test {
    let mut test = test.clone();
    if let Some(keep_ms) = test.keep_ms {
        test.expires_at = test.expires_at.max(led_since_ms.saturating_add(keep_ms));
    } else if test.expires_at != 0
        && led_since_ms.saturating_sub(test.expires_at) > CLOCK_LEAD_MS_MAX
    {
        test.expires_at = led_since_ms.saturating_add(EXPIRY_GRACE_MS);
    }
    test
}

/// The reason why a test failover should be removed now; `None` if it should stay.
pub fn why_over(state: &State, test: &Test, is_claimed: bool, now_ms: u64) -> Option<&'static str> {
    // A test has no expiry while it is being set up.
    let has_expiry = test.expires_at != 0;
    if !has_expiry && !is_claimed {
        return Some("the test was interrupted");
    }
    if has_expiry && test.expires_at <= now_ms {
        return Some("the test has expired");
    }
    for original in originals_blocked(state, test) {
        if state.replication_of(original).is_some_and(Replication::owns) {
            return Some(ORIGINAL_ARRIVES);
        }
    }
    None
}

/// Removes a test failover. A task that is still working on it fails with the reason `why`.
pub async fn end_test(controller: &Arc<Controller>, name: &str, why: &str) -> Result<(), Error> {
    let _claim = controller.part::<Runs>().take_over(name, why).await;
    remove(controller, name).await
}

/// Removes a test failover, with its VMs, volumes and networks. The caller must have exclusive access to the test, by
/// holding its `Claim` guard. If the removal fails, the test stays recorded as expired, so the leader tries again.
pub async fn remove(controller: &Arc<Controller>, name: &str) -> Result<(), Error> {
    let test = controller.state().dr.tests.get(name).cloned();
    let Some(test) = test else { return Ok(()) };
    // This commit is also a barrier. It is ordered after anything that a cancelled request proposed, so afterwards the
    // state shows everything that the test created.
    let expired = Test { expires_at: controller.clock.now_ms(), keep_ms: None, ..test.clone() };
    dr::change(controller, DrChange::SetTest { name: name.into(), test: expired }).await?;
    let mut deletions = Vec::new();
    for id in &test.vms {
        deletions.push(delete_vm(controller, *id));
    }
    for deleted in join_all(deletions).await {
        deleted?;
    }
    let volumes = volumes_of(&controller.state(), name);
    for path in volumes {
        unless_in_use(name, files::delete_volume(controller, &path).await)?;
    }
    let cluster = Requester::cluster();
    for network in test.networks {
        let deleted =
            delete_network(controller, &cluster, v1::NetworkRequest { name: network }).await;
        unless_in_use(name, deleted.map(drop))?;
    }
    dr::change(controller, DrChange::EndTest { name: name.into() }).await.map(drop)
}

fn volumes_of(state: &State, test: &str) -> Vec<String> {
    let source = volume_source(test);
    let mut paths = Vec::new();
    for (path, volume) in &state.catalog.volumes {
        if volume.source == source && volume.state != VolumeState::Deleting {
            paths.push(path.clone());
        }
    }
    paths
}

/// Ignores the error if a disk or network could not be deleted because it is in use. An operator has given it to
/// another VM, so it must stay.
fn unless_in_use(test: &str, deleted: Result<(), Error>) -> Result<(), Error> {
    match deleted {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == ErrorKind::Refused => {
            tracing::warn!(test, why = error.message(), "a part of a recovery test is kept");
            Ok(())
        }
        deleted => deleted,
    }
}

/// The next command for removing a test VM: stop it, remove its checkpoints, or delete it. `None` once the VM is gone.
fn next_removal(state: &State, id: VmId) -> Option<Change> {
    let vm = state.vms.get(&id)?;
    let kind = match vm.place {
        Place::Runner(_) | Place::Revoked(_) => TaskKind::Stop,
        Place::Stopped | Place::Sealed { .. } => {
            if let Some(preparation) = prepare_deletion(state, vm) {
                return Some(preparation);
            }
            TaskKind::Delete
        }
    };
    Some(Change::BeginTask(TaskRequest { vm: id, kind, node: None, by: BY_TEST.into() }))
}

async fn delete_vm(controller: &Controller, id: VmId) -> Result<(), Error> {
    for _ in 0..REQUESTS_MAX {
        let Some(change) = next_removal(&controller.state(), id) else { return Ok(()) };
        let task_of = |state: &State| state.vms.get(&id).and_then(|vm| vm.task);
        let was_busy = task_of(&controller.state()).is_some();
        let begun = commit(controller, change).await;
        let is_busy = was_busy || task_of(&controller.state()).is_some();
        if let Err(error) = begun
            && !is_busy
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
        let idle = commit::until_true(controller, |state| task_of(state).is_none());
        timeout(TASK_WAIT_MAX, idle).await.unwrap_or(Ok(()))?;
    }
    let name = controller.state().vm_name(id);
    Err(Error::refused(format!(
        "VM {name} is still being stopped or deleted; see `bell task list`"
    )))
}

#[cfg(test)]
mod tests {
    use bellwether_core::storage::catalog::VolumeKind;
    use bellwether_types::Mac;
    use bellwether_types::vm::NicSpec;

    use super::super::fixtures::{id, vm};
    use super::super::isolation::bare_copy;
    use super::*;
    use crate::storage::new_volumes::volume;

    #[test]
    fn a_test_is_over_once_it_is_abandoned_or_has_expired() {
        let state = State::default();
        for (expires_at, is_claimed, is_over) in
            [(0, true, false), (0, false, true), (11, false, false), (10, false, true)]
        {
            let test = Test { expires_at, ..Test::default() };
            assert_eq!(why_over(&state, &test, is_claimed, 10).is_some(), is_over, "{expires_at}");
        }
    }

    #[test]
    fn a_leader_whose_clock_is_ahead_does_not_end_a_test_at_once() {
        let day = 86_400_000;
        let expiry =
            |expires_at| with_grace(&Test { expires_at, ..Test::default() }, day).expires_at;
        assert_eq!([0, 1, day - 1].map(expiry), [0, day + EXPIRY_GRACE_MS, day - 1]);
    }

    #[test]
    fn no_leader_ends_a_test_before_its_period_has_passed() {
        let day = 86_400_000;
        let test = Test { expires_at: 3 * day, keep_ms: Some(2 * day), ..Test::default() };
        let expiry = |led_since_ms| with_grace(&test, led_since_ms).expires_at;
        assert_eq!(expiry(0), 3 * day, "this leader began the test");
        assert_eq!([2 * day, 30 * day].map(expiry), [4 * day, 32 * day]);
    }

    #[test]
    fn a_test_copy_blocks_its_original_only_if_it_has_the_same_mac_address() {
        let (mut state, test) = (State::default(), Test { vms: [id(2)].into(), ..Test::default() });
        let mut copy = bare_copy(&state, &vm(1, "web"), id(2), "t");
        for (mac, blocked) in [(None, vec![]), (Some(Mac::of(id(1), 0)), vec![id(1)])] {
            copy.spec.nics = vec![NicSpec { mac, ..NicSpec::on("br0") }];
            state.vms.insert(copy.id, copy.clone());
            assert_eq!(originals_blocked(&state, &test), blocked);
        }
    }

    #[test]
    fn volumes_of_other_tests_and_of_operators_are_left_alone() {
        let mut state = State::default();
        for (path, source) in
            [("/a", volume_source("t")), ("/b", volume_source("t2")), ("/c", "VM web-test".into())]
        {
            state.catalog.volumes.insert(path.into(), volume(VolumeKind::Disk, "d", "", &source));
        }
        assert_eq!(volumes_of(&state, "t"), ["/a"]);
    }
}
