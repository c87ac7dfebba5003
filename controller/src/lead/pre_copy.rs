//! The step pre-copy: follows what the source writes while its guest runs, passes on to the
//! destination what is complete, and says when the guest may be stopped (ADR 0013).

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::pin::Pin;
use std::time::Duration;

use bellwether_converge::catch_up_max;
use bellwether_core::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::task::{Measures, Retry};
use bellwether_core::{Attempt, StepEvent};
use bellwether_proto::v1;
use bellwether_proto::v1::MemoryPiece;
use bellwether_proto::v1::memory_piece::Piece;
use futures::FutureExt;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use super::orders::{Orders, Result};

/// Pieces of one order: at most 64 MiB of memory, so that the destination answers again and again.
const PIECES_MAX: usize = 64;
/// So long a source that is ready waits for a destination that lags behind and comes no closer; what it has
/// not read by then comes on demand. One that has not answered for so long is not worth stopping the guest for.
const LAG_MAX: Duration = Duration::from_secs(5);
/// A source that has nothing to tell for so long is asked again: its agent may be gone.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Who is told how it goes.
pub type OnProgress<'a> = &'a (dyn Fn(Measures) + Send + Sync);

/// A pre-copy that the leader follows.
pub struct PreCopy<'a> {
    orders: &'a Orders<'a>,
    load_at: Option<Attempt>,
    on_progress: OnProgress<'a>,
    /// The last message, without its pieces.
    last: v1::PreCopyProgress,
    /// Told by the source, and not asked of the destination yet.
    waiting: VecDeque<MemoryPiece>,
    /// Since the source is ready.
    lag: Option<Lag>,
    /// When the destination was asked for what it has not answered yet.
    asked_at: Option<Instant>,
    left_out: u64,
}

type Load<'a> = Pin<Box<dyn Future<Output = Result<v1::LoadAheadReply>> + Send + 'a>>;

impl<'a> PreCopy<'a> {
    pub fn new(
        orders: &'a Orders<'a>,
        load_at: Option<Attempt>,
        on_progress: OnProgress<'a>,
    ) -> Self {
        let (last, waiting) = (v1::PreCopyProgress::default(), VecDeque::new());
        let (lag, asked_at) = (None, None);
        Self { orders, load_at, on_progress, last, waiting, lag, asked_at, left_out: 0 }
    }

    /// Follows until the guest may be stopped; the source tells more until it is sealed. A side that does
    /// not know how leaves all to the seal.
    pub async fn follow(mut self, source: &Runner) -> Result<(StepEvent, Option<Tail>)> {
        let plain = (StepEvent::PreCopied { measures: Measures::new() }, None);
        if let Some(attempt) = self.load_at
            && !self.orders.can_load_ahead(attempt).await?
        {
            return Ok(plain);
        }
        let Some(mut stream) = self.orders.pre_copy(source, self.load_at.is_some()).await? else {
            return Ok(plain);
        };
        let mut load: Option<Load<'a>> = None;
        while !self.is_done(load.is_some()) {
            if load.is_none() {
                load = self.next_load();
            }
            let in_time = timeout_at(self.until(), self.hear(&mut stream, &mut load));
            match in_time.await {
                Ok(heard) => heard?,
                Err(_) if self.lag.is_some() => break,
                Err(_) => return Err(Failure::Unknown("the source says nothing".into())),
            }
        }
        self.check_destination()?;
        let tail = self.load_at.map(|attempt| Tail { attempt, stream });
        Ok((StepEvent::PreCopied { measures: self.measures() }, tail))
    }

    /// The source is ready, and the destination has all that it was told.
    fn is_done(&self, is_loading: bool) -> bool {
        self.lag.is_some() && self.waiting.is_empty() && !is_loading
    }

    /// Before the guest is stopped for it.
    fn check_destination(&self) -> Result<()> {
        match self.asked_at.is_some_and(|asked| asked.elapsed() >= LAG_MAX) {
            true => Err(Failure::Refused {
                error: format!("the destination gives no answer for {} s", LAG_MAX.as_secs()),
                retry: Retry::OtherNode,
            }),
            false => Ok(()),
        }
    }

    /// How long the next word may take.
    fn until(&self) -> Instant {
        match &self.lag {
            Some(lag) => lag.until(),
            None => Instant::now() + SILENCE_MAX,
        }
    }

    /// Waits for the source or the destination, whichever speaks first.
    async fn hear(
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
                self.left_out += loaded?.left_out;
                Ok(())
            }
        }
    }

    fn take(
        &mut self,
        message: std::result::Result<Option<v1::PreCopyProgress>, tonic::Status>,
    ) -> Result<()> {
        let message = message.map_err(|status| Failure::Unknown(status.message().into()))?;
        let broken = || Failure::Unknown("the source has ended its report".into());
        let mut message = message.ok_or_else(broken)?;
        self.waiting.extend(std::mem::take(&mut message.pieces));
        self.last = message;
        (self.on_progress)(self.measures());
        match self.last.phase.as_str() {
            "copying" => {}
            "ready" if self.lag.is_none() => {
                let took = Duration::from_micros(self.last.elapsed_us);
                self.lag = Some(Lag::new(Instant::now(), took, pages(&self.waiting)));
            }
            "ready" => {}
            // It was sealed for this very task, on the word of an earlier leader.
            "saving" => {
                self.waiting.clear();
                self.lag = Some(Lag::new(Instant::now(), Duration::ZERO, 0));
            }
            _ => {
                let error = self.last.reason.clone();
                return Err(Failure::Refused { error, retry: Retry::OtherNode });
            }
        }
        Ok(())
    }

    /// The next order to the destination, with all that waits for it.
    fn next_load(&mut self) -> Option<Load<'a>> {
        let attempt = self.load_at.filter(|_| !self.waiting.is_empty())?;
        // One instant for both: a destination that does not answer this is found out when the wait for it ends.
        let now = Instant::now();
        let count = self.waiting.len().min(PIECES_MAX);
        if let Some(lag) = &mut self.lag {
            lag.note(now, pages(&self.waiting), pages(self.waiting.range(..count)));
        }
        self.asked_at = Some(now);
        let pieces = self.waiting.drain(..count).collect();
        let request = request(self.last.clone(), pieces);
        let orders = self.orders;
        Some(Box::pin(async move { orders.load_ahead(attempt, request).await }))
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
            ("pieces_left_out", self.left_out),
        ];
        let slowed = Some(("slowed_percent", u64::from(last.slowed_percent)));
        let parts = parts.into_iter().chain(slowed.filter(|(_, percent)| *percent > 0));
        parts.map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

fn pages<'a>(pieces: impl IntoIterator<Item = &'a MemoryPiece>) -> u64 {
    let of_one = |piece: &MemoryPiece| match &piece.piece {
        Some(Piece::Chunks(chunks)) => {
            chunks.present.iter().map(|pages| u64::from(pages.count_ones())).sum()
        }
        Some(Piece::Segment(segment)) => u64::from(segment.pages),
        None => 0,
    };
    pieces.into_iter().map(of_one).sum()
}

/// How far the destination is behind a source that is ready.
struct Lag {
    /// Soon after this the source gives up.
    latest: Instant,
    /// The fewest pages that were left to read.
    least: u64,
    /// Those of them that it has not read yet. Only then does it show whether it reads faster than the source
    /// writes: pages of round 0 take longer than later ones, because the host has to find memory for them.
    lap: u64,
    /// Until when it counted as coming closer.
    closer_at: Instant,
}

impl Lag {
    fn new(now: Instant, until_ready: Duration, behind: u64) -> Self {
        Self { latest: now + catch_up_max(until_ready), least: behind, lap: behind, closer_at: now }
    }

    /// It has answered, and is asked for so many of the pages that it is behind.
    fn note(&mut self, now: Instant, behind: u64, asked: u64) {
        if behind < self.least {
            (self.least, self.lap) = (behind, behind);
        }
        if self.lap > 0 {
            self.closer_at = now;
        }
        self.lap = self.lap.saturating_sub(asked);
    }

    /// When the guest is stopped all the same.
    fn until(&self) -> Instant {
        (self.closer_at + LAG_MAX).min(self.latest)
    }
}

/// What a source tells after it was ready: the rounds that it makes when the seal is ordered, too. Read
/// while it stops its guest and seals, they need not be read while the guest stands still for them.
pub struct Tail {
    attempt: Attempt,
    stream: Streaming<v1::PreCopyProgress>,
}

impl Tail {
    /// Has them loaded until there are no more. Nothing depends on it: what fails is read from the sealed file.
    pub async fn follow(mut self, orders: &Orders<'_>) {
        while let Ok(Some(mut message)) = self.stream.message().await {
            let mut pieces = std::mem::take(&mut message.pieces);
            // The pieces of one order are read side by side, so all that have come go into it.
            while let Some(Ok(Some(more))) = self.stream.message().now_or_never() {
                pieces.extend(more.pieces);
            }
            if pieces.is_empty() {
                continue;
            }
            if orders.load_ahead(self.attempt, request(message, pieces)).await.is_err() {
                return;
            }
        }
    }
}

fn request(about: v1::PreCopyProgress, pieces: Vec<MemoryPiece>) -> v1::LoadPiecesRequest {
    let v1::PreCopyProgress { path, epoch, generation, .. } = about;
    v1::LoadPiecesRequest { order: None, path, epoch, generation, pieces }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_judged_when_it_has_read_all_that_it_was_behind() {
        let ready = Instant::now();
        let at = |seconds| ready + Duration::from_secs(seconds);
        let mut lag = Lag::new(ready, Duration::from_secs(100), 1000);
        (1..=24).for_each(|second| lag.note(at(second), 1000 + second, 50));
        assert_eq!(lag.until(), at(25));
    }

    #[test]
    fn a_destination_that_catches_up_is_waited_for() {
        let ready = Instant::now();
        let at = |seconds| ready + Duration::from_secs(seconds);
        let mut lag = Lag::new(ready, Duration::from_secs(100), 1000);
        assert_eq!(lag.until(), at(5));
        lag.note(at(4), 900, 900);
        lag.note(at(8), 950, 900);
        assert_eq!(lag.until(), at(9), "it has come no closer since");
        (9..400).for_each(|second| lag.note(at(second), 900 - second, 1));
        assert_eq!(lag.until(), at(345), "the source does not wait for ever");
    }
}
