//! A join token for a whole host (node and controller) admits only one host, once.

use bellwether_types::MemberRole::{self, Agent, Controller};
use bellwether_types::Ports;

use super::model::Model;
use crate::command::{Change, Outcome, Redemption};
use crate::members::JoinAttempt;

const HASH: [u8; 32] = [77; 32];
const HOST: [u8; 32] = [78; 32];
const ADDRESS: &str = "10.0.0.9";

fn with_host_token() -> Model {
    let mut model = Model::new(1);
    model.apply(Change::CreateHostToken { hash: HASH, expires_at: u64::MAX });
    model
}

fn joins(model: &mut Model, role: MemberRole, name: &str, address: &str) -> bool {
    let (name, address, ports) = (name.into(), address.into(), Ports::default());
    let outcome = model.apply(Change::RedeemToken { hash: HASH, role, name, address, ports });
    matches!(outcome, Outcome::Member(_))
}

fn joins_for_both(model: &mut Model) -> bool {
    let (name, address, ports) = ("new".into(), ADDRESS.into(), Ports::default());
    let (hash, host_secret_hash) = (HASH, HOST);
    let outcome =
        model.apply(Change::RedeemTokenForBoth { hash, name, address, ports, host_secret_hash });
    matches!(outcome, Outcome::Member(_))
}

#[test]
fn joining_in_one_role_consumes_the_join_token() {
    for (taken, other) in [(Agent, Controller), (Controller, Agent)] {
        let mut model = with_host_token();
        assert!(joins(&mut model, taken, "new", ADDRESS));
        assert!(!joins(&mut model, other, "new", ADDRESS));
        assert!(!joins(&mut model, other, "other", "10.0.0.10"));
    }
}

#[test]
fn the_second_role_is_only_for_the_same_host() {
    let mut model = with_host_token();
    assert!(joins_for_both(&mut model));
    assert!(!joins(&mut model, Controller, "other", ADDRESS));
    assert!(!joins(&mut model, Controller, "new", "10.0.0.10"));
    assert!(!joins(&mut model, Agent, "other", "10.0.0.10"));
    for (secret, is_same) in [(None, false), (Some([1; 32]), false), (Some(HOST), true)] {
        assert_eq!(model.state.check_same_host(&HASH, secret).is_ok(), is_same);
    }
    assert!(joins(&mut model, Controller, "new", ADDRESS));
    assert_eq!(model.state.tokens[&HASH].kept_for, None);
}

#[test]
fn an_agents_token_never_admits_a_controller() {
    let mut model = Model::new(1);
    model.apply(Change::CreateToken { hash: HASH, role: Agent, expires_at: u64::MAX });
    assert!(joins_for_both(&mut model));
    assert!(!joins(&mut model, Controller, "new", ADDRESS));
}

#[test]
fn only_the_holder_of_the_key_can_repeat_a_join() {
    let mut model = with_host_token();
    let ports = Ports::default();
    for (role, host_secret_hash, key_hash) in
        [(Agent, Some(HOST), [1; 32]), (Controller, None, [2; 32])]
    {
        let join =
            JoinAttempt { token_hash: HASH, key_hash, role, name: "new", address: ADDRESS, ports };
        assert_eq!(model.state.repeated_join(0, &join), None);
        let (hash, name, address) = (HASH, "new".into(), ADDRESS.into());
        let redemption =
            Redemption { hash, role, name, address, ports, host_secret_hash, key_hash };
        let change = Change::RedeemTokenWithKey(redemption);
        let Outcome::Member(id) = model.apply(change) else { panic!("the {role:?} is refused") };
        assert_eq!(model.state.repeated_join(0, &join), Some(id));
        assert_eq!(model.state.repeated_join(u64::MAX, &join), None);
        for other in [
            JoinAttempt { key_hash: [3; 32], ..join },
            JoinAttempt { role: if role == Agent { Controller } else { Agent }, ..join },
            JoinAttempt { name: "other", ..join },
            JoinAttempt { address: "10.0.0.10", ..join },
        ] {
            assert_eq!(model.state.repeated_join(0, &other), None, "{other:?}");
        }
    }
}
