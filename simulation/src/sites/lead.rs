//! Starts the product's disaster recovery code for one period of leadership, and serves an operator's requests.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr::{self as steps, LastSwitch, Problems, Timers};
use bellwether_controller_steps::{Log, commit, until};
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, ReplicaVm, Replication};
use bellwether_types::{Epoch, VmId};

use super::ID;
use super::calls::Call;
use super::events::ADDED_VM;
use super::pair::{Pair, Site};
use crate::controller::{Leadership, Leading};
use crate::wire::{Code, Status};
use crate::world::World;

const INTERVAL: Duration = Duration::from_secs(1);

pub type Lead = Leading<Part>;
pub type Result<T> = std::result::Result<T, Status>;

pub struct Part {
    pub pair: Rc<Pair>,
    pub index: usize,
    pub problems: Problems,
    pub timers: Timers,
    pub last_switch: Arc<LastSwitch<()>>,
}

pub fn refused(text: impl Into<String>) -> Status {
    Status::new(Code::FailedPrecondition, text.into())
}

/// Starts disaster recovery on a new leader, and returns once the leader may plan. Does nothing in a single-site run.
pub async fn begin(world: &World, leadership: &Leadership) {
    let Some((pair, index)) = world.pair.borrow().clone() else { return };
    let (problems, timers, last_switch) = Default::default();
    let lead = Rc::new(Lead::new(leadership, Part { pair, index, problems, timers, last_switch }));
    lead.site().leads.borrow_mut().insert(leadership.term, Rc::clone(&lead));
    lead.spawn(async |lead| {
        if until(&*lead, |state| state.dr.replications.get(ID).map(drop)).await.is_ok() {
            lead.start_loops();
            steps::follow(&*lead, ID).await;
        }
    });
    while lead.site().was_down.get() && lead.still_leads() {
        if lead.confirm().await && steps::doubt(&*lead).await {
            lead.site().was_down.set(false);
        }
    }
}

/// The disaster recovery state of the leader of `term`. `None` in a single-site run, and before [`begin`].
pub fn lead_of(world: &World, term: u64) -> Option<Rc<Lead>> {
    let (pair, index) = world.pair.borrow().clone()?;
    pair.sites[index].leads.borrow().get(&term).cloned()
}

/// Removes from `grants` (the VM leases to renew) each VM that has automatic failover between sites, unless this site
/// holds the witness's lease for it.
pub fn withhold_grants(world: &World, term: u64, grants: &mut Vec<(VmId, Epoch)>) {
    let count = grants.len();
    match lead_of(world, term) {
        Some(lead) => steps::withhold_grants(&*lead, term, grants),
        None if world.pair.borrow().is_some() => grants.clear(),
        None => {}
    }
    if grants.len() < count {
        world.hit(super::GROUP, "grant withheld");
    }
}

/// Keeps the pre-copy of a switchover's `Save` task running until the switchover allows the VM to be sealed.
pub async fn mirror(world: &World, term: u64, vm: VmId) -> std::result::Result<(), String> {
    let interrupted = || "the switchover was interrupted".to_owned();
    let lead = lead_of(world, term).ok_or_else(interrupted)?;
    let switch = steps::join_pre_copy(&*lead, vm).ok_or_else(interrupted)?;
    let released = async {
        switch.update(vm, |member| member.is_ready = true);
        switch.released().await
    };
    world.wakers.run(released).await
}

impl Lead {
    pub fn site(&self) -> &Site {
        &self.part.pair.sites[self.part.index]
    }

    pub fn own(&self) -> Result<Replication> {
        steps::find(self, ID)
    }

    pub async fn commit(&self, change: DrChange) -> Result<()> {
        commit(self, Change::Dr(change)).await.map(drop)
    }

    fn start_loops(self: &Rc<Self>) {
        let term = self.leadership.term;
        let mut has_doubted = false;
        self.every_second(async move |lead, own| {
            let call = async { Ok((lead.call(Call::Sync(lead.reports(0))).await?.reports, ())) };
            let is_reachable = steps::exchange(&*lead, term, own.peer, call).await.is_ok();
            steps::doubt_if_cut_off(&*lead, own.peer, is_reachable, &mut has_doubted).await;
        });
        self.every_second(async move |lead, own| {
            if let Some(mode) = own.automatic {
                steps::renew_leases(&*lead, term, mode.witness).await;
            }
        });
        self.every_second(async move |lead, _| {
            for witness in steps::review_replicas(&*lead, term).0 {
                steps::poll_witness(&*lead, term, witness).await;
            }
        });
        self.every_second(async move |lead, _| {
            for own in steps::review_replicas(&*lead, term).1 {
                steps::take_over(&*lead, term, &own).await;
            }
        });
    }

    fn every_second(self: &Rc<Self>, mut work: impl AsyncFnMut(Rc<Self>, Replication) + 'static) {
        self.spawn(async move |lead| {
            while let Ok(own) = lead.own() {
                work(Rc::clone(&lead), own).await;
                lead.sleep(INTERVAL).await;
            }
        });
    }

    pub async fn add_vm(&self) -> Result<()> {
        let Some(vm) = self.state().find_vm(ADDED_VM).map(|vm| vm.id) else { return Ok(()) };
        let Replication { id, generation, .. } = self.own()?;
        let vms = [(vm, ReplicaVm { name: ADDED_VM.into(), ..<_>::default() })].into();
        self.commit(DrChange::AddVms { id, generation, vms }).await
    }
}
