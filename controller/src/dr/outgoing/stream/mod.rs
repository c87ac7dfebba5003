//! One `Replicate` stream to the other site. The task that called [`run`] owns it, and nothing of it is stored: after a
//! failure or a leader change, a new stream continues from the point that the replica has committed.
//!
//! ```text
//!   opening --`base` arrives--> streaming --the final point is committed--> the VMs can be surrendered
//!      |                            |
//!      +----------------------------+--an activity fails, or the link is lost--> failed
//! ```
//!
//! While streaming, three activities share the [`Stream`]. If one fails, all end.
//!
//! ```text
//!   points   --begin, pages, end-----+
//!                                    +--> send: bandwidth limits --> queue --> the other site
//!   handover --memory, mark, sealed--+                                              |
//!                                                                                   |
//!   replies  <----------------------------------------------------------------------+
//!      +--hashes-----> the VM's data mover
//!      +--mark-------> the switchover
//!      +--committed--> points, which waits in `commit`
//! ```

mod direct_connection;
mod replies;
mod watchdog;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bellwether_core::Vm;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

use super::figures::Line;
use super::{Flow, handover, points, wire_settings};
use crate::backup::mover::Input;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Incoming;
use crate::dr::link;
use crate::dr::outgoing::Outgoing;

/// The most frames queued for the link. It is small, because queued frames delay the final point of a switchover.
const QUEUED_FRAMES_MAX: usize = 2;
/// How long the reason for a closed stream may take to arrive.
const REASON_WAIT: Duration = Duration::from_secs(1);

pub struct Stream {
    pub controller: Arc<Controller>,
    /// The replication as it was when the stream was opened.
    pub replication: Replication,
    pub flow: Arc<Flow>,
    pub opened_ms: u64,
    /// The input of each VM's data mover, by VM ID.
    pub mover_inputs: Mutex<BTreeMap<String, mpsc::Sender<v1::MoverInput>>>,
    line: Arc<Mutex<Line>>,
    frames: mpsc::Sender<v1::ReplicaFrame>,
    pending_commit: Mutex<Option<PendingCommit>>,
    /// The time from which a stall is measured: when the stream last made progress. While a frame waits for a bandwidth
    /// limit, it is the end of that wait.
    last_progress_ms: AtomicU64,
    /// Whether the other site keeps encrypted disks encrypted. Release 0.2 does not.
    keeps_encryption: AtomicBool,
    /// The receiver's address and keys for direct connections. They are secret.
    pub direct_target: OnceLock<v1::MigrationTarget>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PointKind {
    Regular,
    /// The last point of a switchover, for which the guests are stopped.
    Final,
}

/// A point whose `end` frame is sent, and that the replica has not committed yet.
struct PendingCommit {
    kind: PointKind,
    committed: oneshot::Sender<()>,
}

/// The other site's answer to a stream that it accepts.
struct Opened {
    replies: Incoming<v1::ReplicaFrame>,
    /// The state of each file in the replica, from which the first point continues.
    base: Vec<v1::FileBase>,
}

/// Sends recovery points until a switchover has sent its final point. Returns the change that surrenders the VMs to the
/// other site, for the caller to commit.
pub async fn run(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<DrChange, Error> {
    let (frames, queue) = mpsc::channel(QUEUED_FRAMES_MAX);
    let opened_ms = controller.clock.now_ms();
    let stream = Stream {
        controller: Arc::clone(controller),
        replication: replication.clone(),
        flow: controller.part::<Outgoing>().flow(replication),
        opened_ms,
        mover_inputs: Mutex::default(),
        line: controller.part::<Outgoing>().line(replication.peer),
        frames,
        pending_commit: Mutex::default(),
        last_progress_ms: AtomicU64::new(opened_ms),
        keeps_encryption: AtomicBool::new(false),
        direct_target: OnceLock::new(),
    };
    let work = async {
        let Opened { replies, base } = stream.open(queue).await?;
        tokio::select! {
            biased;
            Err(error) = stream.dispatch_replies(replies) => Err(error),
            Err(error) = handover::run(&stream) => Err(error),
            surrender = points::run(&stream, base) => surrender,
        }
    };
    tokio::select! {
        result = Box::pin(work) => result,
        error = stream.link_lost() => Err(error),
    }
}

/// Wraps a replication frame as input for a data mover.
pub fn input(kind: Kind) -> Input {
    Input::Frame(v1::ReplicaFrame { kind: Some(kind) })
}

impl Stream {
    pub fn now_ms(&self) -> u64 {
        self.controller.clock.now_ms()
    }

    /// Opens the stream. There is no timeout, because the receiver may first have to finish applying a large point.
    async fn open(&self, queue: mpsc::Receiver<v1::ReplicaFrame>) -> Result<Opened, Error> {
        let replication = &self.replication;
        let open = v1::StreamOpen {
            id: replication.id.clone(),
            generation: replication.generation,
            term: self.controller.raft.status().term,
            name: replication.name.clone(),
            direct: true,
            settings: Some(wire_settings(&replication.settings)),
        };
        self.send(Kind::Open(open)).await?;
        let mut client = link::bulk(&self.controller, replication.peer).await?;
        let mut replies = match client.replicate(ReceiverStream::new(queue)).await {
            Ok(response) => Incoming::from(response.into_inner()),
            Err(status) => return Err(self.call_failed(&status.into())),
        };
        let Some(Kind::Base(base)) = self.receive(&mut replies).await? else {
            return Err(self.unexpected_frame());
        };
        let mut figures = self.flow.figures();
        figures.has_point = Some(base.has_point);
        figures.point_ms =
            if base.has_point { Some(self.now_ms().saturating_sub(base.age_ms)) } else { None };
        self.keeps_encryption.store(base.keeps_encryption, Ordering::Relaxed);
        if let Some(target) = base.direct {
            let _set_once = self.direct_target.set(target);
        }
        Ok(Opened { replies, base: base.files })
    }

    pub fn check_encryption(&self, vm: &Vm) -> Result<(), Error> {
        if !vm.has_encrypted_disk() || self.keeps_encryption.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::refused(format!(
            "the other site has an earlier release, and would store the encrypted VM {} as plaintext; upgrade it",
            vm.spec.name
        )))
    }

    /// Sends a frame, within the bandwidth limits of the replication and of the site.
    pub async fn send(&self, kind: Kind) -> Result<(), Error> {
        let frame = v1::ReplicaFrame { kind: Some(kind) };
        let bytes = frame.encoded_len() as u64;
        let clock = &self.controller.clock;

        let replication_limit = self.replication.settings.bytes_per_s;
        let wait_us = self.flow.figures().pace.reserve(clock.now_us(), bytes, replication_limit);
        self.wait_for_bandwidth(wait_us).await;

        let site_limit = self.site_bytes_per_s();
        let wait_us = self.line.lock().pace.reserve(clock.now_us(), bytes, site_limit);
        self.wait_for_bandwidth(wait_us).await;

        let ready_us = clock.now_us();
        if self.frames.send(frame).await.is_err() {
            sleep(REASON_WAIT).await;
            return Err(self.closed_by_peer());
        }
        self.line.lock().note(ready_us, clock.now_us(), bytes);
        self.note_traffic(bytes);
        Ok(())
    }

    /// Sends the `end` frame of a point, and waits until the replica has committed the point.
    pub async fn commit(&self, age_ms: u64, kind: PointKind) -> Result<(), Error> {
        let (committed, confirmation) = oneshot::channel();
        *self.pending_commit.lock() = Some(PendingCommit { kind, committed });
        self.send(Kind::End(v1::PointEnd { age_ms, at_ms: 0 })).await?;
        confirmation.await.map_err(|_| self.unexpected_frame())
    }

    /// The present bandwidth limit for the other site. As in the settings, 0 is no limit.
    fn site_bytes_per_s(&self) -> u64 {
        match self.controller.state().dr.sites.get(&self.replication.peer) {
            Some(site) => site.bytes_per_s,
            None => 0,
        }
    }

    async fn wait_for_bandwidth(&self, wait_us: u64) {
        if wait_us > 0 {
            self.last_progress_ms.fetch_max(self.now_ms() + wait_us / 1_000, Ordering::Relaxed);
            sleep(Duration::from_micros(wait_us)).await;
        }
    }

    /// Records bytes that have crossed the link, in either direction.
    fn note_traffic(&self, bytes: u64) {
        let now_ms = self.note_progress();
        self.flow.figures().link.add(now_ms, bytes);
    }

    fn call_failed(&self, error: &Error) -> Error {
        link::failed(&self.controller, self.replication.peer, error)
    }

    fn closed_by_peer(&self) -> Error {
        let site = self.controller.state().site_name(self.replication.peer);
        Error::aborted(format!("site {site} closed the replication stream"))
    }

    fn unexpected_frame(&self) -> Error {
        let site = self.controller.state().site_name(self.replication.peer);
        Error::aborted(format!(
            "site {site} sent an unexpected frame; check that both sites run the same release"
        ))
    }
}
