//! Runs one job on several threads, which divide the work among themselves.

use std::panic::resume_unwind;
use std::thread;

/// Whether the thread that calls [`run`] shares in the work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The calling thread is one of the workers.
    Works,
    /// The calling thread only waits for the workers. Use this if its scheduling priority might be raised, because long
    /// work at that priority would delay other threads. The calling thread still does the work if no worker can be
    /// spawned.
    Waits,
}

/// Runs `work` on `threads` threads, waits for all of them, and returns the first error. If fewer threads can be
/// spawned, the work takes longer but is still completed.
pub(crate) fn run<E: Send>(
    name: &str,
    threads: usize,
    caller: Caller,
    work: impl Fn() -> Result<(), E> + Sync,
) -> Result<(), E> {
    let helpers = if caller == Caller::Works { threads.saturating_sub(1) } else { threads };
    thread::scope(|scope| {
        let spawn = |_| {
            let builder = thread::Builder::new().name(name.to_owned());
            builder.spawn_scoped(scope, &work).ok()
        };
        let helpers: Vec<_> = (0..helpers).map_while(spawn).collect();
        let is_needed = caller == Caller::Works || helpers.is_empty();
        let outcome = if is_needed { work() } else { Ok(()) };
        helpers.into_iter().fold(outcome, |outcome, helper| {
            outcome.and(helper.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn caller_is_a_worker_only_if_requested() {
        for (caller, is_among_them) in [(Caller::Works, true), (Caller::Waits, false)] {
            let (all, seen) = (Barrier::new(3), Mutex::new(HashSet::new()));
            let work = || {
                all.wait();
                seen.lock().insert(thread::current().id());
                Ok::<(), ()>(())
            };
            run("workers", 3, caller, work).unwrap();
            let seen = seen.into_inner();
            assert_eq!(seen.len(), 3);
            assert_eq!(seen.contains(&thread::current().id()), is_among_them);
        }
    }

    #[test]
    fn error_of_any_worker_is_returned() {
        let (all, asking) = (Barrier::new(2), thread::current().id());
        let fails_elsewhere = || {
            all.wait();
            if thread::current().id() == asking { Ok(()) } else { Err("no room") }
        };
        assert_eq!(run("workers", 2, Caller::Works, fails_elsewhere), Err("no room"));
        assert_eq!(run("workers", 0, Caller::Waits, || Err("alone")), Err("alone"));
    }
}
