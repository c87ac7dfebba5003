//! Compares the migration downtime of pre-copy and stop-and-copy in the same run. A measurement, not a check:
//!
//! `cargo nextest run --release -p bellwether-vmm --run-ignored only --no-capture measure_pre_copy`
//!
//! `MEASURE_MIB=256,1024` sets the memory sizes, `MEASURE_PERCENT=0,10,50` the dirty rates as a percentage of plain
//! direct I/O throughput, and `MEASURE_MOVES=10` the number of migrations.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::{Config, Console, Vmm, disk};
use bellwether_proto::v1::{PreCopyRequest, SaveRequest, StopRequest};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;

/// Parses a comma-separated list of numbers from an environment variable.
fn numbers(name: &str, default: &str) -> Vec<u64> {
    let text = std::env::var(name).unwrap_or_else(|_| default.to_owned());
    text.split(',').map(|number| number.trim().parse().unwrap()).collect()
}

/// Measures the MiB/s that one thread writes with `O_DIRECT` and 4 MiB requests, including syncs.
fn writer_mib_s(directory: &Path) -> u64 {
    const REQUEST: usize = 4 << 20;
    const BYTES: u64 = 512 * MIB;
    let path = directory.join("plain-writer");
    let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).custom_flags(direct);
    let file = options.open(&path).unwrap();
    let mut buffer = bellwether_statefile::AlignedBuf::new(REQUEST);
    buffer.as_mut_slice().fill(0x5a);
    let begun = Instant::now();
    for at in (0..BYTES).step_by(REQUEST) {
        file.write_all_at(buffer.as_slice(), at).unwrap();
    }
    file.sync_data().unwrap();
    let rate = BYTES as f64 / begun.elapsed().as_secs_f64() / MIB as f64;
    std::fs::remove_file(path).unwrap();
    rate as u64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    StopAndCopy,
    PreCopy,
    /// Pre-copy, with a destination that prefetches.
    Tail,
}

const METHODS: [Method; 3] = [Method::StopAndCopy, Method::PreCopy, Method::Tail];

/// The measurements of one migration. Times are in microseconds.
struct Move {
    /// The downtime: the largest gap between two guest ticks, minus the normal tick interval.
    downtime: u64,
    /// The source's share of the downtime: stopping the guest, the final write, and sealing.
    source: u64,
    load: u64,
    predicted: u64,
    rounds: u64,
    written: u64,
    total: u64,
}

const TICK_MS: u64 = 2;
/// The number of ticks to read after a migration. It is more than the guest's output queue can hold, so it includes
/// ticks from after the downtime.
const TICKS_AFTER: usize = 400;

/// The timestamp of the last complete tick line.
fn last_tick(console: &Console) -> u64 {
    console.lines.iter().rev().find_map(|line| whole_tick(line)).unwrap()
}

/// The timestamp in a tick line, or `None` if the line is incomplete.
fn whole_tick(line: &str) -> Option<u64> {
    let words: Vec<_> = line.split_whitespace().collect();
    (words.len() == 4 && words[0] == "tick").then(|| words[2].parse().ok())?
}

async fn tick_ns(console: &mut Console) -> u64 {
    let line = console.wait_until("a whole tick", |line| whole_tick(line).is_some()).await;
    whole_tick(&line).unwrap()
}

/// Migrates the guest once. It then runs in the returned VMM.
async fn move_once(
    directory: &Path,
    config: &Config,
    mut vmm: Vmm,
    epoch: u64,
    method: Method,
) -> (Vmm, Move) {
    let begun = Instant::now();
    let mut target = Vmm::created(directory, config).await;
    let mut console = vmm.console().await;
    let (mut predicted, mut rounds, mut tailed) = (0, 0, None);
    if method != Method::StopAndCopy {
        let request = PreCopyRequest {
            directory: directory.display().to_string(),
            generation: epoch,
            finish_anyway: true,
            tell_pieces: method == Method::Tail,
            ..Default::default()
        };
        let mut stream = vmm.client.pre_copy(request).await.unwrap().into_inner();
        while let Some(progress) = stream.message().await.unwrap() {
            (predicted, rounds) = (progress.outage_us, u64::from(progress.round));
            assert_ne!(progress.phase, "ended", "{}", progress.reason);
            let is_ready = progress.phase == "ready";
            let mut behind = 0;
            if !progress.pieces.is_empty() {
                behind = target.load_ahead(progress).await.unwrap().loaded_bytes;
            }
            // Give up on a destination that never catches up.
            if is_ready && (behind <= 16 * MIB || begun.elapsed() > Duration::from_secs(60)) {
                break;
            }
        }
        tailed = Some(stream);
    }
    tick_ns(&mut console).await;
    let mut source = vmm.client.clone();
    let place = directory.display().to_string();
    let request = SaveRequest { directory: place, generation: epoch, ..Default::default() };
    let saving = tokio::spawn(async move { source.save(request).await });
    // A prefetching destination keeps loading until the source has sealed.
    while method == Method::Tail
        && !saving.is_finished()
        && let Some(stream) = &mut tailed
        && let Some(progress) = stream.message().await.unwrap()
    {
        target.load_ahead(progress).await.unwrap();
    }
    let saved = saving.await.unwrap().unwrap().into_inner();
    let (file, timings) = (saved.file.unwrap(), saved.timings.unwrap());
    let load = target.load(&file).await.unwrap().load_us;
    vmm.client.stop(StopRequest {}).await.unwrap();
    target.start_within(epoch, 1000, true).await.unwrap();
    console.read_to_end().await;
    let before = last_tick(&console);
    // The guest may first print ticks that it had queued before the pause. So measure the pause as the longest gap
    // between ticks, not as the gap before the first tick.
    let (mut console, mut ticks) = (target.console().await, vec![before]);
    for _ in 0..TICKS_AFTER {
        ticks.push(tick_ns(&mut console).await);
    }
    let gap = ticks.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    let moved = Move {
        downtime: gap.saturating_sub(TICK_MS * 1_000_000) / 1000,
        source: timings.stop_us + timings.save_us + timings.seal_us,
        load,
        predicted,
        rounds,
        written: timings.bytes_written / MIB,
        total: begun.elapsed().as_micros() as u64,
    };
    vmm.wait_exit().await;
    target.wait_memory().await;
    (target, moved)
}

fn quantiles(mut values: Vec<u64>) -> Value {
    values.sort_unstable();
    let at = |q: f64| values[((values.len() - 1) as f64 * q).ceil() as usize] as f64 / 1000.0;
    json!({"p50": at(0.5), "p99": at(0.99), "max": at(1.0)})
}

fn summary(moves: &[Move]) -> Value {
    let of = |field: fn(&Move) -> u64| quantiles(moves.iter().map(field).collect());
    json!({
        "moves": moves.len(),
        "outage_ms": of(|m| m.downtime), "source_ms": of(|m| m.source), "load_ms": of(|m| m.load),
        "predicted_ms": of(|m| m.predicted), "total_ms": of(|m| m.total),
        "rounds_max": moves.iter().map(|m| m.rounds).max(),
        "written_mib": moves.iter().map(|m| m.written).sum::<u64>() / moves.len() as u64,
    })
}

/// Migrates a guest of this size and dirty rate with each method in turn.
async fn cell(memory_mib: u64, dirty_mib_s: u64, moves: u64) -> Value {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let mut config = Config::new().with_disk(&disk);
    config.spec().memory_mib = memory_mib;
    config.spec().cmdline = format!(
        "tick_ms={TICK_MS} journal_ms=50 mem_mib={} fill=90 verify_mib_s=16 dirty_mib_s={dirty_mib_s}",
        memory_mib / 2
    );
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    vmm.console().await.wait_for("filled ").await;
    let mut moved = METHODS.map(|_| Vec::new());
    for index in 0..METHODS.len() * moves as usize {
        let method = index % METHODS.len();
        let epoch = index as u64 + 2;
        let (next, one) = move_once(directory.path(), &config, vmm, epoch, METHODS[method]).await;
        vmm = next;
        moved[method].push(one);
    }
    let mut console = vmm.console().await;
    console.send("verify-fill").await;
    console.wait_for("verified fill_mib=").await;
    console.wait_for("pattern ").await;
    let median = |moves: &[Move]| {
        let mut downtimes: Vec<_> = moves.iter().map(|m| m.downtime).collect();
        downtimes.sort_unstable();
        downtimes[downtimes.len() / 2].max(1) as f64
    };
    let [stop, pre, tail] = &moved;
    let ratio = |moves: &[Move]| (median(stop) / median(moves) * 10.0).round() / 10.0;
    json!({
        "memory_mib": memory_mib, "dirty_mib_s": dirty_mib_s,
        "stop_and_copy_over_pre_copy": ratio(pre), "stop_and_copy_over_tail": ratio(tail),
        "stop_and_copy": summary(stop), "pre_copy": summary(pre), "tail": summary(tail),
    })
}

#[tokio::test]
#[ignore = "a measurement"]
async fn measure_pre_copy() {
    let moves = numbers("MEASURE_MOVES", "5")[0];
    for memory_mib in numbers("MEASURE_MIB", "256,1024") {
        for percent in numbers("MEASURE_PERCENT", "0,10,50") {
            let writer = writer_mib_s(Path::new(env!("CARGO_TARGET_TMPDIR")));
            let mut cell = cell(memory_mib, writer * percent / 100, moves).await;
            cell["writer_mib_s"] = json!(writer);
            cell["dirty_percent"] = json!(percent);
            println!("{cell:#}");
        }
    }
}
