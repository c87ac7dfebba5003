//! The pre-copy RPC: request validation and the progress stream.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_broker::tcp::Ports;
use bellwether_memory::Piece;
use bellwether_proto::v1::{
    ChunkPiece, MemoryPiece, MigrationTarget, PreCopyProgress, PreCopyRequest, ReceiveRequest,
    SegmentPiece, memory_piece,
};
use bellwether_statefile::{ChunkEntry, SegmentRef};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use crate::migration::network::{Target, Ticket};
use crate::migration::precopy::{Limits, Options, Phase, Progress, Watched};

/// Number of messages queued for a slow reader.
pub const QUEUE: usize = 4;
/// The minimum interval between two progress messages of the same phase. `PIECES_INTERVAL` applies to readers that ask
/// which pieces of memory have been written, and `PROGRESS_INTERVAL` to all other readers.
const PIECES_INTERVAL: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between messages that say only that the source is still waiting for its destination. The leader handles
/// each at real-time priority, which would further slow a destination on its own host.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of memory pieces that one message lists. A full message has about 100 KiB.
const PIECES_MAX: usize = 1024;

/// Validates the request and fills in the defaults.
pub fn to_options(request: PreCopyRequest) -> Result<Options, Status> {
    if request.directory.is_empty() {
        return Err(Status::invalid_argument("the field `directory` is missing"));
    }
    let or = |ms: u64, default| if ms == 0 { default } else { Duration::from_millis(ms) };
    let usual = Limits::usual(or(request.downtime_ms.into(), Limits::DOWNTIME));
    let usual = if request.slow_down { usual.slowing() } else { usual };
    let needs_file =
        request.tell_pieces || request.compress || request.with_disks || request.distant;
    if needs_file && request.destination.is_some() {
        return Err(Status::invalid_argument(
            "a pre-copy with a destination takes no options of a file",
        ));
    }
    Ok(Options {
        destination: request.destination.map(to_target).transpose()?,
        directory: PathBuf::from(request.directory),
        generation: request.generation,
        limits: Limits {
            rounds_max: if request.rounds_max == 0 { usual.rounds_max } else { request.rounds_max },
            time_max: or(request.time_max_ms, usual.time_max),
            time_factor: if request.time_max_ms == 0 { usual.time_factor } else { 0 },
            ..usual
        },
        finish_anyway: request.finish_anyway,
        rate_bytes_per_s: (request.rate_bytes_per_s > 0).then_some(request.rate_bytes_per_s),
        packed: request.compress,
        with_disks: request.with_disks,
        is_distant: request.distant,
    })
}

fn to_target(target: MigrationTarget) -> Result<Target, Status> {
    let invalid =
        |field| Status::invalid_argument(format!("the destination's {field} is not valid"));
    Ok(Target {
        address: target.address.parse().map_err(|_| invalid("address"))?,
        ticket: Ticket::decode(&target.ticket).ok_or_else(|| invalid("ticket"))?,
    })
}

pub fn to_ports(request: &ReceiveRequest) -> Result<Ports, Status> {
    let ports = || {
        let (first, last) =
            (request.first_port.try_into().ok()?, request.last_port.try_into().ok()?);
        if first > last {
            return None;
        }
        Some(Ports { ip: request.ip.parse().ok()?, first, last })
    };
    ports().ok_or_else(|| Status::invalid_argument("give an IP address and a range of TCP ports"))
}

/// Converts the progress to a message. The message's list of written memory pieces is left empty.
pub fn to_progress(progress: &Progress) -> PreCopyProgress {
    let (phase, converged, reason) = match &progress.phase {
        Phase::Copying => ("copying", false, ""),
        Phase::Ready { converged } => ("ready", *converged, ""),
        Phase::Saving => ("saving", false, ""),
        Phase::Ended(reason) => ("ended", false, reason.as_str()),
    };
    PreCopyProgress {
        phase: phase.into(),
        converged,
        reason: reason.into(),
        round: progress.round,
        memory_bytes: progress.memory_bytes,
        bytes_written: progress.bytes_written,
        residue_bytes: progress.residue_bytes,
        dirty_bytes_per_s: progress.dirty_bytes_per_s,
        bandwidth_bytes_per_s: progress.bandwidth_bytes_per_s,
        outage_us: progress.outage_us,
        slowed_percent: progress.slowed_percent,
        elapsed_us: progress.elapsed_us,
        held_back_us: progress.held_back_us,
        pieces: vec![],
        path: progress.path.display().to_string(),
        epoch: progress.epoch,
        generation: progress.generation,
    }
}

/// Sends progress until the pre-copy has ended or the reader goes away.
pub async fn send_progress(
    watched: Arc<Watched>,
    with_pieces: bool,
    to: mpsc::Sender<Result<PreCopyProgress, Status>>,
) {
    let mut changes = watched.watch();
    let mut sent = 0;
    let pace = if with_pieces { PIECES_INTERVAL } else { PROGRESS_INTERVAL };
    loop {
        let progress = changes.borrow_and_update().clone();
        let end = if with_pieces { progress.pieces } else { 0 };
        loop {
            let part = watched.pieces_from(sent, (end - sent).min(PIECES_MAX));
            sent += part.len();
            // Report `ready` only in the message that lists the last of the written pieces. A client that has fallen
            // behind thus learns of all those pieces by the time that it sees `ready`.
            let phase = match progress.phase {
                Phase::Ready { .. } if sent < end => Phase::Copying,
                _ => progress.phase.clone(),
            };
            let mut message = to_progress(&Progress { phase, ..progress.clone() });
            message.pieces = part.into_iter().map(from_piece).collect();
            if to.send(Ok(message)).await.is_err() {
                return;
            }
            if sent == end {
                break;
            }
        }
        if progress.phase.is_last() {
            return;
        }
        tokio::select! {
            is_open = next_update(&mut changes, &progress, pace) => if !is_open { return },
            () = to.closed() => return,
        }
    }
}

/// Waits until there is new progress to report. Returns false if no more updates will come.
///
/// The gRPC client would reject a flood of small messages. So in the `Copying` phase, this waits for `pace` first, and
/// one message lists all pieces written meanwhile. A phase change ends that wait. Later phases have no such wait,
/// because their few pieces affect the downtime.
async fn next_update(
    changes: &mut watch::Receiver<Progress>,
    reported: &Progress,
    pace: Duration,
) -> bool {
    if reported.phase == Phase::Copying {
        let is_other_phase = |now: &Progress| now.phase != reported.phase;
        // Both a timeout and a phase change end the wait.
        drop(tokio::time::timeout(pace, changes.wait_for(is_other_phase)).await);
    }
    if reported.held_back_us > 0 {
        let held_back_us = reported.held_back_us;
        let has_advanced = |now: &Progress| Progress { held_back_us, ..now.clone() } != *reported;
        drop(tokio::time::timeout(WAITING_INTERVAL, changes.wait_for(has_advanced)).await);
    }
    changes.wait_for(|now| now != reported).await.is_ok()
}

/// Validates and converts the list of written memory pieces that a migration's destination is told to prefetch.
pub fn to_pieces(pieces: Vec<MemoryPiece>) -> Result<Vec<Piece>, Status> {
    let bad = || Status::invalid_argument("a memory piece is empty or inconsistent");
    let piece = |piece: MemoryPiece| match piece.piece.ok_or_else(bad)? {
        memory_piece::Piece::Chunks(ChunkPiece { first, present, checksum, mut tag_rest }) => {
            if tag_rest.is_empty() {
                tag_rest.resize(present.len(), 0);
            }
            let count = present.len();
            if count == 0 || checksum.len() != count || tag_rest.len() != count {
                return Err(bad());
            }
            let rows = present.into_iter().zip(checksum).zip(tag_rest);
            let entry =
                |((present, checksum), tag_rest)| ChunkEntry { present, checksum, tag_rest };
            let entries = rows.map(entry).collect();
            Ok(Piece::Chunks { first, entries })
        }
        memory_piece::Piece::Segment(SegmentPiece { offset, round, pages, checksum }) => {
            Ok(Piece::Segment(SegmentRef { offset, round, pages, checksum }))
        }
    };
    pieces.into_iter().map(piece).collect()
}

fn from_piece(piece: Piece) -> MemoryPiece {
    let piece = match piece {
        Piece::Chunks { first, entries } => memory_piece::Piece::Chunks(ChunkPiece {
            first,
            present: entries.iter().map(|entry| entry.present).collect(),
            checksum: entries.iter().map(|entry| entry.checksum).collect(),
            tag_rest: entries.iter().map(|entry| entry.tag_rest).collect(),
        }),
        Piece::Segment(SegmentRef { offset, round, pages, checksum }) => {
            memory_piece::Piece::Segment(SegmentPiece { offset, round, pages, checksum })
        }
    };
    MemoryPiece { piece: Some(piece) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> Piece {
        Piece::Segment(SegmentRef { offset: 0, round: 1, pages: 1, checksum: 0 })
    }

    #[tokio::test]
    async fn progress_is_reported_in_the_middle_of_a_round() {
        let (watched, (to, mut messages)) = (Arc::new(Watched::default()), mpsc::channel(QUEUE));
        let sending = send_progress(Arc::clone(&watched), false, to);
        tokio::join!(sending, async move {
            assert_eq!(messages.recv().await.unwrap().unwrap().bytes_written, 0);
            watched.add_piece(page());
            assert_eq!(messages.recv().await.unwrap().unwrap().bytes_written, 4096);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_source_reports_once_a_second_but_a_new_piece_at_once() {
        let watched = Arc::new(Watched::default());
        let delay_of = async |change: fn(&mut Progress)| {
            let (reported, begun) = (watched.now(), tokio::time::Instant::now());
            watched.update(change);
            assert!(next_update(&mut watched.watch(), &reported, PIECES_INTERVAL).await);
            begun.elapsed().as_secs()
        };
        assert_eq!(delay_of(|it| it.held_back_us += 1).await, 0, "the first wait is reported");
        assert_eq!(delay_of(|it| it.held_back_us += 1).await, 1);
        assert_eq!(delay_of(|it| it.pieces += 1).await, 0);
    }

    #[tokio::test]
    async fn late_reader_gets_all_pieces_before_ready() {
        let (watched, (to, mut messages)) = (Arc::new(Watched::default()), mpsc::channel(QUEUE));
        (0..=PIECES_MAX).for_each(|_| watched.add_piece(page()));
        watched.update(|progress| progress.phase = Phase::Ready { converged: true });
        tokio::join!(send_progress(watched, true, to), async move {
            for expected in [("copying", PIECES_MAX), ("ready", 1)] {
                let message = messages.recv().await.unwrap().unwrap();
                assert_eq!((message.phase.as_str(), message.pieces.len()), expected);
            }
        });
    }
}
