//! Commands about the cluster, its controllers and its nodes.

use std::collections::BTreeSet;

use bellwether_types::{BootId, FenceProof, MemberRole, NodeId, Ports, VmId};

use super::JoinAttempt;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Redemption, Registration, Rejection, RejectionKind};
use crate::fencing::storage_access::{AccessUpdate, LOST_MS};
use crate::fencing::watchdog::{self, NodeWatchdog};
use crate::incidents::{IncidentCause, Loss};
use crate::placement::topology::positions;
use crate::state::{Cluster, Level, Liveness, Member, Node, State, Token, TokenUse};
use crate::version::{BY_ID, DIRECTORY_ACCOUNTS, FACTS};

/// How long after its expiry a join token is forgotten, whether it was used or not.
const TOKEN_MEMORY_MS: u64 = 24 * 3_600 * 1_000;

/// How many ended boots of a node are remembered.
const PAST_BOOTS_MAX: usize = 16;

const NEW_TOKEN: &str = "create a new one with `bell cluster join-token`";

fn already_used(user: &str) -> Rejection {
    Rejection::denied(format!("the join token was already used by {user}; {NEW_TOKEN}"))
}

pub(crate) struct NewMember {
    pub name: String,
    pub address: String,
    pub ports: Ports,
}

impl State {
    pub(crate) fn init_cluster(&mut self, at: u64, cluster: Cluster, first: Member) -> Applied {
        if let Some(old) = &self.cluster {
            return if old.id == cluster.id {
                Ok(Outcome::Unchanged)
            } else {
                Err(Rejection::conflict(format!(
                    "the cluster is already initialised, with the name {}",
                    old.name
                )))
            };
        }
        self.next_member = first.id + 1;
        self.controllers.insert(first.id, first);
        let text = format!("cluster {} was created", cluster.name);
        self.cluster = Some(cluster);
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn raise_version(
        &mut self,
        at: u64,
        to: u32,
        supported_by: &BTreeSet<u64>,
    ) -> Applied {
        if to <= self.version || self.controllers.keys().any(|id| !supported_by.contains(id)) {
            return Ok(Outcome::Unchanged);
        }
        let from = std::mem::replace(&mut self.version, to);
        if from < BY_ID && to >= BY_ID {
            self.migrate_vm_references();
            self.bind_replicated_names();
        }
        if from < FACTS && to >= FACTS {
            for line in self.tasks.values_mut().flat_map(|task| &mut task.log) {
                line.is_proof = line.records_proof(from);
            }
        }
        if from < DIRECTORY_ACCOUNTS && to >= DIRECTORY_ACCOUNTS {
            self.begin_login_deadlines(at);
        }
        let text = format!("the cluster version is now {to}; all controllers support it");
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    /// Creates a join token. Without a role, the token admits one host both as a node and as a controller.
    pub(crate) fn create_token(
        &mut self,
        at: u64,
        hash: [u8; 32],
        role: Option<MemberRole>,
        expires_at: u64,
    ) -> Applied {
        self.tokens.retain(|_, token| token.expires_at.saturating_add(TOKEN_MEMORY_MS) > at);
        let text =
            format!("a join token for one {} was created", role.map_or("host", MemberRole::as_str));
        let token = Token {
            role: role.unwrap_or(MemberRole::Agent),
            expires_at,
            used_by: None,
            for_host: role.is_none(),
            kept_for: None,
            host_secret_hash: None,
            last_use: None,
        };
        self.tokens.insert(hash, token);
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn redeem_token(
        &mut self,
        at: u64,
        hash: [u8; 32],
        role: MemberRole,
        newcomer: NewMember,
    ) -> Applied {
        self.check_newcomer(at, &hash, role, &newcomer.name, &newcomer.address)?;
        let id = self.member_id(role, &newcomer.name);
        if let Some(token) = self.tokens.get_mut(&hash) {
            token.used_by = Some(newcomer.name.clone());
            token.kept_for = None;
        }
        let text = format!("{} joined as {}", newcomer.name, role.as_str());
        self.event(at, Level::Info, EventSubject::node(&newcomer.name), text);
        let NewMember { name, address, ports } = newcomer;
        match role {
            MemberRole::Controller => {
                self.controllers.insert(id, Member { id, name, address, ports });
            }
            MemberRole::Agent => {
                let node = Node::joining(NodeId(id), name, address, ports.agent);
                self.nodes.insert(node.id, node);
                // Rebuild the index of node sites and racks, because the host may have been labelled while it was only
                // a controller.
                self.index.positions = positions(self);
            }
        }
        Ok(Outcome::Member(id))
    }

    pub(crate) fn redeem_token_for_both(
        &mut self,
        at: u64,
        hash: [u8; 32],
        host_secret_hash: [u8; 32],
        newcomer: NewMember,
    ) -> Applied {
        let outcome = self.redeem_token(at, hash, MemberRole::Agent, newcomer)?;
        if let (Outcome::Member(id), Some(token)) = (&outcome, self.tokens.get_mut(&hash)) {
            token.kept_for = if token.for_host { Some(NodeId(*id)) } else { None };
            token.host_secret_hash = Some(host_secret_hash);
        }
        Ok(outcome)
    }

    pub(crate) fn redeem_token_with_key(&mut self, at: u64, redemption: Redemption) -> Applied {
        let Redemption { hash, role, name, address, ports, host_secret_hash, key_hash } =
            redemption;
        let newcomer = NewMember { name, address, ports };
        let outcome = match host_secret_hash {
            Some(secret) => self.redeem_token_for_both(at, hash, secret, newcomer)?,
            None => self.redeem_token(at, hash, role, newcomer)?,
        };
        self.note_token_use(&hash, role, key_hash, &outcome);
        Ok(outcome)
    }

    pub(crate) fn note_token_use(
        &mut self,
        hash: &[u8; 32],
        role: MemberRole,
        key_hash: [u8; 32],
        outcome: &Outcome,
    ) {
        if let (Outcome::Member(member), Some(token)) = (outcome, self.tokens.get_mut(hash)) {
            token.last_use = Some(TokenUse { role, member: *member, key_hash });
        }
    }

    /// The ID of the member that this token has admitted with this key, name and address, unless it was removed. Such a
    /// request repeats a join whose reply was lost. It works for as long as the token is remembered.
    pub fn repeated_join(&self, at: u64, join: &JoinAttempt<'_>) -> Option<u64> {
        let token = self.tokens.get(&join.token_hash)?;
        let used = token.last_use.as_ref()?;
        if used.role != join.role
            || used.key_hash != join.key_hash
            || at >= token.expires_at.saturating_add(TOKEN_MEMORY_MS)
        {
            return None;
        }
        let is_same = match used.role {
            MemberRole::Controller => {
                let member = self.controllers.get(&used.member)?;
                member.name == join.name
                    && member.address == join.address
                    && member.ports == join.ports
            }
            MemberRole::Agent => {
                let node = self.nodes.get(&NodeId(used.member))?;
                node.name == join.name && node.address == join.address
            }
        };
        if !is_same {
            return None;
        }
        Some(used.member)
    }

    /// A host token can be used twice: by a host's agent, and then by its controller. This refuses the second use
    /// unless it comes from the same host as the first.
    pub fn check_same_host(
        &self,
        hash: &[u8; 32],
        host_secret_hash: Option<[u8; 32]>,
    ) -> Result<(), Rejection> {
        match self.tokens.get(hash) {
            Some(Token { used_by: Some(user), host_secret_hash: known, .. })
                if *known != host_secret_hash =>
            {
                Err(already_used(user))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a new member with this token would be accepted. The leader also calls it before proposing, which
    /// keeps invalid requests out of the Raft log.
    pub fn check_newcomer(
        &self,
        at: u64,
        hash: &[u8; 32],
        role: MemberRole,
        name: &str,
        address: &str,
    ) -> Result<(), Rejection> {
        let remedy = NEW_TOKEN;
        let Some(token) = self.tokens.get(hash) else {
            return Err(Rejection::denied(format!(
                "the join token is not known to this cluster; {remedy}"
            )));
        };
        let kept_for = token.kept_for.and_then(|id| self.nodes.get(&id));
        let is_second_role = role == MemberRole::Controller
            && kept_for.is_some_and(|node| node.name == name && node.address == address);
        if let Some(user) = &token.used_by
            && !is_second_role
        {
            return Err(already_used(user));
        }
        if at >= token.expires_at {
            return Err(Rejection::denied(format!("the join token has expired; {remedy}")));
        }
        if token.role != role && !token.for_host {
            return Err(Rejection::denied(format!(
                "the join token is for the role {}, not {}; {remedy} --role {}",
                token.role.as_str(),
                role.as_str(),
                role.as_str(),
            )));
        }
        self.check_member_name(role, name)
    }

    fn check_member_name(&self, role: MemberRole, name: &str) -> Result<(), Rejection> {
        let fits = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.len() <= bellwether_types::spec::NAME_LEN_MAX
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            // A node is also found by its number, so a name must not look like one.
            && !name.chars().all(|c| c.is_ascii_digit());
        if !fits {
            return Err(Rejection::invalid(format!(
                "`{name}` is not a valid host name: use letters, digits and hyphens, and not only digits"
            )));
        }
        let taken = match role {
            MemberRole::Controller => self.controllers.values().any(|member| member.name == name),
            MemberRole::Agent => self.nodes.values().any(|node| node.name == name),
        };
        if taken {
            Err(Rejection::new(
                RejectionKind::AlreadyExists,
                format!("another {} is already named {name}", role.as_str()),
            ))
        } else {
            Ok(())
        }
    }

    /// Chooses the ID of a new member. A controller and an agent with the same name normally share an ID. But the new
    /// member gets a fresh ID if a removed member of the same role had the shared one, because the removed member's
    /// certificate is still valid.
    fn member_id(&mut self, role: MemberRole, name: &str) -> u64 {
        let twin = match role {
            MemberRole::Agent => self.controllers.values().find(|m| m.name == name).map(|m| m.id),
            MemberRole::Controller => {
                self.nodes.values().find(|n| n.name == name).map(|node| node.id.0)
            }
        };
        let free = twin.filter(|id| !self.removed.contains(&(role, *id)));
        free.unwrap_or_else(|| {
            let id = self.next_member;
            self.next_member += 1;
            id
        })
    }

    pub(crate) fn register_node(&mut self, at: u64, new: Registration) -> Applied {
        self.readmit_registering(at, &new);
        let Some(node) = self.nodes.get_mut(&new.node) else {
            return Err(Rejection::not_found(format!(
                "node {} is not a member of this cluster; join it again with a new token",
                new.node
            )));
        };
        if node.past_boots.contains(&new.boot_id) {
            return Err(Rejection::conflict(format!(
                "cannot register {}: boot {} has ended and a later boot has already registered; check whether \
                 two hosts share one identity",
                node.name, new.boot_id
            )));
        }
        let known = node.boot_id.filter(|known| *known != new.boot_id);
        if known.is_some() && new.replaces != known {
            return Err(Rejection::conflict(format!(
                "cannot register {}: another boot is registered, and the request from boot {} does not name \
                 that boot, so it may be stale",
                node.name, new.boot_id
            )));
        }
        if let Some(past) = known {
            node.past_boots.push(past);
            let surplus = node.past_boots.len().saturating_sub(PAST_BOOTS_MAX);
            node.past_boots.drain(..surplus);
            node.access = None;
        }
        let text = match (&node.liveness, node.boot_id) {
            (Liveness::Online, Some(boot)) if boot == new.boot_id => None,
            (_, Some(boot)) if boot == new.boot_id => Some("reconnected without rebooting"),
            (_, Some(_)) => {
                Some("registered after a reboot; no VM from its previous boot is running")
            }
            (_, None) => Some("registered"),
        };
        let is_unnoticed_reboot = known.is_some() && node.is_online();
        node.liveness = Liveness::Online;
        node.boot_id = Some(new.boot_id);
        node.address = new.address;
        node.agent_port = new.agent_port;
        node.memory_mib = new.memory_mib;
        node.vcpus = new.vcpus;
        node.version = new.version;
        let name = node.name.clone();
        self.forget_beats(new.node);
        if is_unnoticed_reboot && self.vms_of(new.node).next().is_some() {
            self.lose_node(at, new.node, Loss { cause: IncidentCause::Reboot, last_contact: None });
        }
        if let Some(text) = text {
            self.event(at, Level::Info, EventSubject::node(&name), format!("{name} {text}"));
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn node_unknown(
        &mut self,
        at: u64,
        id: NodeId,
        boot_id: BootId,
        last_contact: Option<u64>,
    ) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(Outcome::Unchanged);
        };
        if node.boot_id != Some(boot_id) || node.liveness != Liveness::Online {
            return Ok(Outcome::Unchanged);
        }
        node.liveness = Liveness::Unknown { since: at };
        let name = node.name.clone();
        self.forget_ceph_mount(id);
        self.lose_node(at, id, Loss { cause: IncidentCause::Unreachable, last_contact });
        if self.is_being_maintained(id) {
            let text = format!("{name} is down for maintenance");
            self.event(at, Level::Info, EventSubject::node(&name), text);
            return Ok(Outcome::Done);
        }
        if self.is_off_by_shutdown(id) && self.used_on(id).vms == 0 {
            self.event(at, Level::Info, EventSubject::node(&name), format!("{name} is shut down"));
            return Ok(Outcome::Done);
        }
        let text = format!("{name} is unreachable; it may still be running its VMs");
        self.event(at, Level::Warn, EventSubject::node(&name), text);
        if !self.fencing_suspended(at) && !self.is_leaving(id) {
            self.count_loss(at, id);
        }
        Ok(Outcome::Done)
    }

    /// Whether a shutdown, a start or a recovery of the cluster is under way, during which nodes may be away.
    pub(crate) fn awaits_nodes(&self) -> bool {
        self.shutdown.cluster.is_some() || self.is_recovering()
    }

    /// Opens an incident for each node that was expected to be away, and is still away now that it is needed.
    /// `were_awaited` is [`Self::awaits_nodes`] before this command. No warning has reported such nodes yet.
    pub(crate) fn lose_missing_nodes(&mut self, at: u64, were_awaited: bool) {
        if self.version < crate::version::INCIDENTS || self.awaits_nodes() {
            return;
        }
        let mut missing = Vec::new();
        for node in self.nodes.values() {
            let is_away = !matches!(node.liveness, Liveness::Online | Liveness::Joining);
            // An operator accepts that a host stays down by draining its node.
            if is_away
                && !node.cordoned
                && !self.is_expected_down(node.id)
                && self.incident_of_lost(node.id).is_none()
            {
                missing.push(node.id);
            }
        }
        for id in missing {
            self.lose_node(at, id, Loss { cause: IncidentCause::Unreachable, last_contact: None });
            if were_awaited {
                let name = self.node_name(id);
                let text = format!("{name} has not come back, and is unreachable");
                self.event(at, Level::Warn, EventSubject::node(&name), text);
            }
        }
    }

    pub(crate) fn node_online(&mut self, at: u64, id: NodeId, boot_id: BootId) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(Outcome::Unchanged);
        };
        if !node.is_silent() || node.boot_id != Some(boot_id) {
            return Ok(Outcome::Unchanged);
        }
        node.liveness = Liveness::Online;
        let name = node.name.clone();
        self.forget_beats(id);
        self.event(
            at,
            Level::Info,
            EventSubject::node(&name),
            format!("{name} is reachable again"),
        );
        Ok(Outcome::Done)
    }

    /// Clears the flag that the node is unreachable but still writes its storage heartbeat. The flag has no meaning for
    /// a reachable node.
    fn forget_beats(&mut self, id: NodeId) {
        if let Some(access) = self.nodes.get_mut(&id).and_then(|node| node.access.as_mut()) {
            access.beats = false;
        }
    }

    /// Records the watchdog promise from a renewal.
    pub(crate) fn note_watchdog(&mut self, at: u64, id: NodeId, reported: NodeWatchdog) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(Outcome::Unchanged);
        };
        let newer = |known: &NodeWatchdog| {
            known.boot_id == reported.boot_id && known.nonce >= reported.nonce
        };
        if node.boot_id != Some(reported.boot_id) || node.watchdog.as_ref().is_some_and(newer) {
            return Ok(Outcome::Unchanged);
        }
        // Store the promise even if it is unchanged. With the newer nonce on record, an older promise that arrives late
        // is ignored.
        if watchdog::repeats(node, &reported) {
            node.watchdog = Some(reported);
            return Ok(Outcome::Done);
        }
        let name = node.name.clone();
        let (level, text) = match &reported.promise {
            Ok(bound) => (
                Level::Info,
                format!(
                    "{name} has armed its watchdog, which resets it after {} ms",
                    bound.watchdog_ms
                ),
            ),
            Err(reason) => {
                (Level::Warn, format!("{name} can no longer be fenced by its watchdog: {reason}"))
            }
        };
        node.watchdog = Some(reported);
        self.event(at, level, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn note_access(
        &mut self,
        at: u64,
        id: NodeId,
        boot_id: BootId,
        update: AccessUpdate,
    ) -> Applied {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.boot_id == Some(boot_id))
        else {
            return Ok(Outcome::Unchanged);
        };
        let is_loss = matches!(update, AccessUpdate::Lost(_));
        let Some((is_alarm, mut text)) = node.access.get_or_insert_default().take(update) else {
            return Ok(Outcome::Unchanged);
        };
        let name = node.name.clone();
        if is_loss {
            let last_contact = Some(at.saturating_sub(LOST_MS));
            self.lose_node(at, id, Loss { cause: IncidentCause::Storage, last_contact });
        }
        if is_loss && self.fencing_suspended(at) {
            text.push_str(" once failover is no longer suspended");
        }
        let level = if is_alarm { Level::Warn } else { Level::Info };
        self.event(at, level, EventSubject::node(&name), format!("{name} {text}"));
        Ok(Outcome::Done)
    }

    pub(crate) fn cordon(&mut self, at: u64, id: NodeId, cordoned: bool) -> Applied {
        if !cordoned {
            self.release_from_maintenance(id)?;
        }
        self.note_drain(id, cordoned);
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(Rejection::not_found(format!("there is no node {id}")));
        };
        if node.cordoned == cordoned {
            return Ok(Outcome::Unchanged);
        }
        node.cordoned = cordoned;
        let name = node.name.clone();
        if !cordoned {
            self.forget_stays(id);
        }
        self.placement.not_returned.retain(|it| it.node != id);
        let text = if cordoned {
            format!(
                "{name} is draining: its VMs are migrated away, and it is excluded from placement"
            )
        } else {
            format!("{name} is available for placement again")
        };
        self.event(at, Level::Info, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }

    /// Records why a VM cannot leave a draining node, and raises one event. The VM is shown as pending while it stays
    /// there.
    pub(crate) fn stays(&mut self, at: u64, id: VmId, node: NodeId, why: &str) -> Applied {
        let leaves = self.nodes.get(&node).filter(|node| node.cordoned && node.is_online());
        let (Some(leaves), Some(vm)) = (leaves, self.vms.get_mut(&id)) else {
            return Ok(Outcome::Unchanged);
        };
        let here = vm.place.runner().is_some_and(|runner| runner.node == node);
        if !here || vm.task.is_some() || vm.pending.is_some() {
            return Ok(Outcome::Unchanged);
        }
        let stays = format!("stays on {}, which is draining: {why}", leaves.name);
        let text = format!("VM {} {stays}", vm.spec.name);
        vm.set_pending(self.version, crate::state::Wait::Other, stays);
        self.event(at, Level::Warn, EventSubject::vm(id), text);
        Ok(Outcome::Done)
    }

    /// Clears the messages that say why VMs still wait on a node (`Vm::pending`), once that node is no longer being
    /// drained.
    fn forget_stays(&mut self, node: NodeId) {
        let here: Vec<VmId> = self.vms_of(node).map(|vm| vm.id).collect();
        for id in here {
            if let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.task.is_none()) {
                vm.pending = None;
                self.index.note_run(vm);
            }
        }
    }

    /// Records a power-off as a fence proof. Does nothing if `boot_id` is no longer the node's current boot, or if the
    /// node is reachable again.
    pub(crate) fn switched_off(
        &mut self,
        at: u64,
        id: NodeId,
        boot_id: BootId,
        device: String,
    ) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(Outcome::Unchanged);
        };
        if !node.is_silent() || node.boot_id != Some(boot_id) {
            return Ok(Outcome::Unchanged);
        }
        let name = node.name.clone();
        let text = format!("fence device {device} powered off {}", node.name);
        node.liveness = Liveness::Fenced { proof: FenceProof::Power { device } };
        self.event(at, Level::Warn, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn confirm_down(&mut self, at: u64, id: NodeId, who: String) -> Applied {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(Rejection::not_found(format!("there is no node {id}")));
        };
        if node.is_online() {
            return Err(Rejection::conflict(format!(
                "cannot confirm that {} is down: it is online. To migrate its VMs away, use `bell node drain {0}`",
                node.name
            )));
        }
        let proof = FenceProof::Operator { who: who.clone() };
        node.liveness = Liveness::Fenced { proof };
        let name = node.name.clone();
        let text =
            format!("{who} confirmed that {name} is down; its VMs fail over without further proof");
        self.event(at, Level::Warn, EventSubject::node(&name), text);
        Ok(Outcome::Done)
    }
}
