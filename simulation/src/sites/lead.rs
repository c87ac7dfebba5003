//! One leadership's work for the replication, and its calls to the other site.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bellwether_controller_steps::{Leader as _, TICK};
use bellwether_core::command::Change;
use bellwether_core::dr::witness::{SiteLease, Standby};
use bellwether_core::dr::{DrChange, PeerView, Prepared, ReplicaVm, Replication, Role};
use bellwether_types::{Epoch, VmId};
use futures::future::Either;

use super::ID;
use super::pair::{PEER_LINK, Pair, Site, encode};
use crate::controller::Leadership;
use crate::kernel::ProcId;
use crate::sync::{Promise, first};
use crate::world::World;

pub const INTERVAL: Duration = Duration::from_secs(1);
const CALL_MAX: Duration = Duration::from_secs(4);

pub struct Lead {
    pub pair: Rc<Pair>,
    pub index: usize,
    pub leadership: Leadership,
    process: ProcId,
    /// The attempt of the switchover that this leader has begun.
    pub switching: Cell<Option<u64>>,
    pub lease: Cell<SiteLease>,
    /// With the generation that it is for.
    pub standby: Cell<Option<(u64, Standby)>>,
}

#[derive(Clone)]
pub enum Call {
    Sync(PeerView),
    /// The final point of a switchover names its attempt.
    Point {
        generation: u64,
        point: usize,
        attempt: Option<u64>,
    },
    Extend {
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    TakeOwnership {
        generation: u64,
        attempt: u64,
    },
}

pub struct Reply {
    pub view: PeerView,
    pub promise_ms: u64,
    pub is_refused: bool,
}

/// Starts a new leader's work, before it plans anything. It does nothing in a world that is not paired.
pub async fn begin(world: &World, leadership: &Leadership, process: ProcId) {
    let Some((pair, index)) = world.pair.borrow().clone() else { return };
    let (switching, lease, standby) = Default::default();
    let leadership = leadership.clone();
    let lead = Rc::new(Lead { pair, index, leadership, process, switching, lease, standby });
    while lead.site().was_down.get() {
        if !lead.leadership.still_leads() {
            return;
        }
        if lead.commit(DrChange::Doubt).await.is_some() {
            lead.site().was_down.set(false);
        }
    }
    lead.site().leads.borrow_mut().insert(lead.leadership.term, Rc::clone(&lead));
    lead.repeat(TICK, async |lead, own| lead.do_duty(&own).await);
    lead.repeat(INTERVAL, async |lead, own| lead.exchange(&own).await);
    lead.repeat(INTERVAL, async |lead, own| lead.renew(&own).await);
    lead.repeat(INTERVAL, async |lead, own| lead.stand_by(&own).await);
    lead.repeat(INTERVAL, async |lead, own| lead.take_over(&own).await);
}

/// Under automatic failover, a leader grants nothing without a site lease.
pub fn withhold_grants(world: &World, term: u64, grants: &mut Vec<(VmId, Epoch)>) {
    let Some((pair, index)) = world.pair.borrow().clone() else { return };
    let lead = pair.sites[index].leads.borrow().get(&term).cloned();
    let may_grant = lead.is_some_and(|lead| {
        let now = lead.leadership.now_ms();
        let lasts = |own: &Replication| lead.lease.get().lasts(own.generation, now);
        lead.own().is_none_or(|own| own.automatic.is_none() || lasts(&own))
    });
    if !may_grant && !grants.is_empty() {
        world.hit(super::GROUP, "grant withheld");
        grants.clear();
    }
}

impl Lead {
    pub fn site(&self) -> &Site {
        &self.pair.sites[self.index]
    }

    pub fn own(&self) -> Option<Replication> {
        self.leadership.state().dr.replications.get(ID).cloned()
    }

    /// `None` if the outcome is unknown. A refusal shows only in the state.
    pub async fn commit(&self, change: DrChange) -> Option<()> {
        self.leadership.propose(Change::Dr(change)).await.ok()
    }

    /// Runs `work` while this leadership lasts.
    pub fn spawn(self: &Rc<Self>, work: impl AsyncFnOnce(Rc<Self>) -> Option<()> + 'static) {
        let lead = Rc::clone(self);
        self.site().world.kernel.spawn(self.process, async move {
            let deposed = std::future::poll_fn(|_| match lead.leadership.still_leads() {
                true => Poll::Pending,
                false => Poll::Ready(()),
            });
            first(deposed, work(Rc::clone(&lead))).await;
        });
    }

    fn repeat(
        self: &Rc<Self>,
        pause: Duration,
        work: impl AsyncFn(Rc<Self>, Replication) -> Option<()> + 'static,
    ) {
        self.spawn(async move |lead| {
            loop {
                if let Some(own) = lead.own() {
                    work(Rc::clone(&lead), own).await;
                }
                lead.leadership.sleep(pause).await;
            }
        });
    }

    /// Calls the other site's leader.
    pub async fn call(&self, call: Call) -> Option<Reply> {
        let (pair, to) = (&self.pair, 1 - self.index);
        let now = self.site().world.kernel.now();
        let promise = Promise::new(&self.site().world.kernel);
        for _ in 0..=u8::from(pair.has_trouble()) {
            let Some(delay) = pair.delay(PEER_LINK, now) else { continue };
            let (there, call, promise) = (Rc::clone(pair), call.clone(), promise.clone());
            pair.sites[to].world.kernel.at(now + delay, move |_| {
                if let Some(lead) = there.sites[to].lead() {
                    lead.spawn(async move |lead| lead.answer(call, promise).await);
                }
            });
        }
        match first(promise.wait(), self.leadership.sleep(CALL_MAX)).await {
            Either::Left(reply) => Some(reply),
            Either::Right(()) => None,
        }
    }

    async fn answer(&self, call: Call, promise: Promise<Reply>) -> Option<()> {
        self.leadership.confirm().await.then_some(())?;
        let reply = self.serve(call).await?;
        let now = self.site().world.kernel.now();
        let caller = &self.pair.sites[1 - self.index].world.kernel;
        caller.at(now + self.pair.delay(PEER_LINK, now)?, move |_| promise.keep(reply));
        Some(())
    }

    async fn serve(&self, call: Call) -> Option<Reply> {
        let (own, id) = (self.own()?, ID.to_owned());
        let (mut promise_ms, mut is_refused) = (0, false);
        match call {
            Call::Sync(view) => {
                self.learn(view, false).await?;
                promise_ms = self.promise(&self.own()?);
            }
            Call::Point { generation, point, attempt } => {
                let is_replica = own.role == Role::Replica;
                let fits = is_replica && own.generation == generation;
                fits.then_some(())?;
                self.receive(&own, point).await?;
                if let Some(attempt) = attempt {
                    let prepared = Prepared { attempt, point: encode(point) };
                    self.commit(DrChange::Prepare { id, generation, prepared }).await?;
                }
            }
            Call::Extend { generation, vms } => {
                let is_replica =
                    |it: Replication| it.role == Role::Replica && it.generation == generation;
                let is_new = |vm: &VmId| {
                    !own.vms.contains_key(vm)
                        && self.pair.points.borrow().iter().all(|it| !it.contains_key(vm))
                };
                is_refused = vms.keys().any(is_new) && self.pair.rng.borrow_mut().below(4) == 0;
                if !is_refused && is_replica(own) {
                    self.commit(DrChange::AddVms { id, generation, vms }).await?;
                }
                is_replica(self.own()?).then_some(())?;
            }
            Call::TakeOwnership { generation, attempt } if generation == own.generation => {
                let objects = self.pair.rng.borrow_mut().below(5) == 0;
                let objection = objects.then(|| "there is no room".to_owned());
                self.commit(DrChange::Accept { id, generation, attempt, objection }).await?;
            }
            Call::TakeOwnership { .. } => {}
        }
        Some(Reply { view: self.own()?.view(), promise_ms, is_refused })
    }

    /// Takes a point that has exactly the replica's VMs.
    async fn receive(&self, own: &Replication, point: usize) -> Option<()> {
        let (id, generation) = (own.id.clone(), own.generation);
        let sent = BTreeSet::from_iter(self.pair.points.borrow().get(point)?.keys().copied());
        // A stream delivers its points in order.
        (own.joining.is_empty() || self.site().files.get().point <= Some(point)).then_some(())?;
        if !sent.iter().eq(own.vms.keys()) {
            let (vms, why) = (&own.joining - &sent, "the owner does not replicate it".into());
            self.commit(DrChange::Withdraw { id, generation, vms, why }).await;
            return None;
        }
        self.site().receive(generation, point).then_some(())?;
        if !own.joining.is_empty() {
            self.commit(DrChange::Joined { id, generation, vms: sent.clone() }).await?;
            self.own()?.joined().eq(sent).then_some(())?;
        }
        Some(())
    }

    /// Commits a view, unless it cannot hold any news.
    pub async fn learn(&self, view: PeerView, is_fresh: bool) -> Option<()> {
        let own = self.own()?;
        let has_offered = matches!(own.role, Role::Surrendered { .. });
        if view.generation > own.generation || has_offered || is_fresh {
            self.commit(DrChange::Learn { id: own.id, view, is_fresh }).await?;
        }
        Some(())
    }

    async fn exchange(&self, own: &Replication) -> Option<()> {
        let asked_at = self.leadership.now_ms();
        let Reply { view, promise_ms, .. } = self.call(Call::Sync(own.view())).await?;
        if view.generation == self.own()?.generation {
            self.extend(view.generation, asked_at, promise_ms);
        }
        self.learn(view, own.is_unconfirmed).await
    }
}
