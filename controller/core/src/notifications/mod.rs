//! Notification targets, and the progress of delivering events to each.
//!
//! ```text
//!   event log:   oldest ......... cursor | undelivered or not selected ......... newest
//!                  |                ^
//!                  |                 \-- Delivered: the leader has sent a batch
//!                  \-- leaves the log: if it was undelivered, it counts as dropped
//! ```
//!
//! The cursor moves after a batch has been accepted, so a new leader may repeat a batch but skips none. The fields of
//! the settings mean the same as in `proto/proto/monitor.proto`.

pub(crate) mod apply;
pub mod mail;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::VmId;
use bellwether_types::text::excerpt;

use crate::access::directories::{ServerSecret, check_ca, check_list, check_required, check_text};
use crate::command::{Rejection, in_field};
use crate::state::{Event, Level, State};
use crate::storage::catalog::check_name;

pub const TARGETS_MAX: usize = 32;
const RECIPIENTS_MAX: usize = 32;
const HEADERS_MAX: usize = 16;
const FILTER_NAMES_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Notifications {
    pub targets: BTreeMap<String, Target>,
    /// The controllers whose loss has been announced.
    pub lost_controllers: BTreeSet<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    pub settings: TargetSettings,
    pub delivery: Delivery,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TargetSettings {
    pub channel: Channel,
    pub ca_pem: String,
    pub filter: EventFilter,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Channel {
    Webhook(WebhookSettings),
    Mail(MailSettings),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WebhookSettings {
    pub url: ServerSecret,
    pub secret: ServerSecret,
    /// Each is `Name: value`.
    pub headers: Vec<ServerSecret>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MailSettings {
    pub server: String,
    pub insecure: bool,
    pub user: String,
    pub password: ServerSecret,
    pub from: String,
    pub to: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventFilter {
    pub level: Level,
    pub nodes: Vec<String>,
    pub vm_ids: BTreeSet<VmId>,
    /// The selected VM names that have not been resolved to IDs yet; see `backup/references.rs`.
    pub vms: Vec<String>,
    pub pools: Vec<String>,
    pub text: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Delivery {
    /// The delivery position: every event up to this sequence number has been delivered or skipped.
    pub cursor: u64,
    /// The number of events that were removed from the event log before they could be delivered. `dropped_reported` is
    /// how many of them the target was told about.
    pub dropped: u64,
    pub dropped_reported: u64,
    /// When the last batch was accepted; 0 if none was.
    pub sent_at: u64,
    /// The first failure since `sent_at`.
    pub error: Option<String>,
    /// When a failure last raised an event.
    pub warned_at: Option<u64>,
    /// The incidents of which a mail has told, and whose end is still to be mailed.
    pub reported: BTreeSet<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "commands are few and short-lived")]
pub enum NotificationChange {
    Set {
        name: String,
        settings: TargetSettings,
    },
    Delete {
        name: String,
    },
    /// The target has accepted the events up to `cursor`, and has been told that `dropped` events were dropped in
    /// total.
    Delivered {
        name: String,
        cursor: u64,
        dropped: u64,
        /// Replaces [`Delivery::reported`].
        reported: BTreeSet<u64>,
    },
    Failed {
        name: String,
        error: String,
    },
    /// Raises an event that a supplied certificate expires soon, or has expired.
    WarnOfCertificate {
        text: String,
    },
    /// Raises an event that a controller is lost or is back, unless the last event about it said the same.
    NoteController {
        id: u64,
        is_reachable: bool,
    },
}

impl Notifications {
    pub fn get(&self, name: &str) -> Result<&Target, Rejection> {
        self.targets.get(name).ok_or_else(|| {
            let name = excerpt(name);
            Rejection::not_found(format!(
                "there is no notification target `{name}`; see `bell notify list`"
            ))
        })
    }

    /// Checks that a target can be stored under this name. The syntax of addresses is not checked here; the leader does
    /// that before it proposes the change.
    pub fn check(&self, name: &str, settings: &TargetSettings) -> Result<(), Rejection> {
        check_name("notification target", name).map_err(in_field("name"))?;
        check_ca(&settings.ca_pem)?;
        settings.channel.check()?;
        settings.filter.check()?;
        if self.targets.len() < TARGETS_MAX || self.targets.contains_key(name) {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "the limit is {TARGETS_MAX} notification targets; remove one first"
            )))
        }
    }
}

impl Target {
    /// The events that are still to be delivered to this target, the oldest first.
    pub fn waiting<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Event> {
        let first = state.events.partition_point(|event| event.seq <= self.delivery.cursor);
        state.events.range(first..).filter(move |event| self.settings.filter.matches(event))
    }
}

impl Channel {
    /// Fills in empty secrets from `old`, if the server stays the same. `origin` returns the server part of a URL.
    /// Listings show only that part, so a new URL that equals the old URL's server part means "keep the old URL".
    pub fn keep_secrets(&mut self, old: &Self, origin: impl Fn(&str) -> String) {
        match (self, old) {
            (Self::Webhook(new), Self::Webhook(old)) => {
                let server = origin(&old.url.value);
                if new.url.value.is_empty() || new.url.value == server {
                    new.url.clone_from(&old.url);
                }
                if origin(&new.url.value) == server {
                    new.secret.inherit(&old.secret);
                    if new.headers.is_empty() {
                        new.headers.clone_from(&old.headers);
                    }
                }
            }
            (Self::Mail(new), Self::Mail(old))
                if (&new.server, &new.user, new.insecure)
                    == (&old.server, &old.user, old.insecure) =>
            {
                new.password.inherit(&old.password);
            }
            _ => {}
        }
    }

    pub fn has_headers(&self) -> bool {
        matches!(self, Self::Webhook(it) if !it.headers.is_empty())
    }

    fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Webhook(it) => {
                check_required("the URL", &it.url.value)?;
                let headers = Vec::from_iter(it.headers.iter().map(|header| header.value.clone()));
                check_list("headers", &headers, 0, HEADERS_MAX)?;
                check_text("the secret", &it.secret.value)
            }
            Self::Mail(it) => {
                check_required("the mail server", &it.server)?;
                check_text("the user", &it.user)?;
                check_text("the password", &it.password.value)?;
                check_required("the sender", &it.from)?;
                check_list("recipients", &it.to, 1, RECIPIENTS_MAX)
            }
        }
    }
}

impl EventFilter {
    /// Whether the filter selects this event. An event's pool is the one that its VM or disk was in at the time.
    pub fn matches(&self, event: &Event) -> bool {
        let is_about = || {
            (self.vm_ids.is_empty() && self.lists().iter().all(|(_, names)| names.is_empty()))
                || event.vm_id.is_some_and(|id| self.vm_ids.contains(&id))
                || event.node.as_ref().is_some_and(|node| self.nodes.contains(node))
                || event.vm.as_ref().is_some_and(|vm| self.vms.contains(vm))
                || (!event.pool.is_empty() && self.pools.contains(&event.pool))
        };
        event.level as u8 >= self.level as u8
            && is_about()
            && (self.text.is_empty()
                || event.text.to_lowercase().contains(&self.text.to_lowercase()))
    }

    /// Whether the filter selects all events of a VM that pass its level and its text.
    pub fn covers(&self, vm: &crate::incidents::AffectedVm) -> bool {
        !self.is_about_vms()
            || self.vm_ids.contains(&vm.id)
            || self.vms.contains(&vm.name)
            || self.pools.contains(&vm.pool)
    }

    /// Whether the filter names VMs or pools.
    fn is_about_vms(&self) -> bool {
        !(self.vm_ids.is_empty() && self.vms.is_empty() && self.pools.is_empty())
    }

    fn lists(&self) -> [(&'static str, &Vec<String>); 3] {
        [("nodes", &self.nodes), ("VMs", &self.vms), ("pools", &self.pools)]
    }

    fn check(&self) -> Result<(), Rejection> {
        for (what, names) in self.lists() {
            check_list(what, names, 0, FILTER_NAMES_MAX)?;
        }
        if self.vm_ids.len() + self.vms.len() > FILTER_NAMES_MAX {
            return Err(Rejection::invalid(format!("give at most {FILTER_NAMES_MAX} VMs")));
        }
        check_text("the text", &self.text)
    }
}
