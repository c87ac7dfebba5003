//! Rotations of the CA under faults. Every 32nd seed gets this as an extra run.
//!
//! An administrator begins, cancels and finishes rotations while VMs are saved, restored and migrated. The run keeps a
//! third of the seed's faults, and adds a crash or a partition to most phases of a rotation.

pub(crate) mod lead;
pub(crate) mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_core::access::directories::ServerSecret;
use bellwether_core::command::Change;
use bellwether_core::members::rotation::{
    Authority, IdentityChange, MemberId, RotationPhase, Stage, stage,
};
use bellwether_core::{Outcome, Place, State, version};
use bellwether_types::MemberRole;

use self::member::{Identity, Member};
use crate::admin::{self, AdminReply, HOST};
use crate::faults;
use crate::kernel::MS;
use crate::rng::Rng;
use crate::run::{Run, RunResult, run_in, spawn_admin};
use crate::scenario::{Cluster, Event, Fault, Request, Scenario};
use crate::wire::ApiCall;
use crate::world::{Shared, World};

pub const GROUP: &str = "rotation";
pub const CASES: &[&str] = &[
    "begin",
    "cancel",
    "finish",
    "done",
    "done with a saved VM",
    "crash between two writes",
    "outdated request refused",
    "leader killed in trust",
    "leader killed in issue",
    "leader killed in ready",
    "leader killed in retire",
    "leader killed in withdraw",
    "member killed in trust",
    "member killed in issue",
    "member killed in ready",
    "member killed in retire",
    "member killed in withdraw",
    "partition in trust",
    "partition in issue",
    "partition in ready",
    "partition in retire",
    "partition in withdraw",
];

/// The pin (fingerprint) of the cluster's first CA.
const FIRST_PIN: &str = "ca-0";
/// The cluster's key for state files. In this model it stands for all the secrets of a CA.
const STATE_KEY: &str = "state key";
/// The leader's pause between two rounds of checking the members' certificates. Each phase of a rotation therefore
/// takes at least this long.
const PHASE_MS: u64 = 250;

/// The state of a world's CAs and of its members' files.
pub struct Identities {
    members: BTreeMap<MemberId, Member>,
    /// How many CAs were created after the first.
    created: u64,
    /// The pin of the CA in use since the last rotation. `retired` has the pins of the earlier CAs.
    current: String,
    retired: BTreeSet<String>,
    stage: Stage,
    rng: Rng,
}

impl Identities {
    fn new(seed: u64, cluster: &Cluster) -> Self {
        let first =
            Authority { pin: FIRST_PIN.into(), pem: ServerSecret { value: STATE_KEY.into() } };
        let identity = Identity { issuer: first.pin.clone(), trusted: vec![first] };
        let controllers = (1..=cluster.controllers).map(MemberId::controller);
        let members = controllers.chain((1..=cluster.nodes).map(MemberId::agent));
        Self {
            members: members.map(|id| (id, Member::new(identity.clone()))).collect(),
            created: 0,
            current: FIRST_PIN.into(),
            retired: BTreeSet::new(),
            stage: None,
            rng: Rng::of(seed, "rotation faults"),
        }
    }

    /// Checks the invariants of a CA rotation, after every write to a member's identity. Members that are down are
    /// checked too, because they must be able to rejoin.
    fn check(&self) -> Result<(), String> {
        let all = || self.members.iter().map(|(id, it)| (id, &it.identity));
        for (MemberId { role, id }, own) in all() {
            let stranger = all().find(|(_, other)| own.authority(&other.issuer).is_none());
            if let Some((MemberId { role: its_role, id: its_id }, other)) = stranger {
                let issuer = &other.issuer;
                return Err(format!(
                    "{its_role} {its_id} is shut out: {role} {id} does not trust {issuer}"
                ));
            }
            if let Some(ca) = own.trusted.iter().find(|ca| self.retired.contains(&ca.pin)) {
                return Err(format!("{role} {id} trusts {}, which was retired", ca.pin));
            }
            let key = own.authority(&own.issuer).map(|ca| ca.pem.value.as_str());
            if *role == MemberRole::Controller && key != Some(STATE_KEY) {
                return Err(format!("controller {id} has lost the key of state files"));
            }
        }
        Ok(())
    }
}

impl World {
    /// Applies `change` to the identities. Returns `None` in a run without CA rotations.
    fn with_identities<T>(&self, change: impl FnOnce(&mut Identities) -> T) -> Option<T> {
        self.identities.borrow_mut().as_mut().map(change)
    }

    fn check_identities(&self) {
        if let Some(Err(what)) = self.with_identities(|it| it.check()) {
            self.oracle.borrow_mut().fail(what);
        }
    }
}

pub fn takes_part(seed: u64) -> bool {
    seed % 32 == 6
}

/// Runs the rotations of a seed. The text of a violation begins with [`GROUP`].
pub fn run(seed: u64) -> Run {
    let (mut scenario, mut rng) = (Scenario::random(seed), Rng::of(seed, "rotation scenario"));
    scenario.cluster.is_latest = true;
    // Keep only a third of the faults. Each phase waits for every member, so with all the faults few phases would end.
    scenario.events.retain(|it| match it.event {
        Event::Fault(_) => rng.below(3) == 0,
        // Drop `confirm-down` requests. The fault that took the node down may have been dropped, and the node would
        // then still be up.
        Event::Request(Request::ConfirmDown { .. }) => false,
        Event::Request(_) => true,
    });
    let mut result = run_with(&scenario, |world| spawn_admin(world, administer(Rc::clone(world))));
    if let RunResult::Broken { what, .. } = &mut result.verdict {
        *what = format!("{GROUP}: {what}");
    }
    result
}

fn run_with(scenario: &Scenario, plan: impl FnOnce(&Shared)) -> Run {
    let world = World::new(scenario.seed, &scenario.cluster);
    enable(&world, scenario.seed);
    run_in(world, scenario, plan)
}

/// Gives the members their identity files. Call this before the first process starts.
pub(crate) fn enable(world: &World, seed: u64) {
    world.identities.replace(Some(Identities::new(seed, &world.cluster)));
}

/// Begins one rotation, and finishes it when it is ready.
pub(crate) async fn rotate_once(world: &Shared) {
    admin::ask(world, ApiCall::RotateCa { old: FIRST_PIN.into() }).await;
    while let Some((_, phase)) = world.committed(stage) {
        if phase == RotationPhase::Ready {
            let finish = IdentityChange::FinishRotation { by: "admin".into(), force: false };
            admin::ask(world, ApiCall::Change(Change::Identity(finish))).await;
        }
        world.sleep(HOST, PHASE_MS * MS).await;
    }
}

/// The administrator's loop. After the faults have ended, it only finishes the rotation that is under way.
async fn administer(world: Shared) {
    let mut rng = world.rng(GROUP);
    loop {
        world.sleep(HOST, rng.within(50, 500) * MS).await;
        let Some((name, call)) = world.committed(|state| request(&world, state, &mut rng)) else {
            continue;
        };
        if matches!(admin::ask(&world, call).await, AdminReply::Done(it) if it != Outcome::Unchanged)
        {
            world.hit(GROUP, name);
        }
    }
}

/// Generates a random request to begin, finish or cancel a CA rotation. Some requests deliberately come in a phase of
/// the rotation that must refuse them.
fn request(world: &World, state: &State, rng: &mut Rng) -> Option<(&'static str, ApiCall)> {
    if !world.founded.get() || state.version < version::MAINTENANCE {
        return None;
    }
    let (by, is_healed) = ("admin".to_owned(), world.healed.get());
    let begin = || ("begin", ApiCall::RotateCa { old: current_pin(state).into() });
    let Some((task, phase)) = stage(state) else { return (!is_healed).then(begin) };
    match rng.below(6) {
        0 | 1 => {
            let finish = IdentityChange::FinishRotation { by, force: false };
            Some(("finish", ApiCall::Change(Change::Identity(finish))))
        }
        _ if is_healed => None,
        2 => Some(begin()),
        3 => Some(("cancel", ApiCall::Change(Change::CancelTask { task, by }))),
        4 if phase == RotationPhase::Trust => {
            Some(("cancel", ApiCall::Change(Change::CancelTask { task, by })))
        }
        _ => None,
    }
}

fn current_pin(state: &State) -> &str {
    if state.authorities.pin.is_empty() { FIRST_PIN } else { &state.authorities.pin }
}

/// Handles a newly committed state. If the rotation has entered a new phase, logs that and schedules a fault for it.
pub(crate) fn applied(world: &Shared, state: &State) {
    let now = stage(state);
    let before = world.with_identities(|it| std::mem::replace(&mut it.stage, now));
    match (before.filter(|before| *before != now), now) {
        (Some(_), Some((_, phase))) => {
            world.say(GROUP, format!("phase {}", phase.as_str()));
            // A run that injects a crash at one step gets no other fault.
            if world.trigger.borrow().is_none() {
                plan_fault(world, now);
            }
        }
        (Some(Some((_, RotationPhase::Retire))), None) => retire(world, state),
        _ => {}
    }
}

fn retire(world: &World, state: &State) {
    world.hit(GROUP, "done");
    if state.vms.values().any(|vm| matches!(vm.place, Place::Sealed { .. })) {
        world.hit(GROUP, "done with a saved VM");
    }
    world.with_identities(|it| {
        it.retired.insert(std::mem::replace(&mut it.current, state.authorities.pin.clone()))
    });
    world.check_identities();
}

/// Schedules a fault for the rotation phase that has just begun.
fn plan_fault(world: &Shared, aimed_at: Stage) {
    let drawn = world.with_identities(|it| {
        let rng = &mut it.rng;
        let (node, for_ms) = (rng.within(1, world.cluster.nodes), rng.within(200, 3_000));
        let fault = match rng.below(8) {
            0 | 1 => ("leader killed", Fault::KillLeader { for_ms }),
            2 => ("member killed", Fault::KillAgent { node, for_ms }),
            3 => ("member killed", Fault::Power { node, for_ms }),
            4 | 5 => ("partition", Fault::Split { side: vec![node], for_ms }),
            _ => return None,
        };
        Some((rng.below(PHASE_MS * MS), fault))
    });
    let (Some((delay, (name, fault))), Some((_, phase))) = (drawn.flatten(), aimed_at) else {
        return;
    };
    let there = Rc::clone(world);
    world.kernel.after(delay, move |_| {
        if !there.healed.get() && there.committed(stage) == aimed_at {
            there.hit(GROUP, format!("{name} in {}", phase.as_str()));
            faults::inject(&there, &fault);
        }
    });
}

/// Describes the CA problem that keeps the cluster from converging, if any.
pub(crate) fn why_not_converged(world: &World, state: &State) -> Option<String> {
    if let Some((task, phase)) = stage(state) {
        let (phase, missing) = (phase.as_str(), state.rotation_waits_for());
        return Some(format!("rotation {task} is stuck at {phase}, and waits for {missing:?}"));
    }
    let (identities, pin) = (world.identities.borrow(), current_pin(state));
    let mut members = identities.as_ref()?.members.iter();
    let (MemberId { role, id }, _) = members.find(|(_, it)| it.identity.issuer != pin)?;
    Some(format!("{role} {id} has no certificate of {pin}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coverage::Coverage;
    use crate::scenario::Timed;

    #[test]
    fn ca_rotation_under_faults_locks_out_no_member_and_finishes() {
        let mut coverage = Coverage::default();
        for seed in (1..=128).filter(|seed| takes_part(*seed)) {
            let result = run(seed);
            assert_eq!(result.verdict, RunResult::Held, "replay: cargo xtask sim --seed {seed}");
            coverage.merge(&result.coverage);
        }
        assert!(coverage.count(GROUP, "done") >= 4);
        assert_eq!(run(6), run(6));
    }

    #[test]
    fn falsely_confirmed_rotation_phase_that_locks_out_a_member_is_detected() {
        let mut scenario = Scenario::calm(Cluster { is_latest: true, ..Cluster::of(3, &[]) });
        let fault = Fault::KillAgent { node: 3, for_ms: 30_000 };
        scenario.events.push(Timed { at_ms: 8_000, event: Event::Fault(fault) });
        let confirm_falsely = |world: Shared| async move {
            world.sleep(HOST, 9_000 * MS).await;
            admin::ask(&world, ApiCall::RotateCa { old: FIRST_PIN.into() }).await;
            let (task, phase) = world.committed(stage).unwrap();
            let (controllers, agents) = (BTreeSet::new(), BTreeSet::from([3]));
            let confirm = IdentityChange::Confirm { task, phase, controllers, agents };
            admin::ask(&world, ApiCall::Change(Change::Identity(confirm))).await;
        };
        let result =
            run_with(&scenario, |world| spawn_admin(world, confirm_falsely(Rc::clone(world))));
        let RunResult::Broken { what, .. } = result.verdict else { panic!("nothing was caught") };
        assert!(what.ends_with("is shut out: agent 3 does not trust ca-1"), "{what}");
    }
}
