//! Removes nodes and controllers from the cluster permanently.

use std::sync::Arc;

use bellwether_core::Member;
use bellwether_core::command::Change;
use bellwether_core::placement::planner::reserve_warnings;
use bellwether_proto::v1;
use bellwether_types::{MemberRole, NodeId};

use super::cluster;
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::{Error, not_started};
use crate::base::leadership::hand_over;
use crate::members::cluster::cluster_status;
use crate::scope::Requester;
use crate::scope::lookup::find_node;

/// Removes a member from the state. For a controller, the leader then removes the Raft voter (`voters.rs`).
pub async fn remove_member(
    controller: &Arc<Controller>,
    _: &Requester,
    request: v1::RemoveMemberRequest,
    by: String,
) -> Result<v1::ClusterStatus, Error> {
    let (role, id) = match MemberRole::from_word(&request.role) {
        Some(role @ MemberRole::Agent) => (role, find_node(controller, &request.member)?.id.0),
        Some(role @ MemberRole::Controller) => {
            (role, dispensable_controller(controller, &request.member).await?)
        }
        None => {
            let text = format!("`{}` is not controller or agent", request.role);
            return Err(Error::invalid(text));
        }
    };
    let mut warnings = Vec::new();
    if role == MemberRole::Agent {
        warnings = controller.state().removal_warnings(NodeId(id));
    }
    commit(controller, Change::RemoveMember { role, id, by }).await?;
    warnings.extend(reserve_warnings(&controller.state()));
    Ok(v1::ClusterStatus { warnings, ..cluster_status(controller) })
}

/// Finds a controller that can be removed without losing the quorum. If that controller is the leader, this
/// function transfers the leadership, and the client has to repeat the request.
async fn dispensable_controller(controller: &Arc<Controller>, name: &str) -> Result<u64, Error> {
    let (leaver, others) = members_without(controller, name)?;
    check_quorum(&leaver.name, &others)?;
    if leaver.id == controller.member.id.0 {
        hand_over(&controller.raft).await;
        return Err(not_started(format!(
            "{} was the leader and has to hand over first",
            leaver.name
        )));
    }
    Ok(leaver.id)
}

/// Finds a controller by its name or ID, and returns it with the status of the other voters.
fn members_without(
    controller: &Arc<Controller>,
    name: &str,
) -> Result<(Member, Vec<v1::ControllerStatus>), Error> {
    let state = controller.state();
    let is_meant = |member: &&Member| member.name == name || name.parse() == Ok(member.id);
    let leaver = state.controllers.values().find(is_meant).cloned().ok_or_else(|| {
        Error::not_found(format!("there is no controller `{name}`; see `bell cluster status`"))
    })?;
    let all = cluster::controllers(controller, &state, &controller.raft.status());
    let leaver_id = leaver.id;
    let is_other = move |other: &v1::ControllerStatus| {
        other.voter && other.member.as_ref().is_some_and(|member| member.id != leaver_id)
    };
    Ok((leaver, all.into_iter().filter(is_other).collect()))
}

/// Checks that the remaining controllers have a quorum. Otherwise nobody could repair the cluster afterwards.
fn check_quorum(leaver: &str, others: &[v1::ControllerStatus]) -> Result<(), Error> {
    if others.is_empty() {
        return Err(Error::refused(format!(
            "cannot remove {leaver}: it is the only voting controller. Join another controller, \
             and wait until `bell cluster status` shows it as follower"
        )));
    }
    let silent: Vec<&str> = others
        .iter()
        .filter(|other| other.silent)
        .filter_map(|other| other.member.as_ref().map(|member| member.name.as_str()))
        .collect();
    if silent.len() * 2 < others.len() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "removing {leaver} would leave the controllers without a quorum: {} unreachable. Remove \
         unreachable controllers first, or join another controller",
        match silent.as_slice() {
            [one] => format!("{one} is"),
            many => format!("{} are", many.join(", ")),
        }
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(name: &str, silent: bool) -> v1::ControllerStatus {
        let member = v1::Member { name: name.into(), ..Default::default() };
        v1::ControllerStatus { member: Some(member), voter: true, silent, ..Default::default() }
    }

    #[test]
    fn a_majority_of_the_remaining_controllers_must_be_reachable() {
        let (up, down) = (|name| seen(name, false), |name| seen(name, true));
        assert!(check_quorum("n3", &[up("n1"), up("n2")]).is_ok());
        assert!(check_quorum("n3", &[up("n1")]).is_ok());
        assert!(check_quorum("n5", &[up("n1"), up("n2"), up("n3"), down("n4")]).is_ok());
        let refused = check_quorum("n3", &[up("n1"), down("n2")]).unwrap_err();
        assert!(refused.message().contains("n2 is unreachable"), "{refused}");
        assert!(check_quorum("n5", &[up("n1"), up("n2"), down("n3"), down("n4")]).is_err());
    }

    /// A controller that has joined but does not vote yet cannot replace the only voter.
    #[test]
    fn the_only_voting_controller_cannot_be_removed() {
        let refused = check_quorum("n1", &[]).unwrap_err();
        assert!(refused.message().contains("n1: it is the only voting controller"), "{refused}");
    }
}
