//! `bell login`, `logout`, `whoami`, `user`, `role`, `token` and `certificate`.

mod credentials;
mod login;
mod pin;
mod role;
mod secret;
mod user;

use bellwether_proto::v1;
use tonic::{Response, Status};

pub use self::credentials::{certificate, token};
pub use self::login::{login, logout, whoami};
pub use self::role::role;
pub use self::secret::read_secret;
pub use self::user::user;
use crate::client::{Cluster, Service, Sessions};
use crate::exit::{Exit, Failure, Subject, ends_with_remedy};
use crate::output::local;

pub async fn current_session(cluster: &Cluster) -> Result<v1::Session, Failure> {
    let call = async |mut api: Sessions| api.get_session(v1::SessionRequest {}).await;
    query(cluster, "show the session", call).await
}

async fn query<S: Service, T>(
    cluster: &Cluster,
    what: &str,
    call: impl AsyncFn(S) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    cluster.query(what, &Subject::Cluster, call).await
}

async fn change<S: Service, T>(
    cluster: &Cluster,
    what: &str,
    call: impl AsyncFn(S) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    cluster.change(what, &Subject::Cluster, call).await.map_err(|failure| match failure.exit {
        Exit::Unknown => failure.remedy("check `bell audit list` before you retry"),
        // The cluster's message already ends with a remedy. Drop the default remedy, which is about VMs.
        _ if ends_with_remedy(&failure.message) => Failure { remedy: None, ..failure },
        _ => failure,
    })
}

fn time_or_dash(at_ms: u64) -> String {
    if at_ms == 0 { "-".to_owned() } else { local(at_ms) }
}

fn scope(pool: &str) -> String {
    if pool.is_empty() { "the cluster".to_owned() } else { format!("pool {pool}") }
}

fn roles(grants: &[v1::RoleGrant]) -> String {
    let role = |grant: &v1::RoleGrant| format!("{} on {}", grant.role, scope(&grant.pool));
    if grants.is_empty() {
        "none".to_owned()
    } else {
        grants.iter().map(role).collect::<Vec<_>>().join(", ")
    }
}

/// Refuses features whose fields a leader would silently ignore below this cluster version.
pub async fn require_version(
    cluster: &Cluster,
    version: u32,
    features: &str,
    are_used: bool,
) -> Result<(), Failure> {
    if are_used && current_session(cluster).await?.cluster_version < version {
        let message = format!("{features} need cluster version {version}");
        return Err(
            Failure::new(crate::exit::Exit::Conflict, message).remedy("upgrade all controllers")
        );
    }
    Ok(())
}
