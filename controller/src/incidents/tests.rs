use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::incidents::IncidentCause;
use bellwether_core::{Liveness, Node};
use bellwether_types::{Epoch, FenceProof, NodeId, VmId};
use uuid::Uuid;

use super::*;

fn vm(number: u128, name: &str, pool: &str, node: &str) -> (VmId, AffectedVm) {
    let id = VmId::from_uuid(Uuid::from_u128(number));
    let vm = AffectedVm {
        id,
        name: name.into(),
        pool: pool.into(),
        epoch: Epoch(1),
        last_contact: Some(1_000),
        task: None,
        proof: Some(FenceProof::Storage { holder: NodeId(1), epoch: Epoch(2) }),
        proven_at: 4_000,
        outcome: VmOutcome::Recovered,
        settled_at: 5_200,
        node: node.into(),
    };
    (id, vm)
}

fn lost_host() -> (State, Incident) {
    let node = Node::joining(NodeId(2), "n2".into(), String::new(), 0);
    let node = Node { liveness: Liveness::Unknown { since: 2_500 }, ..node };
    let incident = Incident {
        id: 1,
        host: "n2".into(),
        node: Some(node.id),
        controller: Some(2),
        cause: IncidentCause::Unreachable,
        last_contact: Some(1_000),
        detected_at: 2_500,
        ended_at: None,
        vms: [vm(1, "payroll", "", "n1"), vm(2, "cart", "shop", "n3")].into(),
        log: Vec::new(),
        exposed: [].into(),
    };
    (State { nodes: [(node.id, node)].into(), ..State::default() }, incident)
}

fn voters(count: u64) -> Voters {
    Voters((1..=count).map(|id| (id, id != 2)).collect())
}

#[test]
fn one_dead_host_is_one_entry_with_its_consequences() {
    let (state, incident) = lost_host();
    let seen = Seen::covering(&state, &incident, |_| true);
    let of_three = seen.summary(&voters(3));
    assert_eq!((of_three.title.as_str(), of_three.level.as_str()), ("n2 is down", "error"));
    let vms = "Its 2 VMs run again on n1 and n3, after 4 s.";
    assert_eq!(
        of_three.text,
        format!("{vms} Until it returns, another failure would end the quorum.")
    );
    let of_five = seen.summary(&voters(5));
    assert_eq!((of_five.text.as_str(), of_five.level.as_str()), (vms, "warn"));
}

#[test]
fn a_silent_host_is_not_called_down_without_a_proof() {
    let (state, mut incident) = lost_host();
    for vm in incident.vms.values_mut() {
        (vm.proof, vm.outcome) = (None, VmOutcome::Waiting);
    }
    let summary = Seen::covering(&state, &incident, |_| true).summary(&voters(5));
    assert_eq!((summary.title.as_str(), summary.level.as_str()), ("n2 is unreachable", "error"));
    assert_eq!(
        (summary.text.as_str(), summary.downtime_ms),
        ("Its 2 VMs have not failed over yet.", None)
    );
}

#[test]
fn a_user_of_a_pool_learns_of_no_host_and_no_other_vm() {
    let (state, incident) = lost_host();
    let scope = |pool| {
        let mut rights = Rights::default();
        rights.add([Permission::VmView], Some(pool));
        Scope::with_rights(rights, Permission::VmView)
    };
    assert!(Seen::by(&scope("lab"), &state, &incident).is_none());
    let seen = Seen::by(&scope("shop"), &state, &incident).unwrap();
    let summary = seen.summary(&voters(3));
    assert_eq!(
        (summary.title.as_str(), summary.text.as_str()),
        ("A host is down", "VM cart runs again, after 4 s.")
    );
    let all = format!("{summary:?} {:?} {:?}", timeline::of(&seen), seen.describe_vm(seen.vms[0]));
    assert!(["n1", "n2", "n3", "payroll"].iter().all(|name| !all.contains(name)), "{all}");
}
