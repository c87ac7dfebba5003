//! Certificate maintenance: issues administrator certificates, renews certificates, and warns before they expire.
//!
//! Expiry dates are read in a TLS handshake with each member, so they are those of the certificates in use.

pub mod renewal;
pub mod supplied;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use bellwether_core::State;
use bellwether_member::CERTIFICATE_DAYS;
use bellwether_pki::{Ca, IdentityFiles, ServerIdentity, TrustedCas, Validity, days_to_renewal};
use futures::{StreamExt, future, stream};

use crate::base::controller::Controller;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
pub(crate) const NO_CA_KEY: &str = "the leader lacks the CA's key; copy `ca-key.pem` from another controller's data \
    directory, and restart it";

/// The CA of the cluster, which every controller has.
pub fn cluster_ca(data_dir: &Path) -> anyhow::Result<Ca> {
    Ca::load(data_dir).with_context(|| {
        format!("load the CA from the controller data directory {}", data_dir.display())
    })
}

/// Renews this controller's own certificate, even if it has expired.
pub fn renew_own(data_dir: &Path) -> anyhow::Result<IdentityFiles> {
    let ca = cluster_ca(data_dir)?;
    IdentityFiles::renew_with(&ca, data_dir, five_years()).context("renew the certificate")
}

/// Renews any certificate that the cluster's CA has issued, and returns the new one in PEM.
pub fn renewed(data_dir: &Path, certificate: &Path) -> anyhow::Result<String> {
    let old = bellwether_input::read_text(certificate)
        .with_context(|| format!("read {}", certificate.display()))?;
    let own = cluster_ca(data_dir)?;
    // Sign with the CA that issued the old certificate, because during a rotation its holder may trust only that CA.
    let issuer = TrustedCas::load(data_dir)?.signer_of(&old);
    let new = issuer.unwrap_or(own).renew(&old, five_years());
    Ok(new.with_context(|| format!("renew {}", certificate.display()))?.pem().to_owned())
}

pub(crate) fn five_years() -> Validity {
    Validity::days(SystemTime::now(), CERTIFICATE_DAYS)
}

/// How many members are queried concurrently. A member that is down takes a while to time out.
const CONCURRENT_CALLS_MAX: usize = 64;

/// A member whose certificate expires soon or has expired.
pub struct Expiring {
    pub name: String,
    pub problem: String,
    /// The problem and its remedy.
    pub text: String,
}

/// The reachable members whose certificates expire soon or have expired.
pub async fn expiring(controller: &Controller) -> Vec<Expiring> {
    let now = UNIX_EPOCH + Duration::from_millis(controller.clock.now_ms());
    let members = members(&controller.state());
    let asked = members.into_iter().map(|member| ask(controller, member, now));
    stream::iter(asked).buffered(CONCURRENT_CALLS_MAX).filter_map(future::ready).collect().await
}

async fn ask(controller: &Controller, member: Member, now: SystemTime) -> Option<Expiring> {
    let Member { name, server, address, port } = member;
    match controller.links.certificate_end(server, &address, port).await {
        Ok(end) => judge(name, server, end, now),
        Err(error) => {
            tracing::debug!(
                name,
                error = error.to_string(),
                "cannot read the member's certificate"
            );
            None
        }
    }
}

struct Member {
    name: String,
    server: ServerIdentity,
    address: String,
    port: u16,
}

/// The members whose certificates are checked. This includes nodes that are not online, because an agent with an
/// expired certificate cannot connect and so appears offline.
fn members(state: &State) -> Vec<Member> {
    let controllers = state.controllers.values().map(|member| Member {
        name: member.name.clone(),
        server: ServerIdentity::Controller(member.id),
        address: member.address.clone(),
        port: member.ports.api,
    });
    let agents = state.nodes.values().map(|node| Member {
        name: node.name.clone(),
        server: ServerIdentity::Agent(node.id.0),
        address: node.address.clone(),
        port: node.agent_port,
    });
    controllers.chain(agents).collect()
}

fn judge(
    name: String,
    server: ServerIdentity,
    end: SystemTime,
    now: SystemTime,
) -> Option<Expiring> {
    let days = days_to_renewal(end, now)?;
    let whose = match server {
        ServerIdentity::Agent(_) => "agent",
        ServerIdentity::Controller(_) | ServerIdentity::AnyController => "controller",
    };
    let what = if end < now {
        format!("has expired, so the {whose} cannot connect to the cluster")
    } else {
        format!("expires in {days} days, after which the {whose} cannot connect to the cluster")
    };
    let remedy = "see `bellwether-controller renew --help`, or `bell cluster rotate-ca --help` if the CA expires too";
    let problem = format!("the {whose}'s certificate {what}");
    Some(Expiring { name, text: format!("{problem}: {remedy}"), problem })
}

/// Logs a warning once a day for each certificate that is about to expire or has expired. Runs on the leader.
pub async fn watch(controller: Arc<Controller>) {
    let mut days = tokio::time::interval(DAY);
    loop {
        days.tick().await;
        for Expiring { name, text, .. } in expiring(&controller).await {
            tracing::warn!(name, "{text}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_reported_90_days_before_it_expires() {
        let now = UNIX_EPOCH + 20_000 * DAY;
        let text = |end| judge("n1".into(), ServerIdentity::Agent(1), end, now).map(|it| it.text);
        assert!(text(now + 89 * DAY).unwrap().contains("agent's certificate expires in 89 days"));
        assert!(text(now).unwrap().contains("in 0 days"));
        assert!(text(now - DAY).unwrap().contains("agent's certificate has expired"));
        assert_eq!(text(now + 91 * DAY), None);
    }
}
