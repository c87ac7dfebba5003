//! Receives recovery points and state files, until the input ends or the last recovery point of a switchover is
//! complete.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};

use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input};
use bellwether_replica::wire::DATA_BYTES_MAX;
use bellwether_replica::{Hasher, Receiver};
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tonic::Status;

use crate::direct::{self, Arrival};
use crate::failure::{Result, cancelled, no_thread};
use crate::link::{Inputs, Link};
use crate::memory::Incoming;

/// The leader is told of directly received data in steps of this size, and at the end of a point.
const REPORT_BYTES: u64 = 32 << 20;

/// Signals between the job's thread and the hashing thread.
#[derive(Default)]
struct Signals {
    stop: AtomicBool,
    failed: Notify,
}

struct Stream<'a> {
    direct: mpsc::Receiver<Arrival>,
    /// The bytes that have arrived directly since the leader was last told.
    direct_bytes: u64,
    inputs: Inputs,
    link: &'a Link,
    signals: &'a Signals,
    /// Declared before `receiver`, so that it is dropped first. Its cleanup must run while `receiver` still holds the
    /// replica's lock.
    memory: Incoming,
    receiver: Receiver,
}

pub fn run(job: &v1::ReceiveJob, inputs: Inputs, link: &Link) -> Result<()> {
    link.meter.begin("opening the replica".into(), 0);
    let receiver = Receiver::open(job)?;
    let now_ms = job.now_ms.saturating_add(link.started.elapsed().as_millis() as u64);
    let (arrivals, direct) = mpsc::channel(4);
    let ports = job.listen.as_ref().and_then(direct::ports);
    let target =
        link.wait(async { Ok(ports.map(|it| direct::listen(it, arrivals))) })?.and_then(|it| {
            it.inspect_err(|error| tracing::warn!(%error, "cannot listen on `replication_ports`"))
                .ok()
        });
    link.send_frame(Frame::Base(v1::ReplicaBase { direct: target, ..receiver.base(now_ms) }))?;
    link.meter.begin("receiving".into(), 0);

    let v1::ReplicaRef { id, storage, .. } = job.replica.clone().unwrap_or_default();
    let memory = Incoming::new(Path::new(&storage.unwrap_or_default().path), &id, &job.state_key);
    let signals = Signals::default();
    let mut stream =
        Stream { direct, direct_bytes: 0, inputs, link, signals: &signals, memory, receiver };
    let last = thread::scope(|scope| {
        let last = stream.until_final(scope);
        signals.stop.store(true, Ordering::Relaxed);
        last
    })?;
    // Release the locks before replying: the reply lets a VMM start, and that VMM needs the locks.
    drop(stream);
    link.send_frame(Frame::Committed(last))
}

impl<'a> Stream<'a> {
    fn until_final<'s>(&mut self, scope: &'s Scope<'s, '_>) -> Result<v1::ReplicaPoint>
    where
        'a: 's,
    {
        let (mut hashing, link) = (None, self.link);
        // Answer `mark` frames on another thread, because sending blocks while the output queue is full of hashes. That
        // queue drains only while this thread keeps reading the input, so blocking here would deadlock.
        let (marks, to_answer) = std::sync::mpsc::channel();
        let answer = move || to_answer.iter().try_for_each(|frame| link.send_frame(frame));
        let started = thread::Builder::new().spawn_scoped(scope, answer);
        started.map_err(no_thread)?;
        loop {
            let Some(frame) = self.next()? else {
                self.stop(hashing.take())?;
                continue;
            };
            if self.direct_bytes >= if matches!(frame, Frame::End(_)) { 1 } else { REPORT_BYTES } {
                let direct_bytes = std::mem::take(&mut self.direct_bytes);
                marks
                    .send(Frame::Sent(v1::FilesSent { direct_bytes, ..<_>::default() }))
                    .map_err(|_| cancelled())?;
            }
            match frame {
                Frame::Begin(point) => {
                    self.stop(hashing.take())?;
                    let hasher = self.receiver.begin(point)?;
                    hashing = Some(self.hash(scope, hasher)?);
                }
                Frame::Pages(pages) => self.receiver.pages(&pages)?,
                Frame::End(end) => {
                    self.stop(hashing.take())?;
                    let point = self.receiver.commit(&end)?;
                    if point.attempt != 0 {
                        return self.finish(point);
                    }
                    let answer = v1::ReplicaPoint { number: point.number, ..<_>::default() };
                    self.link.send_frame(Frame::Committed(answer))?;
                    self.receiver.apply()?;
                }
                Frame::Memory(range) if range.data.len() <= DATA_BYTES_MAX => {
                    self.memory.write(&range)?
                }
                Frame::Mark(mark) => {
                    self.memory.sync(&mark.vm_id)?;
                    marks.send(Frame::Mark(mark)).map_err(|_| cancelled())?;
                }
                Frame::Sealed(sealed) => self.memory.seal(sealed)?,
                _ => {
                    return Err(Status::invalid_argument(
                        "the replica has received an unexpected frame",
                    )
                    .into());
                }
            }
        }
    }

    /// Waits for the next frame, skipping kinds that this release does not know. Returns `None` if the thread that
    /// hashes the replica's blocks has failed.
    fn next(&mut self) -> Result<Option<Frame>> {
        let (inputs, failed) = (&mut self.inputs, &self.signals.failed);
        self.link.wait(async {
            loop {
                let input = tokio::select! {
                    () = failed.notified() => return Ok(None),
                    Some(arrival) = self.direct.recv() => match arrival {
                        Arrival::Pages(pages) => {
                            self.direct_bytes += pages.encoded_len() as u64;
                            return Ok(Some(Frame::Pages(pages)));
                        }
                        Arrival::Flush(flushed) => {
                            let _the_sender_is_gone = flushed.send(());
                            continue;
                        }
                    },
                    input = inputs.recv() => input.ok_or_else(cancelled)?,
                };
                if let Some(mover_input::Kind::Frame(v1::ReplicaFrame { kind: Some(frame) })) =
                    input.kind
                {
                    return Ok(Some(frame));
                }
            }
        })
    }

    fn hash<'s>(
        &self,
        scope: &'s Scope<'s, '_>,
        hasher: Hasher,
    ) -> Result<ScopedJoinHandle<'s, Result<()>>>
    where
        'a: 's,
    {
        let (link, signals) = (self.link, self.signals);
        signals.stop.store(false, Ordering::Relaxed);
        let work = move || -> Result<()> {
            // A send fails only if the job is cancelled. The job's thread notices that itself, so just stop hashing.
            let hashed = hasher.run(|hashes| {
                !signals.stop.load(Ordering::Relaxed)
                    && link.send_frame(Frame::Hashes(hashes)).is_ok()
            });
            Ok(hashed.inspect_err(|_| signals.failed.notify_one())?)
        };
        let started = thread::Builder::new().spawn_scoped(scope, work);
        started.map_err(no_thread)
    }

    fn stop(&self, hashing: Option<ScopedJoinHandle<'_, Result<()>>>) -> Result<()> {
        let Some(hashing) = hashing else { return Ok(()) };
        self.signals.stop.store(true, Ordering::Relaxed);
        hashing.join().map_err(|_| Status::internal("a thread of the data mover failed"))?
    }

    /// Prepares the replica's files so that the VMs can run on them. Called once the last recovery point of a
    /// switchover is committed.
    fn finish(&mut self, mut point: v1::ReplicaPoint) -> Result<v1::ReplicaPoint> {
        self.receiver.apply()?;
        self.receiver.begin_tracking(&point)?;
        for vm in &mut point.vms {
            let files = vm.files.iter().filter_map(|it| it.file.as_ref());
            let paths: Vec<_> = files.map(|it| PathBuf::from(&it.path)).collect();
            vm.memory = self.memory.finish(&vm.vm_id, &paths)?;
        }
        Ok(point)
    }
}
