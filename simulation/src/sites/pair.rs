//! The state shared by two simulated sites: the links, the witness, and the replica's files.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_core::dr::{Encoded, Replication};
use bellwether_core::{Place, Vm};
use bellwether_types::VmId;

use super::lead::Lead;
use super::witness::Witness;
use super::{GROUP, STEP};
use crate::kernel::{MS, Nanos, ProcId, SECOND};
use crate::rng::Rng;
use crate::storage::{DiskRecord, StateFile};
use crate::wire::disk_path;
use crate::world::Shared;

/// The index of the link between the two sites. The links to the witness have the index of their site.
pub const PEER_LINK: usize = 2;

pub struct Pair {
    pub sites: [Site; 2],
    pub witness: Witness,
    pub cut_until: [Cell<Nanos>; 3],
    /// The probability, in thousandths, of each message fault: loss, delay and duplication.
    pub trouble_permille: Cell<u32>,
    /// Whether the replica randomly refuses to take ownership, or to accept new VMs.
    pub has_refusals: Cell<bool>,
    pub rng: RefCell<Rng>,
    /// Every recovery point that was read, oldest first. Messages and commands refer to a point by its index.
    pub points: RefCell<Vec<Point>>,
    /// For the oracle: the generations that began with a failover forced by an operator. The next field,
    /// `has_confirmed`, says whether an operator has confirmed a site's ownership.
    pub forced: RefCell<BTreeSet<u64>>,
    pub has_confirmed: Cell<bool>,
}

pub struct Site {
    pub world: Shared,
    /// The site's leaders, by term.
    pub leads: RefCell<BTreeMap<u64, Rc<Lead>>>,
    /// Whether all hosts have lost power, and no leader has yet marked the site's ownership as unconfirmed (`Doubt`).
    pub was_down: Cell<bool>,
    pub files: Cell<Files>,
    /// The newest recovery point that has begun to arrive at this site.
    begun: Cell<Sent>,
}

/// Identifies a recovery point by its generation, its sender's term, and its index. Points arrive in this order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sent {
    pub generation: u64,
    pub term: u64,
    pub point: usize,
}

/// The replica's files. As in the product, they record the replication's generation, so that a deposed leader cannot
/// change them.
#[derive(Clone, Copy, Default)]
pub struct Files {
    pub generation: u64,
    /// Whether the files are in use as a VM's disks, and so accept no points.
    pub are_live: bool,
    pub point: Option<usize>,
}

/// A recovery point.
pub type Point = BTreeMap<VmId, PointVm>;

/// A VM in a recovery point. The simulated guest writes numbered records to its disk, so `top`, the highest of those
/// numbers, stands for the disk's contents.
#[derive(Clone)]
pub struct PointVm {
    pub vm: Vm,
    pub runs: bool,
    pub top: u64,
    pub memory: Option<StateFile>,
}

impl AsRef<Vm> for PointVm {
    fn as_ref(&self) -> &Vm {
        &self.vm
    }
}

pub fn encode(point: usize) -> Encoded {
    point.to_le_bytes().to_vec()
}

pub fn decode(point: &Encoded) -> Option<usize> {
    point.as_slice().try_into().ok().map(usize::from_le_bytes)
}

impl Pair {
    pub fn has_trouble(&self) -> bool {
        self.rng.borrow_mut().permille(self.trouble_permille.get())
    }

    pub fn refuses(&self, one_in: u64) -> bool {
        self.has_refusals.get() && self.rng.borrow_mut().below(one_in) == 0
    }

    /// How long a message takes; `None` if it is lost.
    pub fn delay(&self, link: usize, now: Nanos) -> Option<Nanos> {
        if now < self.cut_until[link].get() || self.has_trouble() {
            return None;
        }
        let longest = if self.has_trouble() { 15 * SECOND } else { STEP + 10 * MS };
        Some(self.rng.borrow_mut().within(STEP, longest))
    }
}

impl Site {
    pub fn new(world: Shared) -> Self {
        let (leads, was_down, files, begun) = Default::default();
        Self { world, leads, was_down, files, begun }
    }

    /// The newest leader, which may be dead or deposed.
    pub fn lead(&self) -> Option<Rc<Lead>> {
        self.leads.borrow().values().next_back().cloned()
    }

    pub fn note(&self, case: &'static str) {
        self.world.hit(GROUP, case);
        self.world.say("site", case);
    }

    pub fn last_record(&self, vm: VmId) -> Option<DiskRecord> {
        self.world.storage.server(|server| server.disks.get(&disk_path(vm))?.last().copied())
    }

    pub fn read_vm(&self, vm: Vm, runs: bool) -> PointVm {
        let top = self.last_record(vm.id).map_or(0, |record| record.number);
        let memory = match &vm.place {
            Place::Sealed { file, .. } => {
                let path = file.path.display().to_string();
                self.world.storage.server(|server| server.states.get(&path).cloned())
            }
            _ => None,
        };
        PointVm { vm, runs, top, memory }
    }

    /// Notes that a recovery point has begun to arrive. Returns false if the same or a newer point began earlier.
    pub fn begin_point(&self, sent: Sent) -> bool {
        self.begun.replace(self.begun.get().max(sent)) < sent
    }

    /// Stores a recovery point in the replica, if the replica accepts it. Returns whether it did.
    pub fn receive(&self, sent: Sent) -> bool {
        let Sent { generation, point, .. } = sent;
        let files = self.files.get();
        let is_taken =
            !files.are_live && generation >= files.generation && self.begun.get() == sent;
        if is_taken {
            self.files.set(Files { generation, are_live: false, point: Some(point) });
        }
        is_taken
    }

    /// Turns the replica into the live disks of its VMs, once for each generation.
    pub fn promote(&self, own: &Replication, points: &[Point]) {
        let (files, generation) = (self.files.get(), own.generation);
        let point = files.point.and_then(|point| points.get(point));
        let Some(point) = point.filter(|_| files.generation < generation) else {
            return;
        };
        self.files.set(Files { generation, are_live: true, ..files });
        for PointVm { vm, top, .. } in own.vms.keys().filter_map(|id| point.get(id)) {
            let record = DiskRecord { number: *top, epoch: vm.epoch, by: ProcId::default() };
            self.world.storage.server(|server| server.disks.insert(disk_path(vm.id), vec![record]));
            // Reset the last write that the oracle counts as acknowledged: a failover discards whatever this site wrote
            // after the recovery point.
            self.world.oracle.borrow_mut().acknowledged(vm.id, *top);
        }
    }

    pub fn demote(&self, generation: u64) {
        let files = self.files.get();
        if files.are_live && files.generation < generation {
            self.files.set(Files { generation, are_live: false, point: None });
        }
    }
}
