//! Warns before a certificate expires that an operator has supplied, and that the cluster therefore cannot renew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellwether_core::command::Change;
use bellwether_core::notifications::NotificationChange;
use bellwether_core::{State, version};
use bellwether_pki::Validity;
use tokio::time::Instant;

use super::DAY;
use crate::base::controller::Controller;

const DAY_MS: u64 = 86_400_000;
/// How long before its expiry a certificate is reported. A short-lived one is reported only when a quarter of its
/// lifetime is left, because tools that renew certificates do so at a third.
const WARNING_MS: u64 = 30 * DAY_MS;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A controller's `[web] certificate`. The others are CA files.
    Web,
    Directory,
    Notification,
    Repository,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Directory => "directory",
            Self::Notification => "notification",
            Self::Repository => "repository",
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Supplied {
    pub kind: Kind,
    /// The name of the controller, directory, notification target or repository.
    pub name: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

impl Supplied {
    /// A CA file is of use until its last certificate expires, since it may hold an old CA beside the new one.
    fn of_ca_file(kind: Kind, name: &str, pem: &str) -> Option<Self> {
        let last = Validity::of_each(pem).into_iter().max_by_key(|it| it.not_after)?;
        let (not_before_ms, not_after_ms) = (unix_ms(last.not_before), unix_ms(last.not_after));
        Some(Self { kind, name: name.to_owned(), not_before_ms, not_after_ms })
    }

    pub const fn has_expired(&self, now_ms: u64) -> bool {
        self.not_after_ms < now_ms
    }

    /// The problem and its remedy, if the certificate expires soon or has expired.
    pub fn warning(&self, now_ms: u64) -> Option<String> {
        let lifetime_ms = self.not_after_ms.saturating_sub(self.not_before_ms);
        let left_ms = self.not_after_ms.saturating_sub(now_ms);
        if left_ms > WARNING_MS.min(lifetime_ms / 4) {
            return None;
        }
        let when = match left_ms.div_ceil(DAY_MS) {
            _ if self.has_expired(now_ms) => "has expired".to_owned(),
            0 | 1 => "expires within a day".to_owned(),
            days => format!("expires within {days} days"),
        };
        let name = &self.name;
        let user = match self.kind {
            Kind::Web => {
                return Some(format!(
                    "the web certificate of controller {name} {when}; replace the files that `certificate` and `key` \
                     name in the section [web] of its controller.toml"
                ));
            }
            Kind::Directory => "directory",
            Kind::Notification => "notification target",
            Kind::Repository => "repository",
        };
        Some(format!("the CA certificate of {user} {name} {when}; give it a current CA file"))
    }
}

pub fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

pub fn all(state: &State) -> Vec<Supplied> {
    let mut all = Vec::new();
    for member in state.controllers.values() {
        if let Some(web) = state.auth.web_certificate(member.id) {
            all.push(Supplied {
                kind: Kind::Web,
                name: member.name.clone(),
                not_before_ms: web.not_before_ms,
                not_after_ms: web.not_after_ms,
            });
        }
    }
    for (name, directory) in &state.directories.all {
        all.extend(Supplied::of_ca_file(Kind::Directory, name, &directory.ca_pem));
    }
    for (name, target) in &state.notifications.targets {
        all.extend(Supplied::of_ca_file(Kind::Notification, name, &target.settings.ca_pem));
    }
    for (name, repository) in &state.backups.repositories {
        all.extend(Supplied::of_ca_file(Kind::Repository, name, &repository.location.s3_ca_pem));
    }
    all
}

/// Raises an event once a day for each supplied certificate that expires soon or has expired. Runs on the leader.
pub async fn watch(controller: Arc<Controller>) {
    let mut warned: BTreeMap<Supplied, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if controller.state().version < version::SUPPLIED_CERTIFICATES {
            continue;
        }
        warned.retain(|_, at| at.elapsed() < DAY);
        let certificates = all(&controller.state());
        for certificate in certificates {
            let Some(text) = certificate.warning(controller.clock.now_ms()) else { continue };
            if warned.contains_key(&certificate) {
                continue;
            }
            let change = Change::Notification(NotificationChange::WarnOfCertificate { text });
            match controller.propose(change).await {
                Ok(_) => {
                    warned.insert(certificate, Instant::now());
                }
                Err(error) => tracing::debug!(%error, "cannot warn of a certificate's expiry"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::access::directories::{Directory, LdapSettings, Source};
    use bellwether_pki::Ca;
    use bellwether_types::ClusterId;

    use super::*;

    #[test]
    fn the_warning_comes_30_days_or_a_quarter_of_the_lifetime_before_the_expiry() {
        let warning = |lifetime_days: u64, day: u64| {
            let (name, not_after_ms) = ("n1".into(), lifetime_days * DAY_MS);
            Supplied { kind: Kind::Web, name, not_before_ms: 0, not_after_ms }.warning(day * DAY_MS)
        };
        assert_eq!(warning(365, 334), None);
        assert!(warning(365, 335).unwrap().contains("controller n1 expires within 30 days"));
        assert!(warning(365, 366).unwrap().contains("has expired"));
        assert_eq!(warning(90, 61), None);
        assert!(warning(90, 68).is_some());
    }

    #[test]
    fn a_ca_file_is_watched_too() {
        let ca = Ca::create(ClusterId::from_uuid(uuid::Uuid::from_u128(1)), "corp").unwrap();
        let mut state = State::default();
        for (name, ca_pem) in [("corp", ca.certificate_pem().to_owned()), ("public", String::new())]
        {
            let source = Source::Ldap(LdapSettings::default());
            state.directories.all.insert(name.into(), Directory { source, ca_pem });
        }
        let found = all(&state);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].warning(unix_ms(SystemTime::now())), None);
        let text = found[0].warning(found[0].not_after_ms - DAY_MS).unwrap();
        assert!(text.contains("directory corp expires within a day"), "{text}");
    }
}
