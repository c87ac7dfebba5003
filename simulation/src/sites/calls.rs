//! The calls between the leaders of two sites. The product's own code answers them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bellwether_controller_steps::dr::{self as steps, Report, Reports};
use bellwether_controller_steps::{Log, until};
use bellwether_core::dr::{DrChange, ReplicaVm, Replication};
use bellwether_types::{ClusterId, VmId};
use futures::future::Either;

use super::ID;
use super::lead::{Lead, Result, refused};
use super::pair::Sent;
use super::pair::{PEER_LINK, encode};
use crate::sync::{Promise, first};
use crate::wire::{Code, Status};

const CALL_MAX: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub enum Call {
    Create {
        peer: ClusterId,
        name: String,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    Sync(Reports),
    /// Models a whole replication stream as one call, which carries one recovery point. `attempt` is nonzero only for
    /// the last recovery point of a switchover.
    Point {
        generation: u64,
        term: u64,
        point: usize,
        attempt: u64,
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

/// The other site's view of the replication after the call.
pub struct Reply {
    pub reports: Reports,
}

pub fn aborted(text: &str) -> Status {
    Status::new(Code::Aborted, text)
}

impl Lead {
    pub fn reports(&self, promise_ms: u64) -> Reports {
        let report = |own: Replication| {
            (own.id.clone(), Report { view: own.view(), is_paused: own.is_paused, promise_ms })
        };
        self.own().into_iter().map(report).collect()
    }

    /// Calls the other site's leader.
    pub async fn call(&self, call: Call) -> Result<Reply> {
        let (pair, to) = (&self.part.pair, 1 - self.part.index);
        let (now, promise) = (self.world().kernel.now(), Promise::new(&self.world().kernel));
        for _ in 0..=u8::from(pair.has_trouble()) {
            let Some(delay) = pair.delay(PEER_LINK, now) else { continue };
            let (there, call, promise) = (Rc::clone(pair), call.clone(), promise.clone());
            pair.sites[to].world.kernel.at(now + delay, move |_| {
                if let Some(lead) = there.sites[to].lead() {
                    lead.spawn(async move |lead| lead.answer(call, promise).await);
                }
            });
        }
        match first(promise.wait(), self.sleep(CALL_MAX)).await {
            Either::Left(reply) => reply,
            Either::Right(()) => Err(aborted("the other site does not answer")),
        }
    }

    async fn answer(&self, call: Call, promise: Promise<Result<Reply>>) -> Option<()> {
        if !self.confirm().await {
            return None;
        }
        if let Call::Point { generation, term, point, .. } = call
            && !self.site().begin_point(Sent { generation, term, point })
        {
            return None;
        }
        let reply = self.serve(call).await.map(|ms| Reply { reports: self.reports(ms) });
        let (pair, now) = (&self.part.pair, self.world().kernel.now());
        let caller = &pair.sites[1 - self.part.index].world.kernel;
        caller.at(now + pair.delay(PEER_LINK, now)?, move |_| promise.keep(reply));
        Some(())
    }

    /// Handles a call from the other site. For a `Sync`, returns how long this site promises not to fail over.
    async fn serve(&self, call: Call) -> Result<u64> {
        match call {
            Call::Create { .. } if self.own().is_ok() => {}
            Call::Create { peer, name, vms } => self.commit(create(peer, false, name, vms)).await?,
            Call::Sync(reports) => {
                steps::answer_sync(self, self.own()?.peer, &reports).await;
                return steps::promise(self, self.leadership.term, &self.own()?);
            }
            Call::Point { generation, term, point, attempt } => {
                let opened = self.own()?;
                steps::check_stream::<Self>(&opened, generation)?;
                let outdated = until(self, |it| steps::is_outdated(it, &opened).then_some(()));
                match first(outdated, self.receive(&opened, term, point, attempt)).await {
                    Either::Left(_) => return Err(aborted("the replica has changed")),
                    Either::Right(received) => received?,
                }
            }
            Call::Extend { generation, vms } => {
                let own = self.own()?;
                steps::add_members(self, &own, generation, || self.new_members(&own, vms)).await?;
            }
            Call::TakeOwnership { generation, attempt } => {
                steps::take_ownership(self, &self.own()?, generation, attempt).await?;
            }
        }
        Ok(0)
    }

    async fn receive(
        &self,
        opened: &Replication,
        term: u64,
        point: usize,
        attempt: u64,
    ) -> Result<()> {
        let sent = BTreeSet::from_iter(self.part.pair.points.borrow()[point].keys().copied());
        steps::admit_point(self, opened, &sent, attempt).await?;
        if !self.site().receive(Sent { generation: opened.generation, term, point }) {
            return Err(aborted("a newer stream has replaced this one"));
        }
        steps::commit_point(self, opened, attempt, || Ok(encode(point))).await
    }

    /// Returns those of `vms` that are new to the replica. If one of them is not in any recovery point yet, this
    /// sometimes fails with a simulated lack of space.
    fn new_members(
        &self,
        own: &Replication,
        mut vms: BTreeMap<VmId, ReplicaVm>,
    ) -> Result<BTreeMap<VmId, ReplicaVm>> {
        let pair = &self.part.pair;
        vms.retain(|vm, _| !own.vms.contains_key(vm));
        let is_unsent = |vm: &VmId| pair.points.borrow().iter().all(|it| !it.contains_key(vm));
        if vms.keys().any(is_unsent) && pair.refuses(4) {
            return Err(refused("there is no free space"));
        }
        Ok(vms)
    }
}

pub fn create(
    peer: ClusterId,
    is_home: bool,
    name: String,
    vms: BTreeMap<VmId, ReplicaVm>,
) -> DrChange {
    let (id, settings, seed_repository) = (ID.into(), <_>::default(), String::new());
    DrChange::Create { id, name, peer, is_home, vms, settings, seed_repository }
}
