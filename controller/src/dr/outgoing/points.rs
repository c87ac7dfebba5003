//! Takes and sends the recovery points of one stream, one after the other.
//!
//! ```text
//!   wait --> cut --> begin --> pages --> end --> committed --+--> a switchover is ready: stop the VMs, final point
//!    ^        | a VM's devices have changed                  |
//!    \--------+----------------------------------------------/
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::DrChange;
use bellwether_proto::v1;
use bellwether_proto::v1::BackupStage;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_replica::wire::unpack_blocks;
use futures::future::try_join_all;
use tokio::time::timeout;

use super::figures::{Demand, SentPoint, per_s};
use super::sender::{Sender, Subject, describe_memory, subjects};
use super::stream::{PointKind, Stream};
use super::switch::Switch;
use crate::base::commit::{Leading, until};
use crate::base::error::{Error, ErrorKind};
use crate::dr::{Problems, jobs};

/// During a switchover, points are taken back to back, but no more often than this.
const SWITCHING_INTERVAL_MS: u64 = 50;
/// How often an interrupted capture is repeated before the stream fails.
const CUT_RETRIES_MAX: u32 = 3;
/// How long a stream may stall, in seconds. The first limit applies to a normal point, which slows the running guests
/// while it is being read. The second applies to a switchover's final point, for which the guests are stopped.
const STALL_S_MAX: u64 = 120;
const FINAL_STALL_S_MAX: u64 = 30;
/// The size limit for the possibly changed disk blocks in the last point of a warm switchover, which is sent while the
/// guests are paused.
const FINAL_BYTES_MAX: u64 = 2 << 30;

struct Points<'a> {
    stream: &'a Stream,
    /// One sender for each VM, ordered by VM ID. Empty before the first point.
    senders: Vec<Sender>,
    base: Vec<v1::FileBase>,
    /// `asked_ms` is the time at which the newest point was requested. `committed_ms` is the value that `asked_ms` had
    /// for the newest committed point.
    asked_ms: u64,
    committed_ms: Option<u64>,
}

/// Takes and sends recovery points until a switchover has sent its final point. Returns the change that surrenders the
/// VMs to the other site, for the caller to commit.
pub async fn run(stream: &Stream, base: Vec<v1::FileBase>) -> Result<DrChange, Error> {
    let points = Points { stream, senders: Vec::new(), base, asked_ms: 0, committed_ms: None };
    steps::send_points(&Leading::of(&stream.controller), &stream.replication, points).await
}

impl steps::Points<Leading> for Points<'_> {
    type Subject = Subject;

    fn subjects(&self) -> Result<Vec<Subject>, Error> {
        let found = subjects(&self.stream.controller.state(), self.stream.replication.vms.keys());
        found.map_err(|obstacle| Error::aborted(obstacle.to_string()))
    }

    async fn await_turn(&mut self) -> Result<Vec<Subject>, Error> {
        let stream = self.stream;
        let (flow, replication) = (&stream.flow, &stream.replication);
        let due_ms = match flow.switch.copying() {
            Some(_) => self.asked_ms + SWITCHING_INTERVAL_MS,
            None => flow.figures().cut_due_ms(&replication.settings, self.asked_ms),
        };
        let turn = async {
            let pause = Duration::from_millis(due_ms.saturating_sub(stream.now_ms()));
            let _due_or_asked_for = timeout(pause, flow.wake.notified()).await;
            let possible = until(&stream.controller, |state| {
                let found = subjects(state, replication.vms.keys());
                flow.figures().obstacle = found.as_ref().err().map(ToString::to_string);
                found.ok()
            });
            possible.await
        };
        let idle = try_join_all(self.senders.iter_mut().map(Sender::idle));
        tokio::select! {
            subjects = turn => subjects,
            Err(error) = idle => Err(error),
        }
    }

    async fn send(&mut self, subjects: &[Subject], ending: Option<&Switch>) -> Result<bool, Error> {
        let stream = self.stream;
        let sent = Box::pin(self.take(subjects, ending));
        match ending {
            Some(_) => stream.unless_stalled(FINAL_STALL_S_MAX, sent).await,
            None => sent.await,
        }
    }

    fn asked_ms(&self) -> u64 {
        self.asked_ms
    }
}

impl Points<'_> {
    /// Captures and sends one point. If `ending` is given, this is the final point of that switchover. If a VM no
    /// longer matches its description in `subjects` after the capture, this sends nothing and returns false.
    async fn take(&mut self, subjects: &[Subject], ending: Option<&Switch>) -> Result<bool, Error> {
        let stream = self.stream;
        for subject in subjects {
            stream.check_encryption(&subject.vm)?;
        }
        let kind = if ending.is_some() { PointKind::Final } else { PointKind::Regular };
        let (comparisons, link_bytes) = {
            let figures = stream.flow.figures();
            (figures.comparisons_asked, figures.link.total)
        };
        let Some(mut vms) = self.capture(subjects, kind).await? else {
            return Ok(false);
        };
        if kind == PointKind::Final {
            for (vm, subject) in vms.iter_mut().zip(subjects) {
                describe_memory(&subject.vm, vm);
            }
        }
        let attempt = ending.map_or(0, |switch| switch.attempt);
        let begin = v1::ReplicaPoint { vms: vms.clone(), attempt, ..<_>::default() };
        self.note_backlog(&mut vms);
        if let Some(switch) = ending
            && !switch.cold
            && stream.flow.figures().backlog_bytes > FINAL_BYTES_MAX
        {
            return Err(Error::aborted(
                "too much would have to be compared while the guests are paused, as for a disk on a block device; \
                 switch over with --cold",
            ));
        }
        let sending = async {
            stream.send(Kind::Begin(begin)).await?;
            let transfers = try_join_all(self.senders.iter_mut().map(|it| it.transfer(stream)));
            transfers.await
        };
        let changed_bytes = stream.unless_stalled(STALL_S_MAX, sending).await?.into_iter().sum();
        if let Some(switch) = ending {
            switch.all_sent().await;
        }
        for subject in subjects {
            subject.check_rested(&stream.controller.state())?;
        }
        stream.commit(stream.now_ms() - self.asked_ms, kind).await?;
        self.note_demand(changed_bytes, link_bytes);
        self.note_commit(vms, comparisons);
        Ok(true)
    }

    /// Captures a point, and tries again if that is interrupted, as by one slow disk request. An error would end the
    /// stream, and with it a switchover. Returns `None` if a VM no longer matches its description in `subjects`.
    async fn capture(
        &mut self,
        subjects: &[Subject],
        kind: PointKind,
    ) -> Result<Option<Vec<v1::ReplicaVm>>, Error> {
        let stream = self.stream;
        // The guests wait for the final point, so they are better served by a switchover that fails at once.
        let mut retries = if kind == PointKind::Final { 0 } else { CUT_RETRIES_MAX };
        let frozen_ms = stream.flow.figures().frozen_ms;
        loop {
            self.ensure_senders(subjects).await?;
            let captured = self.cut(subjects, kind).await;
            let is_current = subjects.iter().all(|it| it.is_current(&stream.controller.state()));
            match captured {
                Ok(vms) if is_current => return Ok(Some(vms)),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Aborted && retries > 0 => {
                    tracing::warn!(error = error.message(), "a recovery point was interrupted");
                    bellwether_failpoint::hold("point-interrupted").await;
                    retries -= 1;
                    // A freeze that was due is still due. The last attempt does without, in case it is the obstacle.
                    if retries > 0 {
                        stream.flow.figures().frozen_ms = frozen_ms;
                    }
                }
                Err(error) => return Err(error),
            }
            // Ending the send jobs is the only way to make them release what they have captured.
            self.senders.clear();
            stream.mover_inputs.lock().clear();
            if !is_current {
                return Ok(None);
            }
        }
    }

    /// Starts a send job for each VM that has none, and for each VM whose VMM has changed since the last point.
    async fn ensure_senders(&mut self, subjects: &[Subject]) -> Result<(), Error> {
        let stream = self.stream;
        let replica = jobs::replica_ref(&stream.controller.state(), &stream.replication)?;
        let replica = &replica;
        let mut old = std::mem::take(&mut self.senders).into_iter();
        let mut starts = Vec::new();
        for subject in subjects {
            let kept = old.next().filter(|sender| sender.serves(subject));
            starts.push(async move {
                if let Some(sender) = kept {
                    return Ok(sender);
                }
                let direct_target = stream.direct_target.get().cloned();
                Sender::start(&stream.controller, replica, subject, direct_target).await
            });
        }
        self.senders = try_join_all(starts).await?;
        let mut inputs = BTreeMap::new();
        for (subject, sender) in subjects.iter().zip(&self.senders) {
            inputs.insert(subject.vm.id.to_string(), sender.mover_input());
        }
        *stream.mover_inputs.lock() = inputs;
        Ok(())
    }

    /// Captures the disks of all VMs at one instant. VMs that are not running do not change, so the capture does not
    /// wait for them.
    async fn cut(
        &mut self,
        subjects: &[Subject],
        kind: PointKind,
    ) -> Result<Vec<v1::ReplicaVm>, Error> {
        self.asked_ms = self.stream.now_ms();
        let shared = match kind {
            PointKind::Regular => self.extras(),
            PointKind::Final => v1::CutRequest::default(),
        };
        let is_group = subjects.iter().filter(|subject| subject.is_running()).count() > 1;
        let mut group = Vec::new();
        for (sender, subject) in self.senders.iter_mut().zip(subjects) {
            let vm_id = subject.vm.id.to_string();
            let in_group = is_group && subject.is_running();
            let base = self.base.iter().filter(|file| file.vm_id == vm_id).cloned().collect();
            sender.cut(subject, v1::CutRequest { base, in_group, ..shared.clone() }).await;
            if in_group {
                group.push(sender);
            }
        }
        for stage in [BackupStage::Prepared, BackupStage::Frozen, BackupStage::Cut] {
            let arrivals = try_join_all(group.iter_mut().map(|sender| sender.reach(stage)));
            arrivals.await?;
            for sender in &mut group {
                sender.proceed(stage).await;
            }
        }
        let parts = self.senders.iter_mut().zip(subjects);
        let parts = try_join_all(parts.map(|(sender, subject)| sender.files(subject)));
        Ok(parts.await?.into_iter().map(|(vm, _)| vm).collect())
    }

    /// Builds the request that captures a point. The request includes a guest freeze and a full comparison if those are
    /// due.
    fn extras(&self) -> v1::CutRequest {
        let direct = self.stream.allows_direct();
        let mut figures = self.stream.flow.figures();
        let due_ms = figures.freeze_due_ms(&self.stream.replication.settings);
        let freeze = due_ms.is_some_and(|due_ms| due_ms <= self.asked_ms);
        // Record the freeze now, before the point can fail. Otherwise the freeze would remain due, and every retry of a
        // failing stream would freeze the guests again.
        if freeze {
            figures.frozen_ms = Some(self.asked_ms);
        }
        let compare = figures.comparisons_done < figures.comparisons_asked;
        v1::CutRequest { freeze, compare, direct, ..<_>::default() }
    }

    /// Removes the lists of possibly changed blocks from the VMs' files, and records the total size of those blocks as
    /// the backlog.
    fn note_backlog(&self, vms: &mut [v1::ReplicaVm]) {
        let mut backlog_bytes = 0;
        for file in vms.iter_mut().flat_map(|vm| &mut vm.files) {
            let candidates = unpack_blocks(&std::mem::take(&mut file.candidates), file.bytes);
            // Every point lists the read-only files, but a replica needs them only once, so count them only for the
            // first copy.
            if (file.slot.is_some() || self.base.is_empty())
                && let Ok(blocks) = candidates
            {
                backlog_bytes += blocks.bytes().min(file.bytes);
            }
        }
        let mut figures = self.stream.flow.figures();
        figures.backlog_bytes = backlog_bytes;
        figures.done_bytes = 0;
    }

    /// Updates the guests' write rate and the bandwidth that it needs, from the size of a point. A point holds the
    /// guests' writes since the previous point. Nothing is updated during a switchover, because that also sends memory
    /// over the link.
    fn note_demand(&self, changed_bytes: u64, link_bytes_before: u64) {
        let Some(previous_ms) = self.committed_ms else { return };
        if self.stream.flow.switch.copying().is_some() {
            return;
        }
        let mut figures = self.stream.flow.figures();
        let elapsed_ms = self.asked_ms - previous_ms;
        figures.demand = Demand {
            written_bytes_per_s: per_s(changed_bytes, elapsed_ms),
            link_bytes_per_s: per_s(figures.link.total - link_bytes_before, elapsed_ms),
        };
    }

    fn note_commit(&mut self, vms: Vec<v1::ReplicaVm>, comparisons: u64) {
        self.base.clear();
        for vm in &vms {
            for file in &vm.files {
                self.base.push(v1::FileBase {
                    vm_id: vm.vm_id.clone(),
                    name: file.name.clone(),
                    token: file.token.clone(),
                    also: Vec::new(),
                });
            }
        }
        for sender in &mut self.senders {
            sender.follows = true;
        }
        self.committed_ms = Some(self.asked_ms);
        self.stream.controller.part::<Problems>().clear(&self.stream.replication.id);
        let mut figures = self.stream.flow.figures();
        figures.has_point = Some(true);
        figures.point_ms = self.committed_ms;
        figures.backlog_bytes = 0;
        figures.done_bytes = 0;
        figures.last_sent = Some(SentPoint { asked_ms: self.asked_ms, vms });
        figures.comparisons_done = comparisons;
    }
}
