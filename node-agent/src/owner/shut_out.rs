//! Shuts a failed runner out of an NFS storage, so that its successor need not wait for the server's lease.
//!
//! The agent first watches the claim, to see that the runner has stopped writing it. If that watch fails, the new VMM
//! waits for the old locks, as it does on any other storage.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellwether_agent_core::Stamped;
use bellwether_agent_steps::Failure;
use bellwether_claim::claim_path;
use bellwether_claim::ownership::{self, ObservedClaim};
use bellwether_lease::promise::{Holder, QuietWatch};
use bellwether_types::Epoch;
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

/// The files whose owner is changed to fence a VM's old runner.
#[derive(Clone)]
struct Files {
    /// The storage that has the claim.
    root: PathBuf,
    storages: Vec<PathBuf>,
    claim: PathBuf,
    writable: Vec<PathBuf>,
}

/// Shuts out the holder of the VM's claim if that holder has stopped writing. Returns true if the holder was shut out.
/// This must happen before the new VMM opens its disks, or before a standby opens them again.
pub(super) async fn if_quiet(
    host: &VmHost,
    order: &Stamped,
    (storage, pause_ms): (&Path, u32),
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
    let quiet = quiet_holder(&files, order.epoch, pause_ms);
    let watch = async { Ok(tonic::Response::new(quiet.await)) };
    let watched = match host.call(order, at_most, watch).await {
        Ok(watched) => watched.map_err(|failure| failure.status.message),
        Err(CallError::Timeout { .. }) => Err("the storage answers too slowly".to_owned()),
        Err(released) => return Err(released.into()),
    };
    let warn = |reason: &String| {
        tracing::warn!(vm_id = %host.vm, reason, "cannot watch the claim; waiting for its lock");
    };
    let Ok(Some(holder)) = watched.inspect_err(warn) else { return Ok(false) };
    let change = move || Ok(ownership::shut_out(&files.storages, &files.claim, &files.writable)?);
    // An error or timeout must fail the Prepare. The change of owner may still be in progress, and would then shut out
    // the new VMM too.
    within(CHANGE_MAX, &claim, change).await?;
    tracing::warn!(vm_id = %host.vm, epoch = %holder, "shut a silent runner out of the storage");
    Ok(true)
}

/// If an earlier runner holds the claim and can be fenced by ownership, watches the claim. Returns that runner's epoch
/// once it has not written for long enough.
async fn quiet_holder(files: &Files, ours: Epoch, pause_ms: u32) -> Result<Option<Epoch>, Failure> {
    let Files { storages, claim, writable, .. } = files.clone();
    let applies = move || {
        let applies = ownership::applies(&storages, &claim, &writable);
        applies.map_err(|source| StorageError::Io { operation: "examine", path: claim, source })
    };
    // Watching the claim only serves to shut the old runner out by ownership, so skip it if these files do not support
    // that. The new VMM then locks whole files, which conflicts with the old runner's locks, so it has to wait for
    // those anyway.
    if !on_storage(&files.claim, applies).await? {
        return Ok(None);
    }
    watch_holder(ours, pause_ms, || look(&files.root, &files.claim)).await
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
