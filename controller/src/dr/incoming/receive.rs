//! Validates the frames of one incoming replication stream, adds this site's paths to them, and commits the resulting
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_controller_steps::dr as steps;
use bellwether_core::State;
use bellwether_core::dr::{DrChange, Encoded, ReplicaVm, Replication};
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_types::VmId;
use bellwether_types::size::describe;

use super::described::{self, Described, EPOCH_MAX};
use super::files::{self, Layout, Origins};
use super::reception::Newest;
use super::{names, points, reported};
use crate::backup::record;
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::incoming::Incoming;
use crate::dr::{change, find};

/// Limits a state file to a multiple of the VM's memory size. The file holds the memory, plus the pages that each
/// pre-copy round wrote again.
const STATE_FILE_FACTOR: u64 = 6;
/// The bytes that a state file may have beyond `STATE_FILE_FACTOR` times the memory size: 4 GiB for the pre-copy rounds
/// of a small guest, and the rest for device state and tables.
const STATE_FILE_EXTRA_BYTES: u64 = 5 << 30;
const RANGE_BYTES_MAX: usize = 1 << 20;

/// The state shared by both directions of a stream.
pub struct Receiving<'a> {
    controller: &'a Arc<Controller>,
    /// The replication as it was when the stream began.
    replication: &'a Replication,
    /// The time of the last point whose `end` frame was forwarded to the receiving data mover.
    ended_ms: AtomicU64,
    /// The time of the point that was committed last; 0 for none in this stream.
    committed_ms: AtomicU64,
    /// The [`fingerprint`] of the point in the most recent `begin` frame.
    begun: AtomicU64,
}

impl<'a> Receiving<'a> {
    pub fn new(controller: &'a Arc<Controller>, replication: &'a Replication) -> Self {
        Self {
            controller,
            replication,
            ended_ms: AtomicU64::new(0),
            committed_ms: AtomicU64::new(0),
            begun: AtomicU64::new(0),
        }
    }

    pub fn count(&self, bytes: usize) {
        self.controller.part::<Incoming>().count(&self.replication.id, bytes, self.now_ms());
    }

    fn now_ms(&self) -> u64 {
        self.controller.clock.now_ms()
    }

    /// Converts a frame from the receiving data mover into the reply to the other site, if any.
    pub async fn answer(&self, kind: Kind) -> Result<Option<Kind>, Error> {
        let (controller, id) = (&self.controller, &self.replication.id);
        match kind {
            Kind::Base(base) => {
                controller.part::<Incoming>().note_opened(id, base.age_ms, self.now_ms());
                let age_ms = controller.part::<Incoming>().note_base(id, &base, self.now_ms());
                Ok(Some(Kind::Base(v1::ReplicaBase { age_ms, keeps_encryption: true, ..base })))
            }
            Kind::Committed(point) => {
                let at_ms = self.ended_ms.load(Ordering::Relaxed);
                self.committed_ms.store(at_ms, Ordering::Relaxed);
                controller.part::<Incoming>().note_newest(id, Newest::At(at_ms));
                controller
                    .part::<Incoming>()
                    .note_fingerprint(id, self.begun.load(Ordering::Relaxed));
                controller.part::<crate::dr::Problems>().clear(id);
                let (number, attempt) = (point.number, point.attempt);
                let encode = || self.checked(point);
                steps::commit_point(&Leading::of(controller), self.replication, attempt, encode)
                    .await?;
                Ok(Some(Kind::Committed(v1::ReplicaPoint { number, attempt, ..<_>::default() })))
            }
            Kind::Sent(sent) => {
                self.count(sent.direct_bytes.min(u32::MAX.into()) as usize);
                Ok(None)
            }
            kind @ (Kind::Hashes(_) | Kind::Mark(_)) => Ok(Some(kind)),
            _ => Ok(None),
        }
    }

    /// Validates and encodes the final point of a switchover. Its state files are deleted if the switchover is refused,
    /// so their paths must be checked before they are recorded.
    fn checked(&self, point: v1::ReplicaPoint) -> Result<Encoded, Error> {
        let now = find(self.controller, &self.replication.id)?;
        point.vms.iter().try_for_each(|vm| reported::check(&self.controller.state(), &now, vm))?;
        Ok(points::encode(point))
    }
}

/// The state of a stream's inbound direction, which carries frames from the other site.
pub struct Inbound<'a> {
    stream: &'a Receiving<'a>,
    /// When the last `begin` frame arrived.
    begun_ms: u64,
    /// The path of each replicated file at the owner site, as the last `begin` frame gave it. `None` before the first
    /// such frame.
    origins: Option<Origins>,
    memory: Memory,
}

impl<'a> Inbound<'a> {
    pub fn new(stream: &'a Receiving<'a>) -> Self {
        Self { stream, begun_ms: 0, origins: None, memory: Memory::default() }
    }

    /// Checks a frame from the other site, and returns the frame to pass to the receiving data mover.
    pub async fn admit(&mut self, kind: Kind) -> Result<Kind, Error> {
        let Receiving { controller, replication, .. } = *self.stream;
        match kind {
            Kind::Begin(point) => self.begin(point).await.map(Kind::Begin),
            Kind::Pages(pages) => Ok(Kind::Pages(pages)),
            Kind::End(end) => {
                // The age in the `end` frame does not include the frame's transit time, so the computed time may be too
                // late. The point was taken before its `begin` frame arrived, so use that arrival as the upper bound.
                let at_ms = self.stream.now_ms().saturating_sub(end.age_ms).min(self.begun_ms);
                self.stream.ended_ms.store(at_ms, Ordering::Relaxed);
                Ok(Kind::End(v1::PointEnd { at_ms, ..end }))
            }
            Kind::Memory(range) => {
                if range.data.len() > RANGE_BYTES_MAX {
                    return Err(Error::invalid("a part of a state file is too long"));
                }
                let end = range.offset.saturating_add(range.data.len() as u64);
                self.memory.reach(&controller.state(), replication, &range.vm_id, end)?;
                Ok(Kind::Memory(range))
            }
            Kind::Mark(mark) => member(replication, &mark.vm_id).map(|_| Kind::Mark(mark)),
            Kind::Sealed(mut sealed) => {
                let file = sealed.file.as_mut().filter(|file| file.epoch <= EPOCH_MAX);
                let file = file.ok_or_else(|| Error::invalid("a seal is not valid"))?;
                file.path.clear();
                self.memory.reach(&controller.state(), replication, &sealed.vm_id, file.bytes)?;
                Ok(Kind::Sealed(sealed))
            }
            _ => Err(Error::invalid("an owner does not send frames of this kind")),
        }
    }

    async fn begin(&mut self, point: v1::ReplicaPoint) -> Result<v1::ReplicaPoint, Error> {
        let v1::ReplicaPoint { mut vms, attempt, .. } = point;
        let Receiving { controller, replication: opened, .. } = *self.stream;
        self.begun_ms = self.stream.now_ms();
        let described = described::from_peer(&controller.state(), &vms, None)?;
        let members = BTreeSet::from_iter(described.iter().map(|vm| vm.id));
        let replication =
            steps::admit_point(&Leading::of(controller), opened, &members, attempt).await?;
        let first = files::take_first_origins(&mut vms, &described);
        let mut before = match self.origins.replace(files::origins(&described)) {
            Some(before) => before,
            None => stored_origins(controller, &replication).await?,
        };
        before.extend(first);
        let mut placed = BTreeMap::new();
        for (sent, vm) in vms.iter_mut().zip(&described) {
            let state = controller.state();
            let layout = Layout { state: &state, id: &opened.id, peer: opened.peer };
            let old = replication.vms.get(&vm.id).cloned().unwrap_or_default();
            let record = layout.place(sent, vm, &old, &before, self.begun_ms)?;
            layout.direct(vm.id, sent, &record);
            sent.memory = None;
            self.memory.sizes_mib.insert(vm.id, vm.spec.memory_mib);
            self.memory.holes_mib.insert(vm.id, vm.spec.possible_memory_mib() - vm.spec.memory_mib);
            placed.insert(vm.id, record);
        }
        // `attempt` is non-zero for a switchover's final point. The guests are paused while that point is sent, so do
        // not spend time on deleting old files.
        if attempt == 0 {
            self.expire(&mut placed).await;
        }
        if placed != replication.vms {
            let (id, generation) = (opened.id.clone(), opened.generation);
            change(controller, DrChange::SetFiles { id, generation, vms: placed }).await?;
        }
        if attempt == 0 {
            names::follow(controller, &vms, &described).await;
        }
        self.stream.begun.store(fingerprint(&vms), Ordering::Relaxed);
        Ok(v1::ReplicaPoint { vms, attempt, ..<_>::default() })
    }

    /// Deletes the files that the owner site no longer has, once no recovery point needs them.
    async fn expire(&self, placed: &mut BTreeMap<VmId, ReplicaVm>) {
        let Receiving { controller, replication, .. } = *self.stream;
        let journal_ms = replication.settings.journal_s.saturating_mul(1_000);
        let oldest_ms = self.stream.committed_ms.load(Ordering::Relaxed).saturating_sub(journal_ms);
        if !controller.part::<Incoming>().has_no_gap_since(&replication.id, oldest_ms) {
            // The journal keeps its points after a gap, because another leader's clock may have dated them.
            return;
        }
        let mut spare = Vec::new();
        for vm in placed.values_mut() {
            let state = controller.state();
            let layout = Layout { state: &state, id: &replication.id, peer: replication.peer };
            vm.files.retain(|name, file| {
                let has_expired = files::retired_at(name).is_some_and(|at_ms| at_ms < oldest_ms);
                if has_expired && layout.is_spare(file) {
                    spare.push(file.clone());
                }
                !has_expired
            });
        }
        files::discard(controller, spare).await;
    }
}

/// Hashes the parts of a point that determine whether its VMs can start.
fn fingerprint(vms: &[v1::ReplicaVm]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for vm in vms {
        (&vm.name, &vm.description, vm.runs).hash(&mut hasher);
        for file in &vm.files {
            (file.bytes, &file.content_hash, file.file.as_ref().map(|it| &it.path))
                .hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// Reads the owner site's file paths from the newest point. They are needed only if the VMs ran at this site before:
/// they show which of the VMs' old disks here the replica may overwrite.
async fn stored_origins(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<Origins, Error> {
    if !replication.vms.keys().any(|id| controller.state().vms.contains_key(id)) {
        return Ok(Origins::new());
    }
    let vms = match points::point(controller, replication, &v1::PointChoice::default()).await {
        Ok(point) => point.vms,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let own = record::cluster_id(&controller.state());
    let described = vms.iter().filter_map(|vm| Described::of(vm).ok());
    Ok(files::origins(&Vec::from_iter(described.filter(|vm| vm.record.cluster_id != own))))
}

fn member(replication: &Replication, vm_id: &str) -> Result<VmId, Error> {
    let id = vm_id.parse::<VmId>().ok().filter(|id| replication.vms.contains_key(id));
    id.ok_or_else(|| Error::invalid("a state file belongs to no VM of the replication"))
}

/// Enforces the size limits on the state files that arrive in one stream.
#[derive(Default)]
pub struct Memory {
    /// The memory size of each VM that a point has described so far.
    pub sizes_mib: BTreeMap<VmId, u64>,
    /// The memory that can still be added to each VM, which is a hole in its state file.
    pub holes_mib: BTreeMap<VmId, u64>,
    lengths: BTreeMap<VmId, u64>,
}

impl Memory {
    /// Accounts for a VM's state file growing to `end` bytes. Fails if that exceeds a limit.
    pub fn reach(
        &mut self,
        state: &State,
        replication: &Replication,
        vm_id: &str,
        end: u64,
    ) -> Result<(), Error> {
        let id = member(replication, vm_id)?;
        let length = self.lengths.entry(id).or_default();
        if end <= *length {
            return Ok(());
        }
        *length = end;
        let largest_mib = state.nodes.values().map(|node| node.memory_mib).max().unwrap_or(0);
        let memory_mib = self.sizes_mib.get(&id).map_or(largest_mib, |it| largest_mib.min(*it));
        let limit = memory_mib.saturating_mul(STATE_FILE_FACTOR << 20);
        let hole = self.holes_mib.get(&id).map_or(0, |mib| mib << 20);
        if end.saturating_sub(STATE_FILE_EXTRA_BYTES + hole) > limit {
            return Err(Error::exhausted(format!(
                "a state file has grown to over {STATE_FILE_FACTOR} times the VM's memory; switch over when the \
                 guest is less busy, or with --cold"
            )));
        }
        let quota = state.dr.sites.get(&replication.peer).map_or(0, |site| site.quota_bytes);
        let used = state.site_used_bytes(replication.peer);
        if quota != 0 && used.saturating_add(self.lengths.values().sum()) > quota {
            return Err(Error::exhausted(format!(
                "the VMs' memory does not fit the quota of {}; raise it at the recovery site with `bell site set {} \
                 --quota SIZE`, or switch over with --cold",
                describe(quota),
                state.site_name(replication.peer)
            )));
        }
        Ok(())
    }
}
