//! The rotation of the CA: all members keep trusting each other's certificates, whichever step a crash interrupts.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{MemberRole, NodeId, Ports, TaskId, capability};

use super::random::Rng;
use crate::access::auth::AdminCertificate;
use crate::command::Change;
use crate::members::rotation::{Authority, IdentityChange, MemberId, RotationPhase};
use crate::{Command, Member, Node, Outcome, State, version};

const OLD: &str = "aaaaaaaaaaaa";
const NEW: &str = "bbbbbbbbbbbb";

fn cluster() -> State {
    let mut state = State { version: version::MAINTENANCE, ..State::default() };
    for id in 1..=3 {
        let (name, address) = (format!("n{id}"), format!("10.0.0.{id}"));
        let mut node = Node::joining(NodeId(id), name.clone(), address.clone(), 7410);
        node.capabilities.insert(capability::IDENTITY.into());
        state.nodes.insert(node.id, node);
        state.controllers.insert(id, Member { id, name, address, ports: Ports::default() });
    }
    state.index = crate::state::Index::of(&state);
    state
}

fn apply(state: &mut State, change: IdentityChange) -> Outcome {
    state.apply(Command { at: 5, change: Change::Identity(change) })
}

fn begin(state: &mut State) -> Outcome {
    let ca = |pin: &str| Authority { pin: pin.into(), ..Authority::default() };
    apply(state, IdentityChange::BeginRotation { old: ca(OLD), new: ca(NEW), by: "ada".into() })
}

fn finish(state: &mut State, force: bool) -> Outcome {
    apply(state, IdentityChange::FinishRotation { by: "ada".into(), force })
}

fn cancel(state: &mut State, task: TaskId) -> Outcome {
    state.apply(Command { at: 5, change: Change::CancelTask { task, by: "ada".into() } })
}

fn confirmation(state: &State, done: &[MemberId]) -> Option<IdentityChange> {
    let rotation = state.authorities.rotation.as_ref()?;
    let of = |role| done.iter().filter(|it| it.role == role).map(|it| it.id).collect();
    let (controllers, agents) = (of(MemberRole::Controller), of(MemberRole::Agent));
    Some(IdentityChange::Confirm {
        task: rotation.task,
        phase: rotation.phase,
        controllers,
        agents,
    })
}

fn confirm(state: &mut State, done: &[MemberId]) {
    let change = confirmation(state, done).unwrap();
    apply(state, change);
}

fn everybody() -> Vec<MemberId> {
    (1..=3).flat_map(|id| [MemberId::controller(id), MemberId::agent(id)]).collect()
}

fn phase(state: &State) -> Option<RotationPhase> {
    state.authorities.rotation.as_ref().map(|it| it.phase)
}

fn refusal(outcome: Outcome) -> String {
    match outcome {
        Outcome::Rejected(rejection) => rejection.text,
        other => panic!("it was not refused: {other:?}"),
    }
}

/// The trusted CAs and the certificate that a member has on its disk.
#[derive(Clone, PartialEq, Debug)]
struct Files {
    trusted: Vec<String>,
    issuer: String,
}

impl Files {
    fn of(pin: &str) -> Self {
        Self { trusted: vec![pin.into()], issuer: pin.into() }
    }
}

/// Simulates one pass of a CA rotation, in which the leader updates the certificate files of only some members. Returns
/// the command that records the result. The caller may drop that command, as if the leader had crashed, or commit it
/// much later.
fn round(
    state: &State,
    files: &mut BTreeMap<MemberId, Files>,
    rng: &mut Rng,
) -> Option<IdentityChange> {
    let target = state.authorities.rotation.as_ref()?.target();
    let mut done = Vec::new();
    for (member, own) in files {
        if rng.below(3) == 0 {
            continue;
        }
        own.trusted = target.trusted.iter().map(|ca| ca.pin.clone()).collect();
        own.issuer = target.issuer.map_or(own.issuer.clone(), |ca| ca.pin.clone());
        done.extend((rng.below(4) != 0).then_some(*member));
    }
    confirmation(state, &done)
}

#[test]
fn all_members_trust_each_other_whichever_step_is_interrupted() {
    let mut crashed_in = BTreeSet::new();
    for seed in 1..=300 {
        let (mut state, mut rng) = (cluster(), Rng(seed));
        let mut files = everybody().into_iter().map(|it| (it, Files::of(OLD))).collect();
        let (mut sent, mut is_done) = (Vec::new(), false);
        for _ in 0..2_000 {
            let task = state.authorities.rotation.as_ref().map(|it| it.task);
            match (rng.below(12), task) {
                (_, None) | (0, _) => drop(begin(&mut state)),
                (1, Some(task)) => drop(cancel(&mut state, task)),
                (2 | 3, _) => drop(finish(&mut state, false)),
                (4, _) if !sent.is_empty() => {
                    let late = usize::try_from(rng.below(sent.len() as u64)).unwrap();
                    apply(&mut state, IdentityChange::clone(&sent[late]));
                }
                (delivery, _) => {
                    let change = round(&state, &mut files, &mut rng).unwrap();
                    sent.push(change.clone());
                    match delivery {
                        5 | 6 => crashed_in.extend(phase(&state).map(RotationPhase::as_str)),
                        _ => drop(apply(&mut state, change)),
                    }
                }
            }
            let issuers: BTreeSet<_> = files.values().map(|it: &Files| &it.issuer).collect();
            let trusts_all = |it: &Files| issuers.iter().all(|issuer| it.trusted.contains(issuer));
            assert!(files.values().all(trusts_all), "seed {seed}: {files:?}");
            is_done = state.cluster_tasks.values().any(|task| task.outcome == Some(Ok(())));
            if is_done {
                break;
            }
        }
        assert!(
            is_done && files.values().all(|it| *it == Files::of(NEW)),
            "seed {seed}: {files:?}"
        );
        assert_eq!((phase(&state), state.authorities.pin.as_str()), (None, NEW));
    }
    assert_eq!(crashed_in.len(), 5, "{crashed_in:?}");
}

#[test]
fn an_old_agent_prevents_the_rotation_and_a_missing_one_is_named() {
    let mut state = cluster();
    state.nodes.get_mut(&NodeId(2)).unwrap().capabilities.clear();
    assert!(refusal(begin(&mut state)).contains("agents of n2 cannot"));

    let mut state = cluster();
    let Outcome::Task(task) = begin(&mut state) else { panic!("no task") };
    confirm(&mut state, &everybody()[..5]);
    let last = &state.cluster_tasks[&task].log.last().unwrap().text;
    assert!(last.contains("waiting for agent n3"), "{last}");
    assert!(refusal(finish(&mut state, true)).contains("agent n3"));
    confirm(&mut state, &everybody()[5..]);
    assert_eq!(phase(&state), Some(RotationPhase::Issue));
    assert!(refusal(cancel(&mut state, task)).contains("--finish"));
}

#[test]
fn the_old_ca_is_retired_only_when_no_administrator_uses_it() {
    let mut state = cluster();
    let mut used = |serial: &str, name: &str, revoked_ms| {
        let (name, not_after_ms) = (name.into(), u64::MAX);
        let certificate = AdminCertificate { name, not_after_ms, revoked_ms, ..Default::default() };
        state.auth.certificates.insert(serial.into(), certificate);
    };
    used("40aaaaaaaa01", "ada", None);
    used("40bbbbbbbb02", "ada", None);
    used("40aaaaaaaa03", "bob", None);
    used("40aaaaaaaa04", "eve", Some(1));
    begin(&mut state);
    confirm(&mut state, &everybody());
    confirm(&mut state, &everybody());
    assert_eq!(state.administrators_of_old_ca(5), ["bob"].into());
    assert!(refusal(finish(&mut state, false)).contains("administrator bob"));
    finish(&mut state, true);
    confirm(&mut state, &everybody());
    let known: Vec<_> = state.auth.certificates.keys().collect();
    assert_eq!(known, ["40aaaaaaaa04", "40bbbbbbbb02"], "the revocation stays");
}

#[test]
fn paired_sites_follow_each_others_rotations() {
    let (mut state, west) = (cluster(), super::dr::site(2, "west"));
    let id = west.id;
    state.dr.sites.insert(id, west);
    begin(&mut state);
    confirm(&mut state, &everybody());
    confirm(&mut state, &everybody());
    assert_eq!(state.site_pin_update(id, "", OLD), None);
    assert!(refusal(finish(&mut state, false)).contains("site west"));
    let update = state.site_pin_update(id, "next", NEW).unwrap();
    apply(&mut state, update);
    assert_eq!(state.dr.sites[&id].ca_pin, "next");
    assert_eq!(state.site_pin_update(id, "next", NEW), None);
    assert!(matches!(finish(&mut state, false), Outcome::Task(_)));
}

#[test]
fn a_new_address_of_a_controller_is_recorded_once() {
    let mut state = cluster();
    let change = IdentityChange::SetAddress { controller: 2, address: "10.1.0.2".into() };
    assert_eq!(apply(&mut state, change.clone()), Outcome::Done);
    assert_eq!(state.controllers[&2].address, "10.1.0.2");
    assert_eq!(apply(&mut state, change), Outcome::Unchanged);
}
