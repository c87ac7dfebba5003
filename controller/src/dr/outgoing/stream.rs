//! One `Replicate` stream. Three activities run concurrently: reading replies, sending points, and sending a
//! switchover's memory. If one fails, all end.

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
use super::{Flow, handover, points, switch, wire_settings};
use crate::backup::mover::Input;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Incoming;
use crate::dr::link;
use crate::dr::outgoing::Outgoing;

/// The most frames queued for the link. It is small, because queued frames delay the final point of a switchover.
const QUEUED_FRAMES_MAX: usize = 2;
/// How long pages go through the leaders after a direct connection has broken.
const RELAYED_MS: u64 = 600_000;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a stream may stall before it is abandoned, if the other site is not answering other calls either.
const SILENCE_MS_MAX: u64 = 3_000;
/// How long the reason for a closed stream may take to arrive.
const REASON_WAIT: Duration = Duration::from_secs(1);

pub struct Stream {
    pub controller: Arc<Controller>,
    /// The replication as it was when the stream was opened.
    pub replication: Replication,
    pub flow: Arc<Flow>,
    pub opened_ms: u64,
    /// The inputs of the senders, by VM ID.
    pub routes: Mutex<BTreeMap<String, mpsc::Sender<v1::MoverInput>>>,
    line: Arc<Mutex<Line>>,
    frames: mpsc::Sender<v1::ReplicaFrame>,
    /// The channel to notify when the `committed` frame arrives, and whether that frame is for a switchover's final
    /// point.
    awaited: Mutex<Option<(oneshot::Sender<()>, bool)>>,
    /// The time from which a stall is measured: when the stream last made progress. While a frame waits for a bandwidth
    /// limit, it is the end of that wait.
    moved_ms: AtomicU64,
    /// Whether the other site keeps encrypted disks encrypted. Release 0.2 does not.
    keeps_encryption: AtomicBool,
    /// The receiver's address and keys for direct connections. They are secret.
    pub direct: OnceLock<v1::MigrationTarget>,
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
        routes: Mutex::default(),
        line: controller.part::<Outgoing>().line(replication.peer),
        frames,
        awaited: Mutex::default(),
        moved_ms: AtomicU64::new(opened_ms),
        keeps_encryption: AtomicBool::new(false),
        direct: OnceLock::new(),
    };
    let work = async {
        let (replies, base) = stream.open(queue).await?;
        tokio::select! {
            biased;
            Err(status) = stream.read(replies) => Err(status),
            Err(status) = handover::run(&stream) => Err(status),
            surrender = points::run(&stream, base) => surrender,
        }
    };
    tokio::select! {
        result = Box::pin(work) => result,
        status = stream.link_lost() => Err(status),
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
    async fn open(
        &self,
        queue: mpsc::Receiver<v1::ReplicaFrame>,
    ) -> Result<(Incoming<v1::ReplicaFrame>, Vec<v1::FileBase>), Error> {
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
        let replies = client.replicate(ReceiverStream::new(queue)).await;
        let mut replies =
            Incoming::from(replies.map_err(|status| self.failed(&status.into()))?.into_inner());
        let Some(Kind::Base(base)) = self.receive(&mut replies).await? else {
            return Err(self.confused());
        };
        let mut figures = self.flow.figures();
        figures.has_point = Some(base.has_point);
        figures.point_ms = base.has_point.then(|| self.now_ms().saturating_sub(base.age_ms));
        self.keeps_encryption.store(base.keeps_encryption, Ordering::Relaxed);
        let _set_once = base.direct.map(|it| self.direct.set(it));
        Ok((replies, base.files))
    }

    /// Whether a bandwidth limit applies. Only a leader can divide it among the senders.
    fn is_limited(&self) -> bool {
        let state = self.controller.state();
        self.replication.settings.bytes_per_s > 0
            || state.dr.sites.get(&self.replication.peer).is_some_and(|it| it.bytes_per_s > 0)
    }

    pub fn allows_direct(&self) -> bool {
        !self.is_limited() && self.flow.figures().relayed_until_ms <= self.now_ms()
    }

    /// Accounts for what a sender has sent directly between two of its reports, of which the first came at `last_us`.
    pub fn note_direct(
        &self,
        (last, last_us): (&v1::FilesSent, u64),
        sent: &v1::FilesSent,
    ) -> Result<(), Error> {
        if sent.direct_failed {
            self.flow.figures().relayed_until_ms = self.now_ms() + RELAYED_MS;
        }
        let bytes = sent.direct_bytes.saturating_sub(last.direct_bytes);
        if bytes == 0 {
            return Ok(());
        }
        self.count(bytes);
        self.flow.figures().direct_bytes += bytes;
        // The link was the limit if the sender spent most of the time waiting for it.
        let (now_us, waited_us) = (
            self.controller.clock.now_us(),
            sent.direct_wait_us.saturating_sub(last.direct_wait_us),
        );
        self.line.lock().note(
            if waited_us > now_us.saturating_sub(last_us) / 2 { last_us } else { now_us },
            now_us,
            bytes,
        );
        if !sent.complete && self.is_limited() {
            return Err(Error::aborted("the point is repeated under the new bandwidth limit"));
        }
        Ok(())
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

    async fn receive(
        &self,
        replies: &mut Incoming<v1::ReplicaFrame>,
    ) -> Result<Option<Kind>, Error> {
        let frame = replies.message().await.map_err(|error| self.failed(&error))?;
        let frame = frame.ok_or_else(|| self.broken("closed the replication stream"))?;
        self.count(frame.encoded_len() as u64);
        Ok(frame.kind)
    }

    /// Dispatches the receiver's replies. It ends at the `committed` frame of a final point, after which the receiver
    /// closes the stream.
    async fn read(&self, mut replies: Incoming<v1::ReplicaFrame>) -> Result<(), Error> {
        loop {
            match self.receive(&mut replies).await? {
                Some(Kind::Hashes(hashes)) => {
                    let route = self.routes.lock().get(&hashes.vm_id).cloned();
                    let route = route.ok_or_else(|| self.confused())?;
                    let kind = Some(input(Kind::Hashes(hashes)));
                    let _explained_by_the_output = route.send(v1::MoverInput { kind }).await;
                }
                Some(Kind::Mark(mark)) => {
                    let switch = self.flow.switch.get().ok_or_else(|| self.confused())?;
                    switch::mark(
                        &switch,
                        mark.vm_id.parse().map_err(|_| self.confused())?,
                        mark.count,
                    );
                }
                Some(Kind::Committed(_)) => {
                    let awaited = self.awaited.lock().take();
                    let (waiter, is_final) = awaited.ok_or_else(|| self.confused())?;
                    let _ends_with_the_stream = waiter.send(());
                    if is_final {
                        return Ok(());
                    }
                }
                // Ignore an unknown kind of message, which a later release may send.
                None => {}
                Some(_) => return Err(self.confused()),
            }
        }
    }

    /// Sends a frame, within the bandwidth limits of the replication and of the site.
    pub async fn send(&self, kind: Kind) -> Result<(), Error> {
        let frame = v1::ReplicaFrame { kind: Some(kind) };
        let (bytes, clock) = (frame.encoded_len() as u64, &self.controller.clock);
        let limit = self.replication.settings.bytes_per_s;
        let wait_us = self.flow.figures().pace.reserve(clock.now_us(), bytes, limit);
        self.pause(wait_us).await;
        let peer = self.replication.peer;
        let limit = self.controller.state().dr.sites.get(&peer).map_or(0, |site| site.bytes_per_s);
        let wait_us = self.line.lock().pace.reserve(clock.now_us(), bytes, limit);
        self.pause(wait_us).await;
        let ready_us = clock.now_us();
        if self.frames.send(frame).await.is_err() {
            sleep(REASON_WAIT).await;
            return Err(self.broken("closed the replication stream"));
        }
        self.line.lock().note(ready_us, clock.now_us(), bytes);
        self.count(bytes);
        Ok(())
    }

    /// Sends the `end` frame of a point, and waits until the replica has committed the point.
    pub async fn commit(&self, age_ms: u64, is_final: bool) -> Result<(), Error> {
        let (waiter, committed) = oneshot::channel();
        *self.awaited.lock() = Some((waiter, is_final));
        self.send(Kind::End(v1::PointEnd { age_ms, at_ms: 0 })).await?;
        committed.await.map_err(|_| self.confused())
    }

    async fn pause(&self, wait_us: u64) {
        if wait_us > 0 {
            self.moved_ms.fetch_max(self.now_ms() + wait_us / 1_000, Ordering::Relaxed);
            sleep(Duration::from_micros(wait_us)).await;
        }
    }

    /// Records that the stream made progress, and returns the current time.
    pub fn note_moved(&self) -> u64 {
        let now_ms = self.now_ms();
        self.moved_ms.fetch_max(now_ms, Ordering::Relaxed);
        now_ms
    }

    fn count(&self, bytes: u64) {
        let now_ms = self.note_moved();
        self.flow.figures().link.add(now_ms, bytes);
    }

    fn silence_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.moved_ms.load(Ordering::Relaxed))
    }

    /// Runs `work`, but fails if the stream carries no frame for `limit_s` seconds.
    pub async fn unless_stalled<T>(
        &self,
        limit_s: u64,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let stalled = async {
            sleep(Duration::from_secs(limit_s)).await;
            while self.silence_ms() < limit_s * 1_000 {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = stalled => Err(Error::aborted(format!(
                "a point has made no progress for {limit_s} s; check the storage at both sites"
            ))),
        }
    }

    /// Waits until the link to the other site is lost. The stream's own connection would take a minute to notice the
    /// loss. During that time, a point that is still being read would slow the guests.
    async fn link_lost(&self) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            let contact = link::contact(&self.controller, self.replication.peer);
            if !contact.reachable && self.silence_ms() >= SILENCE_MS_MAX {
                return self.failed(&Error::unavailable("it does not answer"));
            }
        }
    }

    fn failed(&self, error: &Error) -> Error {
        link::failed(&self.controller, self.replication.peer, error)
    }

    fn broken(&self, how: &str) -> Error {
        let site = self.controller.state().site_name(self.replication.peer);
        Error::aborted(format!("site {site} {how}"))
    }

    fn confused(&self) -> Error {
        self.broken("sent an unexpected frame; check that both sites run the same release")
    }
}
