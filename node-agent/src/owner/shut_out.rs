//! Shuts a failed runner out of an NFS storage, so that its successor need not wait for the server's lease.
//!
//! The agent first watches the claim, to see that the runner has stopped writing it. If that watch fails, the new VMM
//! waits for the old locks, as it does on any other storage. If the claim is on CephFS, the agent waits for the eviction
//! to free it instead, and then shuts the runner out of its disks on NFS.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellwether_agent_core::Stamped;
use bellwether_agent_steps::Failure;
use bellwether_claim::claim_path;
use bellwether_claim::ownership::{self, ObservedClaim, Scope};
use bellwether_lease::promise::{Holder, QuietWatch};
use bellwether_types::{Epoch, VmId};
use tokio::sync::{Mutex, Semaphore};

use super::VmHost;
use super::files::{on_storage, within};
use crate::clock;
use crate::storage::StorageError;
use crate::vmm::CallError;

/// Before the holder of a claim is shut out, the claim is watched to see whether the holder has stopped writing it. The
/// watch lasts at most twice `pause_ms` plus this margin. One `pause_ms` is not enough, because a slow read restarts
/// the measurement. The leader's timeout for Prepare covers this whole watch plus [`CHANGE_MAX`], the timeout for
/// changing the files' owner.
const WATCH_EXTRA: Duration = Duration::from_secs(2);
const CHANGE_MAX: Duration = Duration::from_secs(8);
/// The interval between looks at a claim that an eviction is about to free.
const EVICTION_POLL: Duration = Duration::from_millis(100);

/// The files whose owner is changed to fence a VM's old runner.
#[derive(Clone)]
struct Files {
    /// The storage that has the claim.
    root: PathBuf,
    storages: Vec<PathBuf>,
    claim: PathBuf,
    writable: Vec<PathBuf>,
}

/// A runner to shut out, and the disks whose owner is changed.
struct Silent {
    epoch: Epoch,
    disks: Vec<PathBuf>,
}

/// Shuts out the holder of the VM's claim if that holder has stopped writing. Returns true if the holder was shut out.
/// This must happen before the new VMM opens its disks, or before a standby opens them again.
pub(super) async fn if_quiet(
    host: &VmHost,
    order: &Stamped,
    storage: &Path,
    pause_ms: u32,
    storages: &[PathBuf],
    writable: Vec<PathBuf>,
) -> Result<bool, Failure> {
    if storages.is_empty() {
        return Ok(false);
    }
    let claim = claim_path(storage, host.vm);
    let files = Files {
        root: storage.to_owned(),
        storages: storages.to_vec(),
        claim: claim.clone(),
        writable,
    };
    let at_most = Duration::from_millis(pause_ms.into()) * 2 + WATCH_EXTRA;
    let quiet = quiet_holder(&files, host.vm, order.epoch, pause_ms);
    let watch = async { Ok(tonic::Response::new(quiet.await)) };
    let watched = match host.call(order, at_most, watch).await {
        Ok(watched) => watched.map_err(|failure| failure.status.message),
        Err(CallError::Timeout { .. }) => Err("the storage answers too slowly".to_owned()),
        Err(released) => return Err(released.into()),
    };
    let warn = |reason: &String| {
        tracing::warn!(vm_id = %host.vm, reason, "cannot watch the claim; waiting for its lock");
    };
    let Ok(Some(Silent { epoch, disks })) = watched.inspect_err(warn) else { return Ok(false) };
    let change = move || Ok(ownership::shut_out(&files.storages, &files.claim, &disks)?);
    // An error or timeout must fail the Prepare. The change of owner may still be in progress, and would then shut out
    // the new VMM too.
    within(CHANGE_MAX, &claim, change).await?;
    tracing::warn!(vm_id = %host.vm, %epoch, "shut a silent runner out of the storage");
    Ok(true)
}

/// If an earlier runner can be fenced by ownership, watches the claim. Returns that runner once it has not written for
/// long enough, or has lost the claim.
async fn quiet_holder(
    files: &Files,
    vm: VmId,
    ours: Epoch,
    pause_ms: u32,
) -> Result<Option<Silent>, Failure> {
    let Files { storages, claim, writable, .. } = files.clone();
    let scope = move || {
        let scope = ownership::scope(&storages, &claim, &writable);
        scope.map_err(|source| StorageError::Io { operation: "examine", path: claim, source })
    };
    match on_storage(&files.claim, scope).await? {
        // The new VMM locks whole files, which conflicts with the old runner's locks, so it has to wait for those anyway.
        Scope::Nothing => Ok(None),
        Scope::ClaimAndDisks => {
            let epoch = watch_holder(ours, pause_ms, || look(&files.root, &files.claim)).await?;
            Ok(epoch.map(|epoch| Silent { epoch, disks: files.writable.clone() }))
        }
        Scope::Disks => await_eviction(ours, || look_at_disks(files, vm)).await,
    }
}

/// The state of a VM whose claim is on CephFS.
struct HeldDisks {
    /// The disks on NFS that a runner of the VM holds.
    disks: Vec<PathBuf>,
    /// The claim; `None` while it is locked.
    free_claim: Option<ObservedClaim>,
}

/// Waits until the runner that holds disks has lost its claim. Returns `None` if no runner holds any.
async fn await_eviction<F>(
    ours: Epoch,
    mut look: impl FnMut() -> F,
) -> Result<Option<Silent>, Failure>
where
    F: Future<Output = Result<HeldDisks, Failure>>,
{
    loop {
        let HeldDisks { disks, free_claim } = look().await?;
        if disks.is_empty() {
            return Ok(None);
        }
        if let Some(claim) = free_claim {
            // Without a promise, only the locks show that the guest has stopped. The claim has our own epoch if a standby
            // has already tried the locks.
            let may_shut_out = claim.promise.is_some() && claim.epoch <= ours;
            return Ok(may_shut_out.then_some(Silent { epoch: claim.epoch, disks }));
        }
        tokio::time::sleep(EVICTION_POLL).await;
    }
}

async fn look_at_disks(files: &Files, vm: VmId) -> Result<HeldDisks, Failure> {
    let Files { storages, claim, writable, .. } = files.clone();
    let look = move || {
        let disks = ownership::disks_held_by(vm, &storages, &writable).map_err(|source| {
            StorageError::Io { operation: "examine the disks of", path: claim.clone(), source }
        })?;
        let free_claim =
            if disks.is_empty() { None } else { ownership::observe_free_claim(&claim)? };
        Ok(HeldDisks { disks, free_claim })
    };
    on_storage(&files.claim, look).await
}

/// Reads the claim repeatedly with `look`. Returns the holder's epoch if the claim stays unchanged for the duration of
/// the holder's pause promise, or for `pause_ms` if the claim records no promise.
async fn watch_holder<F>(
    ours: Epoch,
    pause_ms: u32,
    mut look: impl FnMut() -> F,
) -> Result<Option<Epoch>, Failure>
where
    F: Future<Output = Result<Option<ObservedClaim>, Failure>>,
{
    let Some(first) = look().await?.filter(|it| it.epoch < ours) else { return Ok(None) };
    let pause_ms = first.promise.map_or(pause_ms, |promise| promise.pause_ms);
    let mut watch = QuietWatch::new(pause_ms, first.serial, clock::now().boot_ns);
    loop {
        tokio::time::sleep(Duration::from_millis(watch.interval_ms().into())).await;
        let Some(seen) = look().await? else { return Ok(None) };
        match watch.see(seen.serial, clock::now().boot_ns) {
            Holder::Undecided => {}
            Holder::Writing => return Ok(None),
            Holder::Quiet => return Ok(Some(first.epoch)),
        }
    }
}

/// Reads the claim and, if it has a holder, also makes a test write to the storage. If the storage is stalling the
/// holder's writes, it stalls the test write too, and this call is slow. The caller can therefore tell a stalled
/// storage from a dead holder.
async fn look(root: &Path, claim: &Path) -> Result<Option<ObservedClaim>, Failure> {
    static TEST_WRITES: SharedWrites = SharedWrites::new();
    let (storage, path) = (root.to_owned(), claim.to_owned());
    let seen = on_storage(claim, move || Ok(ownership::observe_claim(&path)?)).await?;
    if seen.is_some() {
        let write = move || {
            let _a_refusal_is_an_answer_too = ownership::write_like_a_holder(&storage);
            Ok(())
        };
        TEST_WRITES.run(root, on_storage(claim, write)).await?;
    }
    Ok(seen)
}

/// Lets the watches of many VMs share their test writes. Each write is synced, so a hundred of them in each round would
/// make the storage look stalled.
struct SharedWrites {
    turns: Semaphore,
    /// The storage and the start time of the last write that has completed.
    last: Mutex<Option<(PathBuf, Instant)>>,
}

impl SharedWrites {
    /// Several writes run at once, because waiting for a turn lengthens a watch's round.
    const AT_ONCE: usize = 4;

    const fn new() -> Self {
        Self { turns: Semaphore::const_new(Self::AT_ONCE), last: Mutex::const_new(None) }
    }

    /// Returns once a write to `storage` that began after this call has completed. It runs `write` if there is none.
    async fn run<E>(
        &self,
        storage: &Path,
        write: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let called = Instant::now();
        let _turn = self.turns.acquire().await;
        let last = self.last.lock().await.clone();
        if !last.is_some_and(|(written, began)| written == storage && began > called) {
            let began = Instant::now();
            write.await?;
            *self.last.lock().await = Some((storage.to_owned(), began));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bellwether_types::PausePromise;

    use super::*;

    /// Runs `watch_holder` as epoch `ours` on a simulated claim that epoch 3 holds. Successive reads of the claim
    /// return the serial numbers in `serials`, and then repeat the last one. `None` stands for a claim without a
    /// holder.
    async fn watched(ours: u64, serials: &[Option<u64>]) -> Option<Epoch> {
        let promise = Some(PausePromise { pause_ms: 200, beyond_lease_ms: 0 });
        let mut serials = serials.iter().chain(serials.last().into_iter().cycle());
        let look = || {
            let serial = *serials.next().unwrap();
            std::future::ready(Ok(serial.map(|serial| ObservedClaim {
                epoch: Epoch(3),
                serial,
                promise,
            })))
        };
        watch_holder(Epoch(ours), 1, look).await.unwrap()
    }

    /// Whether epoch 4 shuts out a runner that holds `disks`, while the claim goes through the states in `claims`.
    async fn shuts_out(disks: &[&str], claims: &[Option<ObservedClaim>]) -> bool {
        let mut claims = claims.iter();
        let look = || {
            let disks = disks.iter().map(PathBuf::from).collect();
            std::future::ready(Ok(HeldDisks { disks, free_claim: *claims.next().unwrap() }))
        };
        await_eviction(Epoch(4), look).await.unwrap().is_some()
    }

    #[tokio::test]
    async fn disks_on_nfs_change_owner_only_once_the_claim_on_ceph_is_free_and_has_a_promise() {
        let promise = Some(PausePromise { pause_ms: 200, beyond_lease_ms: 0 });
        let free = ObservedClaim { epoch: Epoch(3), serial: 7, promise };
        assert!(shuts_out(&["/nfs/a"], &[None, Some(free)]).await);
        assert!(!shuts_out(&[], &[None]).await, "no disk is held");
        let later = ObservedClaim { epoch: Epoch(5), ..free };
        for refused in [later, ObservedClaim { promise: None, ..free }] {
            assert!(!shuts_out(&["/nfs/a"], &[None, Some(refused)]).await);
        }
    }

    #[tokio::test]
    async fn watches_share_a_successful_write_that_began_after_their_read() {
        // The first writes begin before the other watches ask, so they serve only their own.
        for (outcome, expected) in [(Ok(()), 5..=8), (Err(()), 20..=20)] {
            let (shared, writes) = (SharedWrites::new(), Cell::new(0));
            let write = async || {
                tokio::task::yield_now().await;
                writes.set(writes.get() + 1);
                outcome
            };
            let watches = (0..20).map(|_| shared.run(Path::new("/storage"), write()));
            assert_eq!(futures::future::join_all(watches).await, [outcome; 20]);
            assert!(expected.contains(&writes.get()), "{writes:?}");
        }
    }

    #[tokio::test]
    async fn only_an_earlier_claim_holder_that_is_silent_for_its_promised_time_is_shut_out() {
        let begun = Instant::now();
        assert_eq!(watched(4, &[Some(7)]).await, Some(Epoch(3)));
        assert!(begun.elapsed() >= Duration::from_millis(200));
        assert_eq!(watched(3, &[Some(7)]).await, None, "it is not an earlier runner");
        assert_eq!(watched(4, &[Some(7), Some(7), Some(8)]).await, None, "it wrote");
        assert_eq!(watched(4, &[Some(7), None]).await, None, "it released the claim");
    }
}
