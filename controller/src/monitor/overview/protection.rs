//! Overview findings about backup policies, repositories, other sites and notifications.

use std::sync::Arc;

use bellwether_core::state::Level::{Error, Warn};
use bellwether_proto::v1::Attention;

use super::{item, offering};
use crate::backup::health::{self, Health};
use crate::base::controller::Controller;
use crate::dr::link::contact;

pub fn backups(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, mut items) = (controller.state(), Vec::new());
    for (name, policy) in &state.backups.policies {
        let (level, text) = match (&policy.backups.last_error, &policy.verifications.last_error) {
            (Some(error), _) => {
                (Error, format!("The last run of backup policy {name} failed: {error}"))
            }
            _ if health::is_overdue(policy) => (Warn, format!("Backup policy {name} is overdue.")),
            (_, Some(error)) => {
                (Warn, format!("The last verification of backup policy {name} failed: {error}"))
            }
            _ => {
                let Some(error) = policy.tests.as_ref().and_then(|it| it.last_error.as_ref())
                else {
                    continue;
                };
                (Warn, format!("The last restore test of backup policy {name} failed: {error}"))
            }
        };
        let remedy = format!("See `bell backup policy show {name}` and `bell backup status`.");
        items.push(offering(
            if level == Error { "run-policy" } else { "" },
            item(level, "backup", name, text, remedy),
        ));
    }
    for (name, repository) in &state.backups.repositories {
        let health = health::of_repository(controller, repository);
        if matches!(health, Health::Unreachable(_) | Health::VerificationFailed(_)) {
            let text = format!("Repository {name} is {}: {}", health.as_str(), health.problem());
            let remedy = format!("Fix the cause, then run `bell backup verify --repo {name}`.");
            items.push(offering("verify-repository", item(Error, "backup", name, text, remedy)));
        }
        let damaged = health::damaged_backups(repository);
        if damaged > 0 {
            let text = format!("Repository {name} has damaged backups: {damaged}.");
            let remedy = format!(
                "Back up the affected VMs again; see `bell backup list --repo {name}`. Once the backups are deleted \
                 or repaired, run `bell backup verify --repo {name}`."
            );
            items.push(item(Error, "backup", name, text, remedy));
        }
    }
    items
}

pub fn sites(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, mut items) = (controller.state(), Vec::new());
    for site in state.dr.sites.values() {
        let name = &site.name;
        if let Some(problem) = contact(controller, site.id).problem {
            let text = format!("Site {name} is unreachable: {problem}");
            let remedy =
                format!("Check the link and its controllers; see `bell site show {name}`.");
            items.push(item(Error, "site", name, text, remedy));
        }
    }
    let missed = state.dr.replications.values().filter(|it| it.is_rpo_missed && !it.is_paused);
    let paused = state.dr.replications.values().filter(|it| it.is_paused);
    let groups = [
        (
            Error,
            "The RPO is missed",
            "`bell replication status` says why. Give the link more bandwidth, or raise the RPO.",
            Vec::from_iter(missed),
        ),
        (Warn, "Replication is paused", "Run `bell replication resume`.", Vec::from_iter(paused)),
    ];
    for (level, what, remedy, replications) in groups {
        let (name, text) = match replications[..] {
            [] => continue,
            [one] => (one.name.as_str(), format!("{what} for {}.", one.name)),
            [first, ..] => {
                ("", format!("{what} for {} and {} more.", first.name, replications.len() - 1))
            }
        };
        items.push(offering(
            if level == Warn && !name.is_empty() { "resume-replication" } else { "" },
            item(level, "replication", name, text, remedy.into()),
        ));
    }
    items
}

pub fn notifications(controller: &Arc<Controller>) -> Vec<Attention> {
    let failing = crate::notify::failing(controller).into_iter().map(|(name, pending, error)| {
        let text = format!("Notifications to {name} fail, with {pending} waiting: {error}");
        let remedy = format!("Fix the target or its server, then run `bell notify test {name}`.");
        offering("test-notification", item(Warn, "cluster", &name, text, remedy))
    });
    failing.collect()
}
