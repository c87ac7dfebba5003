//! The roles and ports of cluster members.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The role of a cluster member. Administrators are not members, so they have no role here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    /// Holds the replicated state and makes the decisions.
    Controller,
    /// Runs VMs on its host.
    Agent,
}

impl MemberRole {
    /// The name used in messages and files.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Agent => "agent",
        }
    }

    /// Parses a role's name; `None` if it is unknown.
    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Controller, Self::Agent].into_iter().find(|role| role.as_str() == word)
    }
}

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The TCP ports of a host. A member listens only on those of its role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ports {
    /// A controller's API port, for administrators and agents.
    pub api: u16,
    /// A controller's Raft port.
    pub raft: u16,
    /// A controller's port for joining hosts.
    pub join: u16,
    /// An agent's port, for commands from the leader.
    pub agent: u16,
}

impl Default for Ports {
    fn default() -> Self {
        Self { api: 7400, raft: 7401, join: 7402, agent: 7410 }
    }
}

impl Ports {
    /// Why the ports are invalid, as a message for an operator; `None` if they are valid.
    pub fn problem(&self) -> Option<String> {
        let ports = [self.api, self.raft, self.join, self.agent];
        if ports.contains(&0) {
            return Some("a port is 0; give each a number from 1 to 65535".into());
        }
        let twice = ports.iter().enumerate().find(|(i, port)| ports[..*i].contains(port));
        twice.map(|(_, port)| format!("the port {port} is given twice; each service needs its own"))
    }
}
