//! The pre-copy step (ADR 0013). The source writes the running guest's memory in pieces. The leader tells the
//! destination which pieces are complete, and tells the source how many the destination has read. It also decides when
//! the guest may be paused.

mod mirrored;
mod network;

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::pin::Pin;
use std::time::Duration;

use bellwether_controller_steps::{Agents, Progress};
use bellwether_core::saga::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::tasks::task::Measures;
use bellwether_core::{Attempt, TaskKind};
use bellwether_proto::v1;
use bellwether_proto::v1::MemoryPiece;
use bellwether_types::PreCopy as Policy;
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Streaming};

use super::{Commands, Result};
use crate::base::agents::{SHORT, within};
use crate::dr::outgoing::Mirror;
use crate::sagas::answers::{if_implemented, refused, unless_unknown_rpc};

/// The most pieces in one command: at most 128 MiB of memory, so that the destination replies often.
const PIECES_MAX: usize = 32;
/// How many pieces the destination may fail to read: this many, or 1% of the pieces if that is more.
const LEFT_OUT_MAX: u64 = 16;
/// Once the source is ready to pause, it waits this long for the destination to catch up. Any pieces that the
/// destination has not read by that time are loaded on demand. If the destination has not replied for this long, the
/// guest is not paused.
const LAG_MAX: Duration = Duration::from_secs(5);
/// The source delays its rounds when the destination lags. If it does so while a prefetch command has been unanswered
/// for this long, the destination counts as not answering.
const HOLD_MAX: Duration = Duration::from_secs(15);
/// After this long without a message from the source, the command is sent again, because the source's agent may be
/// gone.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long the destination may take to prefetch the pieces of one command.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's state while it coordinates one pre-copy between the source and the destination.
pub struct PreCopy<'a> {
    commands: &'a Commands,
    load_at: Option<Attempt>,
    /// Whether the memory goes directly over the network, in which case the destination reads no pieces from storage.
    is_direct: bool,
    progress: &'a Progress,
    /// The last message, without its pieces.
    last: v1::PreCopyProgress,
    /// Pieces that the source has reported, and that the destination has not been asked to read yet.
    waiting: VecDeque<MemoryPiece>,
    /// How many pieces the destination was asked for, and how many of them it has read.
    asked: u64,
    read: watch::Sender<u64>,
    ready_at: Option<Instant>,
    /// When the pending request to the destination was sent.
    asked_at: Option<Instant>,
    left_out: u64,
}

type Load<'a> = Pin<Box<dyn Future<Output = Result<v1::LoadAheadReply>> + Send + 'a>>;

impl<'a> PreCopy<'a> {
    pub fn new(commands: &'a Commands, load_at: Option<Attempt>, progress: &'a Progress) -> Self {
        Self {
            commands,
            load_at,
            is_direct: false,
            progress,
            last: v1::PreCopyProgress::default(),
            waiting: VecDeque::new(),
            asked: 0,
            read: watch::Sender::new(0),
            ready_at: None,
            asked_at: None,
            left_out: 0,
        }
    }

    /// Follows the pre-copy until the guest may be paused. The returned [`Tail`] yields the source's remaining
    /// messages, up to the seal. If either side does not support pre-copy, the seal writes all memory.
    pub async fn follow(mut self, source: &Runner) -> Result<(Measures, Option<Tail>)> {
        let plain = (Measures::new(), None);
        if let Some(attempt) = self.load_at
            && !self.commands.can_prefetch(attempt).await?
        {
            return Ok(plain);
        }
        let request = self.commands.pre_copy_request(source, self.load_at.is_some())?;
        let Some(mut stream) = self.commands.start_pre_copy(source, request).await? else {
            return Ok(plain);
        };
        let acknowledging = acknowledge(self.commands, source, self.read.subscribe());
        let load_at = self.load_at;
        tokio::select! {
            ready = self.until_ready(&mut stream) => ready?,
            failure = acknowledging, if load_at.is_some() => return Err(failure),
        }
        let tail = load_at.map(|attempt| Tail { reader: Reader::Node(attempt), stream });
        Ok((self.measures(), tail))
    }

    async fn until_ready(&mut self, stream: &mut Streaming<v1::PreCopyProgress>) -> Result<()> {
        let mut load: Option<Load<'a>> = None;
        while !self.is_done(load.is_some()) {
            if load.is_none() {
                load = self.next_load();
            }
            let in_time = timeout_at(self.until(), self.next_message(stream, &mut load));
            match in_time.await {
                Ok(received) => received?,
                Err(_) if self.ready_at.is_some() => return Err(no_answer(LAG_MAX)),
                Err(_) => {
                    return Err(Failure::Unknown(
                        "the source node stopped reporting pre-copy progress".into(),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether the guest can be paused. The source must have reported that it is ready, and the destination must have
    /// no prefetch in progress. Either no piece is left to prefetch, or the source has been ready for `LAG_MAX`.
    fn is_done(&self, is_loading: bool) -> bool {
        let has_caught_up = |ready: Instant| self.waiting.is_empty() || ready.elapsed() >= LAG_MAX;
        !is_loading && self.ready_at.is_some_and(has_caught_up)
    }

    /// The deadline for the next message from the source, or the next reply from the destination.
    fn until(&self) -> Instant {
        match self.ready_at.zip(self.asked_at) {
            Some((ready, asked)) => ready.max(asked) + LAG_MAX,
            None => Instant::now() + SILENCE_MAX,
        }
    }

    /// Waits for the next message from the source or reply from the destination.
    async fn next_message(
        &mut self,
        stream: &mut Streaming<v1::PreCopyProgress>,
        load: &mut Option<Load<'a>>,
    ) -> Result<()> {
        let loaded = async {
            match load {
                Some(load) => load.await,
                None => pending().await,
            }
        };
        tokio::select! {
            message = stream.message() => self.take(message),
            loaded = loaded => {
                (*load, self.asked_at) = (None, None);
                self.note_read(loaded?.left_out)
            }
        }
    }

    /// Records the destination's reply to a prefetch command. If the destination could not read a few pieces, it reads
    /// them from the sealed file later. If it could not read many, the migration fails, because the destination would
    /// not be able to read the sealed file either.
    fn note_read(&mut self, left_out: u64) -> Result<()> {
        self.left_out += left_out;
        if self.left_out > LEFT_OUT_MAX.max(self.asked / 100) {
            return Err(refused(format!(
                "the destination could not read {} of {} pieces of {}; check the shared storage on that node",
                self.left_out, self.asked, self.last.path
            )));
        }
        self.read.send_replace(self.asked);
        Ok(())
    }

    fn take(
        &mut self,
        message: std::result::Result<Option<v1::PreCopyProgress>, tonic::Status>,
    ) -> Result<()> {
        let message = message.map_err(|status| Failure::Unknown(status.message().into()))?;
        let broken =
            || Failure::Unknown("the source node closed its pre-copy progress stream".into());
        let mut message = message.ok_or_else(broken)?;
        self.waiting.extend(std::mem::take(&mut message.pieces));
        let is_held_back = message.held_back_us > self.last.held_back_us;
        if is_held_back && self.asked_at.is_some_and(|asked| asked.elapsed() >= HOLD_MAX) {
            return Err(no_answer(HOLD_MAX));
        }
        self.last = message;
        self.commands.report(self.progress, self.measures());
        match self.last.phase.as_str() {
            "copying" => {}
            "ready" => self.ready_at = self.ready_at.or(Some(Instant::now())),
            // An earlier leader has already ordered the seal for this task.
            "saving" => {
                self.waiting.clear();
                self.ready_at = Some(Instant::now());
            }
            _ => return Err(refused(self.last.reason.clone())),
        }
        Ok(())
    }

    /// The next prefetch command, with up to [`PIECES_MAX`] of the waiting pieces.
    fn next_load(&mut self) -> Option<Load<'a>> {
        if self.waiting.is_empty() {
            return None;
        }
        let attempt = self.load_at?;
        let count = self.waiting.len().min(PIECES_MAX);
        self.asked += count as u64;
        self.asked_at = Some(Instant::now());
        let pieces = self.waiting.drain(..count).collect();
        let request = request(self.last.clone(), pieces);
        let commands = self.commands;
        Some(Box::pin(async move { commands.load_ahead(attempt, request).await }))
    }

    fn measures(&self) -> Measures {
        let last = &self.last;
        let parts = [
            ("precopy_rounds", u64::from(last.round) + 1),
            ("precopy_bytes", last.bytes_written),
            ("precopy_us", last.elapsed_us),
            ("residue_bytes", last.residue_bytes),
            ("dirty_bytes_per_s", last.dirty_bytes_per_s),
            ("bandwidth_bytes_per_s", last.bandwidth_bytes_per_s),
            ("predicted_outage_us", last.outage_us),
        ];
        let mut parts = Vec::from(parts);
        if !self.is_direct {
            parts.push(("held_back_us", last.held_back_us));
            parts.push(("pieces_left_out", self.left_out));
        }
        if last.slowed_percent > 0 {
            parts.push(("slowed_percent", u64::from(last.slowed_percent)));
        }
        parts.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

fn no_answer(waited: Duration) -> Failure {
    refused(format!("the destination has not responded for {} s", waited.as_secs()))
}

/// Keeps telling the source how many pieces the destination has read, while the reads continue. Returns only if such a
/// call fails.
async fn acknowledge(
    commands: &Commands,
    source: &Runner,
    mut read: watch::Receiver<u64>,
) -> Failure {
    read.mark_changed();
    while read.changed().await.is_ok() {
        let pieces = *read.borrow_and_update();
        if let Err(failure) = commands.acknowledge(source, pieces).await {
            return failure;
        }
    }
    pending().await
}

/// The messages that the source sends after it has become ready to pause. They include the pre-copy rounds that follow
/// the seal command. Prefetching their pieces while the source pauses and seals the guest shortens the downtime.
pub struct Tail {
    reader: Reader,
    stream: Streaming<v1::PreCopyProgress>,
}

/// The receiver of the pieces: the destination of a migration, or the other site in a switchover.
enum Reader {
    Node(Attempt),
    Site(Mirror),
}

impl Tail {
    /// Tells the destination to prefetch each piece, until the source's stream ends. This is only an optimisation: a
    /// piece that cannot be prefetched is read from the sealed file later.
    pub async fn follow(mut self, commands: &Commands) {
        while let Ok(Some(mut message)) = self.stream.message().await {
            let mut pieces = std::mem::take(&mut message.pieces);
            // The pieces of one command are read concurrently, so batch all that have arrived.
            while let Some(Ok(Some(more))) = self.stream.message().now_or_never() {
                pieces.extend(more.pieces);
            }
            if pieces.is_empty() {
                continue;
            }
            match &self.reader {
                Reader::Site(mirror) => mirror.tell(&message, pieces),
                Reader::Node(attempt) => {
                    if commands.load_ahead(*attempt, request(message, pieces)).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

fn request(about: v1::PreCopyProgress, pieces: Vec<MemoryPiece>) -> v1::LoadPiecesRequest {
    let v1::PreCopyProgress { path, epoch, generation, .. } = about;
    v1::LoadPiecesRequest { order: None, path, epoch, generation, pieces }
}

impl Commands {
    /// Whether the agent on the attempt's node supports prefetching. Older agents do not.
    async fn can_prefetch(&self, attempt: Attempt) -> Result<bool> {
        let order = self.order(attempt.node, attempt.epoch)?;
        let request = v1::LoadPiecesRequest { order, ..Default::default() };
        let reply = self.agent(attempt.node)?.load_ahead(within(PREFETCH_TIMEOUT, request)).await;
        Ok(if_implemented(reply)?.is_some())
    }

    /// Tells the destination to prefetch pieces of the state file that the source is still writing.
    async fn load_ahead(
        &self,
        attempt: Attempt,
        request: v1::LoadPiecesRequest,
    ) -> Result<v1::LoadAheadReply> {
        let order = self.order(attempt.node, attempt.epoch)?;
        let request = v1::LoadPiecesRequest { order, ..request };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent
            .load_ahead(within(PREFETCH_TIMEOUT, request))
            .await
            .map_err(unless_unknown_rpc)?;
        Ok(reply.into_inner())
    }

    /// Builds the request that starts a pre-copy with the settings from the VM's rules.
    fn pre_copy_request(
        &self,
        source: &Runner,
        tell_pieces: bool,
    ) -> Result<v1::StartPreCopyRequest> {
        let rules = &self.vm()?.rules;
        let request = v1::StartPreCopyRequest {
            order: self.order(source.node, source.epoch)?,
            storage: self.storage(),
            downtime_ms: rules.downtime_ms,
            finish_anyway: rules.pre_copy != Policy::GiveUp,
            slow_down: rules.pre_copy == Policy::SlowDown,
            rate_bytes_per_s: self.rate(),
            tell_pieces,
            compress: self.task.kind == TaskKind::SavePacked,
            checkpoint: self.task.kind == TaskKind::Checkpoint,
            thin: self.is_thin(),
            distant: false,
            destination: None,
            needs: Vec::new(),
        };
        match self.task.kind {
            TaskKind::Protect => super::standby::pre_copy(self, request),
            _ => Ok(request),
        }
    }

    /// Starts or joins the pre-copy of this task. `None` if the runner's VMM does not support it.
    async fn start_pre_copy(
        &self,
        source: &Runner,
        request: v1::StartPreCopyRequest,
    ) -> Result<Option<Streaming<v1::PreCopyProgress>>> {
        // No deadline, because it would apply to the whole stream.
        let mut agent = self.agent(source.node)?;
        if_implemented(agent.pre_copy(Request::new(request)).await)
    }

    /// Tells the source how many pieces the destination has read. A source of an older release neither supports nor
    /// waits for this.
    async fn acknowledge(&self, source: &Runner, pieces: u64) -> Result<()> {
        let order = self.order(source.node, source.epoch)?;
        let request = within(SHORT, v1::AcknowledgePiecesRequest { order, pieces });
        let reply = self.agent(source.node)?.acknowledge(request).await;
        if_implemented(reply).map(drop)
    }
}
