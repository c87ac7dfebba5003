//! Removes nodes and controllers from the cluster permanently.

use bellwether_core::Member;
use bellwether_core::command::Change;
use bellwether_core::placement::planner::reserve_warnings;
use bellwether_member::not_started;
use bellwether_proto::v1;
use bellwether_types::{MemberRole, NodeId};
use tonic::Status;

use super::cluster;
use crate::base::commit::commit;
use crate::base::leadership::hand_over;
use crate::scope::handler::AdminApi;

impl AdminApi {
    /// Removes a member from the state. For a controller, the leader then removes the Raft voter (`voters.rs`).
    pub async fn remove_member(
        &self,
        request: v1::RemoveMemberRequest,
        by: String,
    ) -> Result<v1::ClusterStatus, Status> {
        let (role, id) = match MemberRole::from_word(&request.role) {
            Some(role @ MemberRole::Agent) => (role, self.find_node(&request.member)?.id.0),
            Some(role @ MemberRole::Controller) => {
                (role, self.dispensable_controller(&request.member).await?)
            }
            None => {
                let text = format!("`{}` is not controller or agent", request.role);
                return Err(Status::invalid_argument(text));
            }
        };
        let mut warnings = Vec::new();
        if role == MemberRole::Agent {
            warnings = self.controller.state().removal_warnings(NodeId(id));
        }
        commit(&self.controller, Change::RemoveMember { role, id, by }).await?;
        warnings.extend(reserve_warnings(&self.controller.state()));
        Ok(v1::ClusterStatus { warnings, ..self.cluster_status() })
    }

    /// Finds a controller that can be removed without losing the quorum. If that controller is the leader, this
    /// function transfers the leadership, and the client has to repeat the request.
    async fn dispensable_controller(&self, name: &str) -> Result<u64, Status> {
        let (leaver, others) = self.without(name)?;
        check_quorum(&leaver.name, &others)?;
        if leaver.id == self.controller.member.id.0 {
            hand_over(&self.controller.raft).await;
            return Err(not_started(format!(
                "{} was the leader and has to hand over first",
                leaver.name
            )));
        }
        Ok(leaver.id)
    }

    /// Finds a controller by its name or ID, and returns it with the status of the other voters.
    fn without(&self, name: &str) -> Result<(Member, Vec<v1::ControllerStatus>), Status> {
        let state = self.controller.state();
        let is_meant = |member: &&Member| member.name == name || name.parse() == Ok(member.id);
        let leaver = state.controllers.values().find(is_meant).cloned().ok_or_else(|| {
            Status::not_found(format!("there is no controller `{name}`; see `bell cluster status`"))
        })?;
        let all = cluster::controllers(&self.controller, &state, &self.controller.raft.status());
        let leaver_id = leaver.id;
        let is_other = move |other: &v1::ControllerStatus| {
            other.voter && other.member.as_ref().is_some_and(|member| member.id != leaver_id)
        };
        Ok((leaver, all.into_iter().filter(is_other).collect()))
    }
}

/// Checks that the remaining controllers have a quorum. Otherwise nobody could repair the cluster afterwards.
fn check_quorum(leaver: &str, others: &[v1::ControllerStatus]) -> Result<(), Status> {
    if others.is_empty() {
        return Err(Status::failed_precondition(format!(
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
    Err(Status::failed_precondition(format!(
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
