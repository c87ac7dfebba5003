//! The requester of a task.

use std::fmt;

use crate::legacy;

/// The requester of a task. Commands, snapshots and the API's `requested_by` hold it as a string, which `Display`
/// writes and `From` reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Actor {
    /// The cluster itself. Its tasks are exempt from admission checks, and are retried indefinitely.
    Cluster,
    /// The operation that clones a running VM. It takes a checkpoint, and deletes the checkpoint afterwards.
    Clone,
    /// A switchover to another site, with the name of whoever requested that.
    Switchover(String),
    /// A user or a token, or work that is treated like a user's request, such as a recovery test.
    User(String),
}

impl Actor {
    /// The actor for an authenticated caller. If `name` could be mistaken for another actor, such as the cluster, the
    /// `kind` of login is added to it.
    pub fn user(kind: &str, name: &str) -> Self {
        match Self::from(name) {
            user @ Self::User(_) => user,
            _ => Self::User(format!("{kind}:{}", name.replace(' ', "_"))),
        }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str(legacy::CLUSTER),
            Self::Clone => f.write_str(legacy::CLONE),
            Self::Switchover(name) => write!(f, "{name}{}", legacy::FOR_SWITCHOVER),
            Self::User(name) => f.write_str(name),
        }
    }
}

impl From<&str> for Actor {
    fn from(stored: &str) -> Self {
        legacy::actor(stored)
    }
}

impl From<Actor> for String {
    fn from(actor: Actor) -> Self {
        actor.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actor_strings_are_stable_and_no_user_can_impersonate_a_system_actor() {
        for (actor, stored) in [
            (Actor::Cluster, "cluster"),
            (Actor::Clone, "a clone"),
            (Actor::Switchover("ann".into()), "ann for a switchover"),
        ] {
            assert_eq!(actor.to_string(), stored);
            assert_eq!(Actor::from(stored), actor);
            let user = Actor::user("ldap", stored).to_string();
            assert_eq!(Actor::from(user.as_str()), Actor::User(user.clone()));
        }
        assert_eq!(Actor::user("ldap", "ann").to_string(), "ann");
    }
}
