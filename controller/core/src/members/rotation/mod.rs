//! The rotation of the cluster's CA, and changes of a controller's address.
//!
//! ```text
//!          all trust both        all have a new certificate       --finish          all trust only the new CA
//! Trust ------------------> Issue ------------------------> Ready ---------> Retire -------------------------> done
//!   \-- cancel --> Withdraw -- all trust only the old CA --> gone
//! ```
//!
//! The leader brings each member's files to [`Rotation::target`], and commits `Confirm`. A phase ends when every
//! member has confirmed it, so no member ever shows a certificate that another one does not trust. The next leader
//! repeats whatever was not confirmed.

pub(crate) mod apply;

use std::collections::BTreeSet;

use bellwether_types::{ClusterId, MemberRole, TaskId};

use crate::access::auth::AdminCertificate;
use crate::access::directories::ServerSecret;
use crate::dr::Site;
use crate::state::State;

/// How many digits of a CA's pin (the hash of its public key) appear in the serial numbers of its certificates. They
/// follow the first two digits, and identify the issuing CA.
const MARK_DIGITS: usize = 8;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Authorities {
    /// The pin of the newest CA that has issued the certificates of all controllers; empty before the first rotation.
    pub pin: String,
    pub rotation: Option<Rotation>,
}

/// One CA.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Authority {
    pub pin: String,
    /// The CA's certificate and private key.
    pub pem: ServerSecret,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RotationPhase {
    Trust,
    Issue,
    /// Waits for the operator, while administrators and paired sites change to the new CA.
    Ready,
    Retire,
    /// The task was cancelled, and the members forget the new CA.
    Withdraw,
}

impl RotationPhase {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Issue => "issue",
            Self::Ready => "ready",
            Self::Retire => "retire",
            Self::Withdraw => "withdraw",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rotation {
    pub task: TaskId,
    pub phase: RotationPhase,
    pub old: Authority,
    pub new: Authority,
    /// The members that have confirmed this phase.
    pub controllers: BTreeSet<u64>,
    pub agents: BTreeSet<u64>,
    /// The paired sites that have pinned the new CA.
    pub sites: BTreeSet<ClusterId>,
    /// The names of the members that have not confirmed this phase, as last written to the task's log.
    pub noted: String,
}

/// The CAs that every member's files must contain in a phase.
pub struct Target<'a> {
    /// The CAs to trust, the oldest first.
    pub trusted: Vec<&'a Authority>,
    /// The CA that must have issued the member's certificate; `None` if either will do.
    pub issuer: Option<&'a Authority>,
}

impl Rotation {
    pub fn target(&self) -> Target<'_> {
        let (old, new) = (&self.old, &self.new);
        let (trusted, issuer) = match self.phase {
            RotationPhase::Trust => (vec![old, new], None),
            RotationPhase::Issue | RotationPhase::Ready => (vec![old, new], Some(new)),
            RotationPhase::Retire => (vec![new], Some(new)),
            RotationPhase::Withdraw => (vec![old], Some(old)),
        };
        Target { trusted, issuer }
    }

    pub fn has_confirmed(&self, role: MemberRole, id: u64) -> bool {
        match role {
            MemberRole::Controller => self.controllers.contains(&id),
            MemberRole::Agent => self.agents.contains(&id),
        }
    }

    /// Whether the new CA has issued the certificate with this serial number.
    pub fn has_issued(&self, serial: &str) -> bool {
        let mark = serial.get(2..2 + MARK_DIGITS);
        mark.is_some_and(|mark| self.new.pin.starts_with(mark))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IdentityChange {
    BeginRotation {
        old: Authority,
        new: Authority,
        by: String,
    },
    /// Confirms that these members' files are up to date for `phase`. The leader has tried all other members too, but
    /// they failed or did not answer.
    Confirm {
        task: TaskId,
        phase: RotationPhase,
        controllers: BTreeSet<u64>,
        agents: BTreeSet<u64>,
    },
    /// Retires the old CA. With `force`, administrators and sites that still use the old CA lose their access.
    FinishRotation {
        by: String,
        force: bool,
    },
    /// A paired site has reported its own CA, and the CA that it expects of this cluster. An empty pin changes nothing.
    NoteSitePins {
        site: ClusterId,
        own: String,
        expected: String,
    },
    /// A controller has announced that it listens on another address.
    SetAddress {
        controller: u64,
        address: String,
    },
}

/// A controller or an agent. Each role has its own IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MemberId {
    pub role: MemberRole,
    pub id: u64,
}

impl MemberId {
    pub fn controller(id: u64) -> Self {
        Self { role: MemberRole::Controller, id }
    }

    pub fn agent(id: u64) -> Self {
        Self { role: MemberRole::Agent, id }
    }
}

/// The rotation that is under way, and its phase.
pub type Stage = Option<(TaskId, RotationPhase)>;

pub fn stage(state: &State) -> Stage {
    state.authorities.rotation.as_ref().map(|it| (it.task, it.phase))
}

/// The command that records which members (`done`) have completed the current phase of the CA rotation. `None` if there
/// is nothing to record, or if the stage is no longer `asked_in`, in which the members were checked.
pub fn confirmation(
    state: &State,
    asked_in: Stage,
    done: &[MemberId],
    was_asked: bool,
) -> Option<IdentityChange> {
    if stage(state) != asked_in {
        return None;
    }
    let rotation = state.authorities.rotation.as_ref()?;
    let new = |role| -> BTreeSet<u64> {
        let of_role =
            done.iter().filter(|it| it.role == role && !rotation.has_confirmed(role, it.id));
        of_role.map(|it| it.id).collect()
    };
    let (controllers, agents) = (new(MemberRole::Controller), new(MemberRole::Agent));
    let is_needed = if state.rotation_waits_for().is_empty() {
        // The phase can be complete without a new confirmation, if the last unconfirmed member was removed from the
        // cluster.
        rotation.phase != RotationPhase::Ready
    } else {
        !controllers.is_empty() || !agents.is_empty() || (was_asked && rotation.noted.is_empty())
    };
    let Rotation { task, phase, .. } = *rotation;
    if is_needed {
        Some(IdentityChange::Confirm { task, phase, controllers, agents })
    } else {
        None
    }
}

impl State {
    /// The members that have not confirmed the present phase, such as `agent n2`.
    pub fn rotation_waits_for(&self) -> Vec<String> {
        let Some(rotation) = &self.authorities.rotation else { return Vec::new() };
        let controllers =
            self.controllers.values().map(|it| (MemberRole::Controller, it.id, &it.name));
        let agents = self.nodes.values().map(|it| (MemberRole::Agent, it.id.0, &it.name));
        let missing = controllers.chain(agents).filter(|it| !rotation.has_confirmed(it.0, it.1));
        missing.map(|(role, _, name)| format!("{role} {name}")).collect()
    }

    /// The valid administrator identities that have been used, but never with a certificate of the new CA.
    pub fn administrators_of_old_ca(&self, now_ms: u64) -> BTreeSet<&str> {
        let Some(rotation) = &self.authorities.rotation else { return BTreeSet::new() };
        // An administrator's certificate and all its renewals have the same name and the same start of validity, so
        // that pair identifies them.
        fn identity(it: &AdminCertificate) -> (&str, u64) {
            (&it.name, it.not_before_ms)
        }
        let all = self.auth.certificates.iter();
        let renewed = all.clone().filter(|(serial, _)| rotation.has_issued(serial));
        let renewed: BTreeSet<_> = renewed.map(|(_, it)| identity(it)).collect();
        all.filter(|(_, it)| it.not_after_ms > now_ms)
            .map(|(_, it)| identity(it))
            .filter(|it| !renewed.contains(it) && self.auth.revoked_ms(it.0, it.1).is_none())
            .map(|(name, _)| name)
            .collect()
    }

    /// The paired sites that have not pinned the new CA.
    pub fn sites_of_old_ca(&self) -> impl Iterator<Item = &Site> {
        let rotation = self.authorities.rotation.as_ref();
        self.dr
            .sites
            .values()
            .filter(move |site| rotation.is_some_and(|it| !it.sites.contains(&site.id)))
    }

    /// The command that records the CA pins that a paired site has reported, if they have changed.
    pub fn site_pin_update(
        &self,
        site: ClusterId,
        own: &str,
        expected: &str,
    ) -> Option<IdentityChange> {
        let has_rotated = !own.is_empty() && self.dr.sites.get(&site)?.ca_pin != own;
        let rotation = self.authorities.rotation.as_ref();
        let has_followed =
            rotation.is_some_and(|it| it.new.pin == expected && !it.sites.contains(&site));
        if has_rotated || has_followed {
            Some(IdentityChange::NoteSitePins {
                site,
                own: own.to_owned(),
                expected: expected.to_owned(),
            })
        } else {
            None
        }
    }
}
