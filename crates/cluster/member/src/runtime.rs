//! The async runtime of a controller or agent.

use std::io;
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread::available_parallelism;

use bellwether_schedule::be_prompt;
use tokio::runtime::{Builder, Runtime};

/// Starts an async runtime whose threads get a CPU promptly, even on a host with busy guests. Leases, elections and
/// migrations depend on that. The calling thread gets the same priority.
///
/// Threads for blocking work keep normal priority, because they may read, encode or compress for a long time.
pub fn start_runtime() -> io::Result<Runtime> {
    be_prompt();
    let workers = available_parallelism().map_or(1, NonZero::get);
    let (started, (ready_tx, ready_rx)) = (AtomicUsize::new(0), mpsc::channel());
    let make_prompt = move || {
        if started.fetch_add(1, Ordering::Relaxed) < workers {
            be_prompt();
            let _sent = ready_tx.send(());
        }
    };
    let mut builder = Builder::new_multi_thread();
    // An unoptimized build needs more than tokio's 2 MiB. Only the pages in use take memory.
    builder.thread_stack_size(8 << 20);
    let runtime =
        builder.worker_threads(workers).enable_all().on_thread_start(make_prompt).build()?;
    // Wait until every worker has raised its priority. `make_prompt` assumes that the runtime's first threads are its
    // workers. That holds because no blocking task can be spawned before this function returns.
    ready_rx.iter().take(workers).for_each(drop);
    Ok(runtime)
}

#[cfg(test)]
mod tests {
    use bellwether_schedule::{Policy, be_on_time, policy};

    use super::*;

    #[test]
    fn workers_get_real_time_priority_and_blocking_threads_do_not() {
        let allowed = std::thread::spawn(|| be_on_time(1).is_ok()).join().unwrap();
        let expected = if allowed { Policy::RealTime } else { Policy::Other };
        let runtime = std::thread::spawn(|| start_runtime().unwrap()).join().unwrap();
        let (task, blocking) = runtime.block_on(async {
            let task = tokio::spawn(async { policy().unwrap() }).await.unwrap();
            (task, tokio::task::spawn_blocking(|| policy().unwrap()).await.unwrap())
        });
        assert_eq!((task, blocking), (expected, Policy::Other));
    }
}
