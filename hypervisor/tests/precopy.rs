//! Pre-copy of a running guest that verifies its own memory. The tests send the same requests as an agent.

mod direct;
mod standby;

use std::path::Path;
use std::time::Duration;

use crate::common::{Config, LONG, Vmm, assert_refused, disk};
use bellwether_proto::v1::{
    AbortPreCopyRequest, AcknowledgeRequest, LoadAheadRequest, PreCopyProgress, PreCopyRequest,
    SampleDirtyRateRequest, SaveReply, SaveRequest, StateFile,
};
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

const MIB: u64 = 1 << 20;
/// The maximum throttling, as the percentage of time for which the guest is paused.
const SLOWED_MAX: u32 = 90;

/// A 128 MiB guest that keeps rewriting and verifying its memory, with its disk and its directory.
struct Busy {
    directory: TempDir,
    config: Config,
    vmm: Vmm,
}

impl Busy {
    async fn new(dirty_mib_s: u64) -> Self {
        Self::with(dirty_mib_s, |_, _| ()).await
    }

    async fn with(dirty_mib_s: u64, adapt: impl FnOnce(&mut Config, &Path)) -> Self {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let disk = disk(directory.path(), "disk.raw", 8 * MIB);
        let mut config = Config::new().with_disk(&disk);
        config.spec().memory_mib = 128;
        config.spec().cmdline =
            format!("tick_ms=10 journal_ms=20 mem_mib=48 fill=50 dirty_mib_s={dirty_mib_s}");
        adapt(&mut config, directory.path());
        let vmm = Vmm::running(directory.path(), &config, 1).await;
        let mut this = Self { directory, config, vmm };
        this.vmm.console().await.wait_for("filled ").await;
        this
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn request(&self, generation: u64) -> PreCopyRequest {
        PreCopyRequest {
            directory: self.path().display().to_string(),
            generation,
            finish_anyway: true,
            ..Default::default()
        }
    }

    async fn pre_copy(
        &mut self,
        request: PreCopyRequest,
    ) -> Result<Streaming<PreCopyProgress>, Status> {
        Ok(self.vmm.client.pre_copy(request).await?.into_inner())
    }

    /// Limits the size of this VMM's files. `None` removes the limit.
    fn limit_files(&self, bytes: Option<u64>) {
        let pid = rustix::process::Pid::from_child(&self.vmm.child);
        let limit = rustix::process::Rlimit { current: bytes, maximum: None };
        rustix::process::prlimit(Some(pid), rustix::process::Resource::Fsize, limit).unwrap();
    }

    async fn save(&mut self, generation: u64) -> Result<SaveReply, Status> {
        let directory = self.path().to_owned();
        self.vmm.save(&directory, generation).await
    }

    /// Restores the guest in a new VMM, and asserts that all its memory is intact.
    async fn assert_moves(&mut self, file: &StateFile, epoch: u64) {
        let mut target = Vmm::created(self.directory.path(), &self.config).await;
        target.load(file).await.unwrap();
        self.vmm.stop().await;
        target.start_within(epoch, 1000, true).await.unwrap();
        self.vmm = target;
        self.assert_whole().await;
    }

    async fn assert_whole(&mut self) {
        let mut console = self.vmm.console().await;
        console.send("verify-fill").await;
        console.wait_for("verified fill_mib=").await;
        console.wait_for("pattern ").await;
        console.wait_for("pattern ").await;
        console.number("journal").await;
        self.vmm.wait_memory().await;
    }

    /// Asserts that the pre-copy has left no state file, and that the guest runs normally.
    async fn assert_no_file(&mut self) {
        let is_state = |entry: &std::fs::DirEntry| {
            entry.path().extension().is_some_and(|extension| extension == "state")
        };
        let left = std::fs::read_dir(self.path()).unwrap().map(Result::unwrap).find(is_state);
        assert!(left.is_none(), "{left:?} stays behind");
        let status = self.vmm.status().await;
        assert_eq!((status.state.as_str(), status.reason.as_str()), ("running", ""));
        self.assert_whole().await;
    }
}

/// Reads progress messages until one has this phase, and returns that one.
async fn wait_phase(stream: &mut Streaming<PreCopyProgress>, phase: &str) -> PreCopyProgress {
    wait_phase_within(stream, phase, LONG).await
}

async fn wait_phase_within(
    stream: &mut Streaming<PreCopyProgress>,
    phase: &str,
    limit: Duration,
) -> PreCopyProgress {
    let reached = async {
        while let Some(progress) = stream.message().await.unwrap() {
            if progress.phase == phase {
                return progress;
            }
            assert_ne!(progress.phase, "ended", "{}", progress.reason);
        }
        panic!("the stream ended before {phase}");
    };
    timeout(limit, reached).await.expect("the pre-copy never reaches the phase")
}

#[tokio::test]
async fn a_pre_copy_works_while_memory_is_still_being_restored() {
    let mut busy = Busy::new(0).await;
    let file = busy.save(1).await.unwrap().file.unwrap();
    let free = busy.config.request.fill_bytes_per_s_max;
    busy.config.request.fill_bytes_per_s_max = 1;
    busy.vmm.stop().await;
    busy.vmm = Vmm::created(busy.directory.path(), &busy.config).await;
    busy.config.request.fill_bytes_per_s_max = free;
    busy.vmm.load(&file).await.unwrap();
    busy.vmm.start_within(2, 1000, true).await.unwrap();
    let mut stream = busy.pre_copy(busy.request(2)).await.unwrap();
    wait_phase(&mut stream, "ready").await;
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 3).await;
}

#[tokio::test]
async fn busy_guest_is_saved_after_its_pre_copy_converges() {
    let mut busy = Busy::new(16).await;
    let request = busy.request(2);
    let mut stream = busy.pre_copy(request).await.unwrap();
    let ready = wait_phase(&mut stream, "ready").await;
    assert!(ready.converged && ready.outage_us <= 50_000, "{ready:?}");
    assert!(ready.bytes_written > 80 * MIB && ready.bandwidth_bytes_per_s > 0, "{ready:?}");
    // The guest keeps running while the pre-copy waits for the save, in the phase `ready`.
    let mut console = busy.vmm.console().await;
    console.number("journal").await;
    let before = busy.vmm.status().await.pre_copy.unwrap();
    let reply = busy.save(2).await.unwrap();
    wait_phase(&mut stream, "saving").await;
    assert!(stream.message().await.unwrap().is_none(), "the stream ends");
    let written = reply.timings.unwrap().bytes_written;
    assert!(written >= before.bytes_written, "{written} of {before:?}");
    busy.assert_moves(&reply.file.unwrap(), 2).await;
}

#[tokio::test]
async fn a_sample_measures_the_dirty_rate_and_yields_to_a_pre_copy() {
    let mut busy = Busy::new(16).await;
    let client = busy.vmm.client.clone();
    let sample = || {
        let mut client = client.clone();
        async move { client.sample_dirty_rate(SampleDirtyRateRequest {}).await }
    };
    // A new dirty log reports all memory as dirty. If the sample counted that, it would exceed the upper bound below.
    let rate = sample().await.unwrap().into_inner();
    assert!((MIB..100 * MIB).contains(&rate.bytes_per_s), "{rate:?}");
    assert!(rate.in_use_bytes > Some(MIB), "{rate:?}");

    // Start two samples of the dirty rate. Only one may run at a time, so once one is refused, the other is known to be
    // running.
    let mut samples = tokio::task::JoinSet::new();
    samples.spawn(sample());
    samples.spawn(sample());
    let refused = samples.join_next().await.unwrap().unwrap().unwrap_err();
    assert!(refused.message().contains("another sample"), "{refused}");
    let mut stream = busy.pre_copy(busy.request(2)).await.unwrap();
    // The pre-copy interrupts the running dirty rate sample. On a slow host, the sample may already have succeeded.
    if let Err(ended) = samples.join_next().await.unwrap().unwrap() {
        assert!(ended.message().contains("interrupted by"), "{ended}");
    }

    wait_phase(&mut stream, "ready").await;
    let refused = sample().await.unwrap_err();
    assert!(refused.message().contains("a pre-copy is in progress"), "{refused}");
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

#[tokio::test]
async fn a_guest_migrates_repeatedly_with_pre_copy() {
    let mut busy = Busy::new(128).await;
    for epoch in 2..6 {
        let request = busy.request(epoch);
        let mut stream = busy.pre_copy(request).await.unwrap();
        wait_phase(&mut stream, "ready").await;
        let file = busy.save(epoch).await.unwrap().file.unwrap();
        busy.assert_moves(&file, epoch).await;
    }
}

#[tokio::test]
async fn a_save_does_not_wait_for_a_pre_copy_to_converge() {
    let mut busy = Busy::new(64).await;
    // The pre-copy is so slow that the save arrives during round 0. The save then has to finish that round.
    let request = PreCopyRequest { rate_bytes_per_s: 40 * MIB, ..busy.request(2) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    let first = wait_phase(&mut stream, "copying").await;
    assert_eq!(first.round, 0);
    let file = busy.save(2).await.unwrap().file.unwrap();
    wait_phase(&mut stream, "saving").await;
    busy.assert_moves(&file, 2).await;
}

#[tokio::test]
async fn an_aborted_pre_copy_leaves_no_trace() {
    let mut busy = Busy::new(64).await;
    let slow = PreCopyRequest { rate_bytes_per_s: 10 * MIB, ..busy.request(2) };
    let mut stream = busy.pre_copy(slow).await.unwrap();
    busy.vmm.client.abort_pre_copy(AbortPreCopyRequest {}).await.unwrap();
    let ended = stream_end(&mut stream).await;
    assert!(ended.reason.contains("aborted"), "{ended:?}");
    busy.assert_no_file().await;
    // Abort again, this time when the pre-copy is ready. Aborting without a pre-copy is not an error.
    let request = busy.request(3);
    let mut stream = busy.pre_copy(request).await.unwrap();
    wait_phase(&mut stream, "ready").await;
    for _ in 0..2 {
        busy.vmm.client.abort_pre_copy(AbortPreCopyRequest {}).await.unwrap();
    }
    stream_end(&mut stream).await;
    busy.assert_no_file().await;
    // A save whose number (`generation`) differs from the pre-copy's also ends the pre-copy, and writes a complete file
    // of its own.
    let request = busy.request(4);
    busy.pre_copy(request).await.unwrap();
    let file = busy.save(5).await.unwrap().file.unwrap();
    assert!(!busy.path().join(Path::new(&file.path.replace(".5.state", ".4.state"))).exists());
    busy.assert_moves(&file, 2).await;
}

async fn stream_end(stream: &mut Streaming<PreCopyProgress>) -> PreCopyProgress {
    let ended = async {
        let mut last = PreCopyProgress::default();
        while let Some(progress) = stream.message().await.unwrap() {
            last = progress;
        }
        last
    };
    let last = timeout(LONG, ended).await.expect("the stream never ends");
    assert_eq!(last.phase, "ended");
    last
}

#[tokio::test]
async fn diverging_pre_copy_fails_with_its_rates_or_finishes_with_a_downtime_estimate() {
    let mut busy = Busy::new(100_000).await;
    // No round can meet a downtime of 1 ms, even if the guest dirties little memory on a busy machine.
    let rate = PreCopyRequest { rate_bytes_per_s: 80 * MIB, downtime_ms: 1, ..busy.request(2) };
    let strict = PreCopyRequest { finish_anyway: false, ..rate.clone() };
    let mut stream = busy.pre_copy(strict).await.unwrap();
    let ended = stream_end(&mut stream).await;
    for word in ["cannot converge", "MiB/s", " ms"] {
        assert!(ended.reason.contains(word), "{ended:?}");
    }
    busy.assert_no_file().await;
    let mut stream = busy.pre_copy(rate).await.unwrap();
    let ready = wait_phase(&mut stream, "ready").await;
    assert!(!ready.converged && ready.outage_us > 1000, "{ready:?}");
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

#[tokio::test]
async fn round_zero_waits_only_briefly_for_a_silent_destination() {
    let mut busy = Busy::new(0).await;
    let request = PreCopyRequest { rate_bytes_per_s: 48 * MIB, ..busy.request(2) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    busy.vmm.client.acknowledge(AcknowledgeRequest { generation: 2, pieces: 0 }).await.unwrap();
    let mut written_when = async |is_reached: fn(&PreCopyProgress) -> bool| loop {
        let progress = timeout(LONG, stream.message()).await.unwrap().unwrap().unwrap();
        if is_reached(&progress) {
            break progress.bytes_written / MIB;
        }
    };
    // The source waits once it is 64 MiB ahead of the destination. It may exceed that limit by one piece per thread.
    let held = written_when(|progress| progress.held_back_us > 0).await;
    assert!((64..=68).contains(&held), "{held} MiB");
    let later = written_when(|progress| progress.held_back_us > 1_300_000).await;
    assert!(later > 72, "{later} MiB");
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

/// The destination takes so long to read pre-copy round 0 that the guest rewrites all of its test memory meanwhile.
#[tokio::test]
async fn rounds_wait_for_a_slow_destination_and_then_do_not_converge() {
    let mut busy = Busy::new(32).await;
    let request = PreCopyRequest {
        tell_pieces: true,
        finish_anyway: false,
        downtime_ms: 1,
        time_max_ms: 1000,
        rate_bytes_per_s: 200 * MIB,
        ..busy.request(2)
    };
    let mut stream = busy.pre_copy(request).await.unwrap();
    let mut read = AcknowledgeRequest { generation: 2, pieces: 0 };
    busy.vmm.client.acknowledge(read).await.unwrap();
    let foreign = AcknowledgeRequest { generation: 1, pieces: u64::MAX };
    let mut last = PreCopyProgress::default();
    while last.held_back_us < 1_500_000 {
        last = timeout(LONG, stream.message()).await.unwrap().unwrap().unwrap();
        assert_eq!((last.phase.as_str(), last.round), ("copying", 0), "{}", last.reason);
        read.pieces += last.pieces.len() as u64;
        busy.vmm.client.acknowledge(foreign).await.unwrap();
    }
    busy.vmm.client.acknowledge(read).await.unwrap();
    let ended = stream_end(&mut stream).await;
    assert!(ended.reason.contains("cannot converge"), "{ended:?}");
    busy.assert_no_file().await;
}

#[tokio::test]
async fn a_fast_guest_is_throttled_if_that_is_allowed() {
    let mut busy = Busy::new(100_000).await;
    let request = PreCopyRequest {
        rate_bytes_per_s: 80 * MIB,
        // No round can meet this downtime, even if the guest dirties little memory on a busy machine.
        downtime_ms: 1,
        slow_down: true,
        ..busy.request(2)
    };
    let mut stream = busy.pre_copy(request).await.unwrap();
    let ready = wait_phase(&mut stream, "ready").await;
    assert!(!ready.converged && (25..=SLOWED_MAX).contains(&ready.slowed_percent), "{ready:?}");
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

#[tokio::test]
async fn a_repeated_request_joins_the_running_pre_copy() {
    let mut busy = Busy::new(8).await;
    let request = busy.request(2);
    let mut first = busy.pre_copy(request.clone()).await.unwrap();
    wait_phase(&mut first, "ready").await;
    drop(first);
    let mut second = busy.pre_copy(request.clone()).await.unwrap();
    let ready = wait_phase(&mut second, "ready").await;
    assert!(ready.elapsed_us > 0);
    let refused = busy.pre_copy(PreCopyRequest { directory: String::new(), ..request }).await;
    assert_refused(refused, Code::InvalidArgument, &["directory"]);
    let file = busy.save(2).await.unwrap().file.unwrap();
    let request = busy.request(2);
    assert_refused(busy.pre_copy(request).await, Code::FailedPrecondition, &["pre-copy", "sealed"]);
    // The source reclaims its VM, and can start another pre-copy.
    busy.vmm.start(2).await.unwrap();
    assert!(Path::new(&file.path).exists());
    let request = busy.request(3);
    let mut stream = busy.pre_copy(request).await.unwrap();
    wait_phase(&mut stream, "ready").await;
    let file = busy.save(3).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 3).await;
}

#[tokio::test]
async fn a_kill_during_a_pre_copy_leaves_at_most_an_unsealed_file() {
    for wait_ms in [0, 20, 60, 150, 400] {
        let mut busy = Busy::new(64).await;
        let request = PreCopyRequest { rate_bytes_per_s: 200 * MIB, ..busy.request(2) };
        let stream = busy.pre_copy(request).await.unwrap();
        // Sleep for a fixed time rather than wait for a condition, because the test varies the moment of the kill.
        let _elapsed = timeout(Duration::from_millis(wait_ms), std::future::pending::<()>()).await;
        busy.vmm.kill();
        drop(stream);
        let mut files = std::fs::read_dir(busy.path()).unwrap().map(|entry| entry.unwrap().path());
        let Some(path) = files.find(|path| path.extension().is_some_and(|e| e == "state")) else {
            continue;
        };
        let inspected = bellwether_statefile::StateFile::inspect(&path);
        assert!(inspected.is_err() || !inspected.unwrap().header.sealed, "{}", path.display());
        // A new pre-copy with the same epoch and generation uses the same file name, and replaces the leftover file.
        let mut again = Vmm::running(busy.directory.path(), &busy.config, 1).await;
        again.console().await.number("journal").await;
        busy.vmm = again;
        let request = busy.request(2);
        let mut stream = busy.pre_copy(request).await.unwrap();
        wait_phase(&mut stream, "ready").await;
        busy.save(2).await.unwrap();
    }
}

#[tokio::test]
async fn a_pre_copy_fails_on_full_storage_and_the_guest_keeps_running() {
    let mut busy = Busy::new(64).await;
    let missing = PreCopyRequest { directory: "/nowhere".into(), ..busy.request(2) };
    assert_refused(busy.pre_copy(missing).await, Code::NotFound, &["/nowhere"]);
    busy.limit_files(Some(160 * MIB));
    // Round 0 fits within the file size limit, but the later rounds do not.
    let mut request = busy.request(2);
    (request.downtime_ms, request.rate_bytes_per_s) = (1, 300 * MIB);
    let mut stream = busy.pre_copy(request).await.unwrap();
    let ended = stream_end(&mut stream).await;
    assert!(ended.reason.contains("too large"), "{ended:?}");
    // A save that relies on the failed pre-copy is refused, and so is a retry. It must not fall back to pausing the
    // guest and writing all memory.
    for code in [Code::ResourceExhausted, Code::FailedPrecondition] {
        assert_refused(busy.save(2).await, code, &["pre-copy", "too large"]);
    }
    busy.limit_files(None);
    busy.assert_no_file().await;
    let file = busy.save(3).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

/// Lets the destination prefetch until the pre-copy is ready and the destination has caught up. Returns the number
/// of bytes loaded.
async fn tail_until_ready(stream: &mut Streaming<PreCopyProgress>, target: &mut Vmm) -> u64 {
    let mut loaded = 0;
    while let Some(progress) = stream.message().await.unwrap() {
        assert_ne!(progress.phase, "ended", "{}", progress.reason);
        let is_ready = progress.phase == "ready";
        if !progress.pieces.is_empty() {
            let reply = target.load_ahead(progress).await.unwrap();
            assert_eq!(reply.left_out, 0);
            loaded += reply.loaded_bytes;
        }
        // That message lists the last of the written pieces, and no other need follow it.
        if is_ready {
            return loaded;
        }
    }
    panic!("the stream ended before it was ready");
}

#[tokio::test]
async fn a_prefetching_destination_has_nearly_all_memory_at_the_load() {
    let mut busy = Busy::new(8).await;
    for epoch in 2..5 {
        let mut target = Vmm::created(busy.directory.path(), &busy.config).await;
        let request = PreCopyRequest { tell_pieces: true, ..busy.request(epoch) };
        let mut stream = busy.pre_copy(request).await.unwrap();
        let loaded = tail_until_ready(&mut stream, &mut target).await;
        assert!(loaded > 80 * MIB, "{loaded}");
        assert_eq!(target.status().await.memory_ahead_bytes, loaded);
        // The source keeps writing memory to the state file between the save request and the pause of the guest. The
        // destination prefetches those pieces too.
        let (mut source, directory) = (busy.vmm.client.clone(), busy.path().display().to_string());
        let request = SaveRequest { directory, generation: epoch, ..Default::default() };
        let saving = tokio::spawn(async move { source.save(request).await });
        while let Some(progress) = stream.message().await.unwrap() {
            target.load_ahead(progress).await.unwrap();
        }
        let file = saving.await.unwrap().unwrap().into_inner().file.unwrap();
        let status = target.load(&file).await.unwrap().status.unwrap();
        let left = status.memory_total_bytes - status.memory_loaded_bytes;
        assert!(left < 16 * MIB, "{left} bytes are left for the guest to wait for");
        busy.vmm.stop().await;
        target.start_within(epoch, 1000, true).await.unwrap();
        busy.vmm = target;
        busy.assert_whole().await;
        assert!(!Path::new(&file.path).exists(), "the file is consumed");
    }
}

#[tokio::test]
async fn a_destination_follows_a_restarted_pre_copy() {
    let mut busy = Busy::new(8).await;
    let mut target = Vmm::created(busy.directory.path(), &busy.config).await;
    for downtime_ms in [50, 60] {
        let request = PreCopyRequest { tell_pieces: true, downtime_ms, ..busy.request(2) };
        let mut stream = busy.pre_copy(request).await.unwrap();
        let loaded = tail_until_ready(&mut stream, &mut target).await;
        assert!(loaded > 80 * MIB, "{loaded}");
    }
}

#[tokio::test]
async fn a_load_does_not_wait_for_a_destination_that_is_behind() {
    let mut busy = Busy::new(8).await;
    let mut target = Vmm::created(busy.directory.path(), &busy.config).await;
    let request = PreCopyRequest { tell_pieces: true, ..busy.request(2) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    // Collect all pieces that the source reports, without passing any to the destination yet.
    let mut collected = PreCopyProgress::default();
    while collected.phase != "ready" {
        let mut progress = stream.message().await.unwrap().expect("a report until it is ready");
        progress.pieces.splice(..0, collected.pieces);
        collected = progress;
    }
    let file = busy.save(2).await.unwrap().file.unwrap();
    let PreCopyProgress { path, epoch, generation, pieces, .. } = collected;
    let (request, mut late) =
        (LoadAheadRequest { path, epoch, generation, pieces }, target.client.clone());
    let behind = tokio::spawn(async move { late.load_ahead(request).await.unwrap().into_inner() });
    // This round trip makes sure that the prefetch request arrives before the load.
    target.status().await;
    target.load(&file).await.unwrap();
    let loaded = behind.await.unwrap().loaded_bytes;
    assert!(loaded < 80 * MIB, "{loaded} bytes were waited for");
    busy.vmm.stop().await;
    target.start_within(2, 1000, true).await.unwrap();
    busy.vmm = target;
    busy.assert_whole().await;
}

#[tokio::test]
async fn prefetched_memory_is_dropped_if_another_save_is_loaded() {
    let mut busy = Busy::new(64).await;
    let mut target = Vmm::created(busy.directory.path(), &busy.config).await;
    let request = PreCopyRequest { tell_pieces: true, ..busy.request(2) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    tail_until_ready(&mut stream, &mut target).await;
    // A refused load keeps the prefetched memory.
    let wrong = StateFile { path: "/nowhere".into(), hash: vec![7; 32], epoch: 1, bytes: 1 };
    assert_refused(target.load(&wrong).await, Code::NotFound, &["/nowhere"]);
    let file = busy.save(3).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
    // A destination that has prefetched can still load another save, or boot from the disks.
    let cold = busy.save(4).await.unwrap().file.unwrap();
    target.load(&cold).await.unwrap();
    busy.vmm.stop().await;
    target.start_within(4, 1000, false).await.unwrap();
    busy.vmm = target;
    busy.assert_whole().await;
    let mut boots = Vmm::created(busy.directory.path(), &busy.config).await;
    let request = PreCopyRequest { tell_pieces: true, ..busy.request(5) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    tail_until_ready(&mut stream, &mut boots).await;
    busy.vmm.stop().await;
    boots.start_within(6, 1000, false).await.unwrap();
    boots.console().await.wait_for("filled ").await;
    busy.vmm = boots;
    busy.assert_whole().await;
}

#[tokio::test]
async fn the_command_line_saves_and_migrates_with_pre_copy() {
    let mut busy = Busy::new(32).await;
    let run = |arguments: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_bellwether-vmm"));
        command.args(arguments);
        command
    };
    let (socket, state) = (busy.vmm.socket(), busy.path().join("vm.state"));
    let (socket, text) = (socket.display().to_string(), state.display().to_string());
    let save = ["save", "--api-socket", &socket, "--state-file", &text, "--precopy"];
    let saved = run(&save).output().unwrap();
    let progress = String::from_utf8_lossy(&saved.stderr).into_owned();
    assert!(saved.status.success() && progress.contains("ready round"), "{progress}");
    let saved: serde_json::Value = serde_json::from_slice(&saved.stdout).unwrap();
    assert!(saved["pre_copy"]["predicted_outage_us"].as_u64().unwrap() > 0, "{saved}");
    busy.vmm.start(2).await.unwrap();
    let api = busy.path().join("second/api.sock");
    let disk = format!("path={},format=raw", busy.path().join("disk.raw").display());
    let (directory, api_text) = (busy.path().display().to_string(), api.display().to_string());
    let mut pulled = run(&["restore", "--tail", &socket, "--directory", &directory, "--consume"])
        .args(["--disk", &disk, "--api-socket", &api_text, "--lock-wait-ms", "1000"])
        .spawn()
        .unwrap();
    assert!(busy.vmm.wait_exit().await.success());
    let channel = bellwether_vmm::api::connect(&api).await.unwrap();
    busy.vmm.client = bellwether_proto::v1::vmm_client::VmmClient::new(channel);
    busy.vmm.wait_state("running", "").await;
    busy.assert_whole().await;
    busy.vmm.client.stop(bellwether_proto::v1::StopRequest {}).await.unwrap();
    assert!(pulled.wait().unwrap().success());
}
