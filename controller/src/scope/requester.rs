//! The requester of a piece of work: a name and its rights.

use bellwether_core::Actor;
use bellwether_core::access::auth::{Permission, Rights};

use super::Scope;

/// A user, a policy or the cluster itself, with what they may see and do.
#[derive(Clone)]
pub struct Requester {
    pub scope: Scope,
    /// The name that tasks record.
    pub by: String,
    /// Whether this is a policy or a schedule instead of a user.
    pub is_automatic: bool,
}

impl Requester {
    /// The cluster itself, which may see and do everything.
    pub fn cluster() -> Self {
        Self::unlimited(Actor::Cluster.into())
    }

    /// Has all rights under the name `by`, for steps in which the user chooses nothing.
    pub fn unlimited(by: String) -> Self {
        Self { scope: Scope::unlimited(), by, is_automatic: false }
    }

    /// Has all rights, for work that no user has requested, such as a scheduled backup. A user needs `permission` to
    /// cancel that work.
    pub fn automatic(by: String, permission: Permission) -> Self {
        Self { scope: Scope::with_rights(Rights::all(), permission), by, is_automatic: true }
    }

    /// This requester for a step that needs another permission. The guard has not checked that one.
    pub fn needing(&self, permission: Permission) -> Self {
        Self { scope: Scope::with_rights(self.scope.rights().clone(), permission), ..self.clone() }
    }
}
