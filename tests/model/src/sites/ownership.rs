//! Switchover and failover between two sites. The calls and their order are those of `controller/src/dr`.

use super::action::{Action, Call, Delivery, Message, Point, Side, Stage, World};
use super::config::{Config, Fault, Flaw};
use super::search::{Findings, System, search};
use super::site::{Facts, Input, Part, Table, View};
use super::{NEWER_WINS, NEWEST_DATA, ONE_OWNER, ONE_RUNNER};

pub fn explore(config: Config) -> Findings {
    search(Ownership { config, table: Table::default() })
}

struct Ownership {
    config: Config,
    table: Table,
}

/// The context for applying one action at the site `at`.
struct Turn<'a> {
    system: &'a mut Ownership,
    world: World,
    at: usize,
}

impl Turn<'_> {
    fn has(&self, flaw: Flaw) -> bool {
        self.system.config.flaw == Some(flaw)
    }

    fn facts(&self, site: usize) -> Facts {
        self.system.table.facts(self.world.sites[site].number)
    }

    fn require(&mut self, holds: bool, property: &'static str) {
        self.world.broken = self.world.broken.or((!holds).then_some(property));
    }

    fn is_newest(&self, site: usize) -> bool {
        let (own, other) = (self.facts(site), self.facts(1 - site));
        own.part == Part::Alone || (own.owns && own.view.generation >= other.view.generation)
    }

    /// Commits a change at a site. Returns `None` if it has no effect.
    fn commit(&mut self, site: usize, input: Input) -> Option<()> {
        let (from, before) = (self.world.sites[site].number, self.facts(site));
        let (number, keeps_epoch) = self.system.table.apply(from, input);
        self.world.sites[site].number = number;
        let after = self.facts(site);
        if after.runs && !before.runs {
            let may_start = (after.owns && !after.is_unconfirmed) || after.part == Part::Alone;
            self.require(may_start, NEWER_WINS);
            let fits = !before.is_sealed || self.world.sites[site].is_memory_current;
            self.require(fits || !self.is_newest(site), NEWEST_DATA);
        }
        let side = &mut self.world.sites[site];
        side.is_memory_current = match (before.is_sealed, after.is_sealed) {
            (_, false) => false,
            (false, true) => before.runs || side.is_prepared_current,
            (true, true) => side.is_memory_current && after.part != Part::Replica,
        };
        side.is_prepared_current &=
            after.prepared_attempt.is_some() || after.part == Part::Arriving;
        if let Stage::Read { is_same_epoch, .. } = &mut side.stage {
            *is_same_epoch &= keeps_epoch;
        }
        (number != from).then_some(())
    }

    fn act(&mut self, action: Action) -> Option<()> {
        let (at, own, stage) = (self.at, self.facts(self.at), self.world.sites[self.at].stage);
        let is_switching = own.part == Part::Switching;
        self.world.sites[at].stage = match (action, stage) {
            (Action::Duty, _) => return self.commit(at, Input::Duty),
            (Action::Plan, _) => return self.commit(at, Input::Plan),
            (Action::Step, _) => return self.commit(at, Input::Step),
            (Action::Start, _) => return self.commit(at, Input::Start),
            (Action::Call(call, delivery), _) => return self.call(call, delivery),
            (Action::Fault(fault), _) => return self.fault(fault),
            (Action::Deliver(slot), _) => {
                let (_, message) =
                    self.world.held[slot].filter(|(to, _)| usize::from(*to) == at)?;
                self.receive(at, message, false);
                return Some(());
            }
            (Action::Election, _) => return self.elect(at),
            (Action::Begin, _) => {
                self.world.switchovers = self.world.switchovers.checked_sub(1)?;
                self.commit(at, Input::Begin)?;
                Stage::Begun
            }
            (Action::Save | Action::Shutdown, Stage::Begun) if is_switching => {
                self.commit(at, if action == Action::Save { Input::Save } else { Input::Shutdown });
                Stage::Stopping
            }
            (Action::ReadPoint, Stage::Stopping) if is_switching => {
                (own.is_readable || self.has(Flaw::PointBeforeSeal)).then_some(())?;
                let (generation, attempt) = (own.view.generation, own.attempt);
                let is_current = self.world.sites[at].is_disk_current;
                let point = Point { generation, attempt, has_memory: own.is_sealed, is_current };
                Stage::Read { point, is_same_epoch: true, is_acknowledged: false }
            }
            (Action::Surrender, Stage::Read { point, is_same_epoch, is_acknowledged: true }) => {
                let is_same_epoch = is_same_epoch || self.has(Flaw::EpochNotRemembered);
                self.commit(at, Input::Surrender { attempt: point.attempt, is_same_epoch });
                Stage::None
            }
            (Action::Abort, Stage::None) if self.has(Flaw::NoAbortByNewLeader) => return None,
            (Action::Abort, _) if is_switching => {
                self.commit(at, Input::Abort)?;
                // The leader may already have proposed a surrender. Keep that stage, so that the surrender can still be
                // committed after the abort.
                let is_late = matches!(stage, Stage::Read { is_acknowledged: true, .. });
                if is_late { stage } else { Stage::None }
            }
            _ => return None,
        };
        Some(())
    }

    /// Models a change of leader. The new leader knows of no switchover in progress, and has not yet asked the other
    /// site for its view of the replication.
    fn elect(&mut self, site: usize) -> Option<()> {
        self.world.sites[site].stage = Stage::None;
        for (to, message) in self.world.held.iter_mut().flatten() {
            if let (true, Message::View { is_fresh, .. }) = (usize::from(*to) == site, message) {
                *is_fresh = false;
            }
        }
        Some(())
    }

    fn request(&self, call: Call) -> Option<Message> {
        let Facts { part, view, attempt, .. } = self.facts(self.at);
        let generation = view.generation;
        let (point, is_acknowledged) = match self.world.sites[self.at].stage {
            Stage::Read { point, is_acknowledged, .. } => (Some(point), is_acknowledged),
            _ => (None, false),
        };
        let is_early = is_acknowledged && self.has(Flaw::OfferBeforeSurrender);
        match call {
            Call::Sync => (generation > 0).then_some(Message::Sync(view)),
            Call::Point => point.filter(|_| !is_acknowledged).map(Message::Point),
            Call::Offer | Call::RefusedOffer => (part == Part::Surrendered || is_early)
                .then_some(Message::Offer { generation, attempt }),
            Call::Drop => (part == Part::Disabling).then_some(Message::Drop { generation }),
        }
    }

    fn call(&mut self, call: Call, delivery: Delivery) -> Option<()> {
        let (at, request, own) = (self.at, self.request(call)?, self.facts(self.at));
        if delivery == Delivery::RequestHeld {
            return self.hold(1 - at, request);
        }
        let mut reply = self.receive(1 - at, request, call == Call::RefusedOffer);
        if let Some(Message::View { is_fresh, .. }) = &mut reply {
            *is_fresh = call == Call::Sync && own.is_unconfirmed;
        }
        match (delivery, reply) {
            (Delivery::ReplyHeld, _) => return self.hold(at, reply?),
            (Delivery::Answered, Some(reply)) => {
                self.receive(at, reply, false);
            }
            _ if call == Call::Offer && self.has(Flaw::TimeoutIsRefusal) => {
                self.learn(at, View { refused_attempt: own.attempt, ..own.view }, false);
            }
            _ => {}
        }
        Some(())
    }

    fn hold(&mut self, to: usize, message: Message) -> Option<()> {
        let slots = &mut self.world.held[..self.system.config.held_max];
        *slots.iter_mut().find(|slot| slot.is_none())? = Some((to as u8, message));
        Some(())
    }

    fn learn(&mut self, site: usize, view: View, is_fresh: bool) {
        if self.facts(site).part != Part::Owner || !self.has(Flaw::OwnerIgnoresViews) {
            let is_fresh = is_fresh || self.has(Flaw::OldViewConfirms);
            self.commit(site, Input::Learn { view, is_fresh });
        }
        let own = self.facts(site);
        self.require(!own.owns || own.view.generation >= view.generation, NEWER_WINS);
    }

    /// Handles a message at a site, and returns the reply.
    fn receive(&mut self, site: usize, message: Message, objects: bool) -> Option<Message> {
        let own = self.facts(site);
        let is_current = |generation| generation == own.view.generation;
        match message {
            Message::Sync(view) => self.learn(site, view, false),
            Message::Offer { attempt, .. } if objects && self.has(Flaw::RefusalNotCommitted) => {
                let view = View { refused_attempt: attempt, ..own.view };
                return Some(Message::View { view, is_fresh: false });
            }
            Message::Offer { generation, attempt } => {
                self.commit(site, Input::Accept { generation, attempt, objects });
            }
            Message::Point(point) => return self.receive_point(site, point),
            Message::Drop { generation } => {
                let is_replica = matches!(own.part, Part::Replica | Part::Leaving | Part::Deleting);
                (is_current(0) || (is_current(generation) && is_replica)).then_some(())?;
                self.commit(site, Input::Remove);
                return Some(Message::Dropped { generation });
            }
            Message::View { view, is_fresh } => self.learn(site, view, is_fresh),
            Message::Acknowledged { attempt } => {
                if let Stage::Read { point, is_acknowledged, .. } =
                    &mut self.world.sites[site].stage
                {
                    *is_acknowledged |= point.attempt == attempt;
                }
            }
            Message::Dropped { generation } => {
                is_current(generation).then(|| self.commit(site, Input::Remove));
            }
        }
        let view = self.facts(site).view;
        (view.generation > 0).then_some(Message::View { view, is_fresh: false })
    }

    /// Receives a recovery point. The replica's files never go back to an older point.
    fn receive_point(&mut self, site: usize, point: Point) -> Option<Message> {
        let (Point { generation, attempt, has_memory, is_current }, own) =
            (point, self.facts(site));
        (own.part == Part::Replica && own.view.generation == generation).then_some(())?;
        self.world.sites[site].is_disk_current |= is_current;
        self.commit(site, Input::Prepare { generation, attempt, has_memory });
        (self.facts(site).prepared_attempt == Some(attempt)).then_some(())?;
        self.world.sites[site].is_prepared_current = is_current;
        Some(Message::Acknowledged { attempt })
    }

    fn fault(&mut self, fault: Fault) -> Option<()> {
        self.world.faults = self.world.faults.checked_sub(1)?;
        let (at, other) = (self.at, 1 - self.at);
        match fault {
            Fault::SealFails => self.commit(at, Input::SealFails),
            Fault::Crash => self.commit(at, Input::Reboot),
            Fault::Outage => self.outage(at),
            Fault::Disable => self.commit(at, Input::Disable),
            Fault::Stop => {
                self.world.was_stopped = true;
                self.commit(at, Input::Stop)
            }
            Fault::Confirm => {
                self.world.is_forced |= !self.is_newest(at);
                self.commit(at, Input::Confirm)
            }
            Fault::Failover => {
                self.world.is_forced = true;
                self.fail_over(at)
            }
            Fault::FailoverInOutage => {
                (self.facts(at).part == Part::Replica).then_some(())?;
                self.outage(other);
                self.fail_over(at)
            }
        }
    }

    fn outage(&mut self, site: usize) -> Option<()> {
        self.commit(site, Input::Reboot);
        if !self.has(Flaw::NoDoubt) {
            self.commit(site, Input::Doubt);
        }
        self.elect(site)
    }

    /// Fails over to this site. The operator accepts the loss of the data that the site lacks.
    fn fail_over(&mut self, site: usize) -> Option<()> {
        self.commit(site, Input::Failover)?;
        if self.is_newest(site) {
            self.world.sites[site].is_disk_current = true;
            self.outdate_copies(site);
        }
        Some(())
    }

    /// Marks every copy except this site's disk as out of date.
    fn outdate_copies(&mut self, site: usize) {
        self.world.sites[1 - site].is_disk_current = false;
        for side in &mut self.world.sites {
            side.is_prepared_current = false;
            if let Stage::Read { point, .. } = &mut side.stage {
                point.is_current = false;
            }
        }
        for (_, message) in self.world.held.iter_mut().flatten() {
            if let Message::Point(point) = message {
                point.is_current = false;
            }
        }
    }

    /// Checks the new state, assuming that every guest that may run has written to its disk.
    fn finish(&mut self) {
        let [one, other] = [0, 1].map(|site| self.facts(site));
        if one.view.generation == other.view.generation {
            self.require(!(one.owns && other.owns), ONE_OWNER);
            self.world.is_forced &= one.part != Part::Replica && other.part != Part::Replica;
        }
        self.require(!(one.runs && other.runs) || self.world.is_forced, ONE_RUNNER);
        for site in [0, 1] {
            if self.facts(site).runs && self.is_newest(site) {
                self.require(self.world.sites[site].is_disk_current, NEWEST_DATA);
                self.outdate_copies(site);
            }
        }
    }
}

impl Ownership {
    /// The facts of the site that owns the VM, if both sites are idle and agree on the owner, and the VM runs only
    /// there or was stopped.
    fn settled_owner(&self, world: &World) -> Option<Facts> {
        let [one, other] = world.sites.map(|side| self.table.facts(side.number));
        let is_settled = |(owner, other): &(Facts, Facts)| {
            let agree = match (owner.part, other.part) {
                (Part::Owner, Part::Replica) => owner.view.generation == other.view.generation,
                (Part::Alone, Part::Alone) => owner.has_vm && !other.has_vm,
                _ => false,
            };
            let is_up = (owner.runs || world.was_stopped) && !owner.is_unconfirmed;
            agree && is_up && owner.is_idle && other.is_idle && !other.runs
        };
        [(one, other), (other, one)].into_iter().find(is_settled).map(|(owner, _)| owner)
    }
}

impl System for Ownership {
    type State = World;
    type Key = World;
    type Action = (usize, Action);

    fn initial(&mut self) -> World {
        let side = |site| Side {
            number: self.table.first(site),
            is_disk_current: site == 0,
            ..Side::default()
        };
        World {
            sites: [0, 1].map(side),
            held: [None; 2],
            switchovers: self.config.switchovers,
            faults: self.config.faults_max,
            is_forced: false,
            was_stopped: false,
            broken: None,
        }
    }

    fn key(&self, world: &World) -> World {
        *world
    }

    fn actions(&self, world: &World) -> Vec<Self::Action> {
        use Action::{Abort, Begin, Deliver, Duty, Election, Plan, ReadPoint, Save, Start, Step};
        let mut actions = vec![Duty, Plan, Step, Start, Begin, Save, Action::Shutdown, ReadPoint];
        actions.extend([Action::Surrender, Abort, Election, Deliver(0), Deliver(1)]);
        let can_hold = world.held[..self.config.held_max].contains(&None);
        let fates =
            [Delivery::Answered, Delivery::ReplyLost, Delivery::RequestHeld, Delivery::ReplyHeld];
        for delivery in &fates[..if can_hold { 4 } else { 2 }] {
            let calls = [Call::Sync, Call::Point, Call::Offer, Call::RefusedOffer, Call::Drop];
            actions.extend(calls.map(|call| Action::Call(call, *delivery)));
        }
        actions.extend(self.config.faults.iter().copied().map(Action::Fault));
        actions.into_iter().flat_map(|action| [(0, action), (1, action)]).collect()
    }

    fn next(&mut self, world: &World, (at, action): Self::Action) -> Option<World> {
        let mut turn = Turn { system: self, world: *world, at };
        turn.act(action)?;
        turn.finish();
        (turn.world != *world).then_some(turn.world)
    }

    fn broken(&self, world: &World) -> Option<&'static str> {
        world.broken
    }

    fn helps(&self, (_, action): Self::Action) -> bool {
        use Action::{Abort, Call, Duty, Plan, Step};
        matches!(action, Duty | Plan | Step | Abort | Call(_, Delivery::Answered))
    }

    fn is_at_rest(&self, world: &World) -> bool {
        self.settled_owner(world).is_some()
    }

    fn outcome(&self, world: &World) -> Option<&'static str> {
        let [one, other] = world.sites.map(|side| self.table.facts(side.number));
        if one.runs && other.runs {
            return Some("both run");
        }
        let owner = self.settled_owner(world)?;
        Some(match (owner.view.generation, owner.view.by_attempt) {
            (0, _) => "disabled",
            (1, _) if other.view.refused_attempt > 0 => "refused",
            (1, _) if owner.attempt > 0 => "aborted",
            (1, _) => return None,
            (2, 0) => "failed over",
            (2, _) => "switched over",
            (_, 0) => "failed back",
            _ => "switched back",
        })
    }

    fn describe(&self, world: &World) -> String {
        let sites = world.sites.map(|side| self.table.describe(side.number));
        let held: Vec<_> = world.held.iter().flatten().collect();
        format!("{} | held {held:?}", sites.join(" | "))
    }
}
