//! Runs in a Linux guest and continuously checks the virtual machine. `check serve` and `check fetch HOST` are the
//! two ends of a connection with known content. `check disk DEVICE` exercises a disk, and `check disk-image FILE`
//! verifies its image afterwards. Without arguments it checks memory, registers and clocks:
//!
//! One thread per vCPU computes known results in its own memory and in registers, and all threads check the clocks.
//! A failure prints one line `FATAL …` and exits. Every 100 ms it prints `tick N mono_ms=… wall_s=… rounds=…`, with
//! consecutive numbers.
#![forbid(unsafe_code)]
// Printing is this program's purpose.
#![allow(clippy::print_stdout)]
// This program checks the machine's clock, so it must use it.
#![allow(clippy::disallowed_methods)]

mod disk;
mod float;
mod memory;
mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const TICK: Duration = Duration::from_millis(100);
const WORDS_PER_THREAD: usize = 1 << 20;

/// The latest time that any thread has seen, in nanoseconds since `start`.
struct Clock {
    start: Instant,
    latest: AtomicU64,
}

impl Clock {
    /// Reads the clock, and checks that it is not behind any time that another thread has already seen.
    fn read(&self) -> u64 {
        let before = self.latest.load(Ordering::SeqCst);
        let now = self.start.elapsed().as_nanos() as u64;
        if now < before {
            fatal(&format!("the monotonic clock went back from {before} to {now} ns"));
        }
        self.latest.fetch_max(now, Ordering::SeqCst);
        now
    }
}

fn fatal(what: &str) -> ! {
    println!("FATAL {what}");
    std::process::exit(1);
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = match words[..] {
        [] => {
            check_machine();
            Ok(())
        }
        ["serve"] => stream::serve(),
        ["fetch", host] => stream::fetch(host),
        ["disk", device] => disk::load(device),
        ["disk-image", file] => disk::verify(file),
        _ => Err("usage: check [serve | fetch HOST | disk DEVICE | disk-image FILE]".to_owned()),
    };
    if let Err(wrong) = outcome {
        fatal(&wrong);
    }
}

fn check_machine() {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let clock = Arc::new(Clock { start: Instant::now(), latest: AtomicU64::new(0) });
    let rounds = Arc::new(AtomicU64::new(0));
    for seed in 1..=threads as u64 {
        let (clock, rounds) = (Arc::clone(&clock), Arc::clone(&rounds));
        thread::spawn(move || work(seed, &clock, &rounds));
    }
    println!("check: {threads} threads");
    for tick in 1..=u64::MAX {
        let before = clock.read();
        thread::sleep(TICK);
        let slept = Duration::from_nanos(clock.read() - before);
        if slept < TICK {
            fatal(&format!("a sleep of {TICK:?} took {slept:?}"));
        }
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let (mono, rounds) = (clock.read() / 1_000_000, rounds.load(Ordering::SeqCst));
        println!("tick {tick} mono_ms={mono} wall_s={wall} rounds={rounds}");
    }
}

/// Checks memory and registers in an endless loop.
fn work(seed: u64, clock: &Clock, rounds: &AtomicU64) {
    let mut memory = memory::Pattern::new(seed, WORDS_PER_THREAD);
    loop {
        if let Err(wrong) = memory.check_and_advance() {
            fatal(&format!("thread {seed}: {wrong}"));
        }
        if let Err(wrong) = float::check(seed) {
            fatal(&format!("thread {seed}: {wrong}"));
        }
        clock.read();
        rounds.fetch_add(1, Ordering::SeqCst);
    }
}
