//! The web console's address and the first login.

use std::time::Duration;

use bellwether_proto::v1;
use tokio::time::{Instant, sleep};

use super::admin::ADMIN_NAME;
use crate::client::{Cluster, RETRY_INTERVAL, Users};
use crate::commands::cluster::cluster_status;
use crate::exit::{Failure, Subject};

/// How long to wait for the console's address. A controller reports it as soon as it listens.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Console {
    /// The web console's URL, or `None` if the controller cannot serve the console.
    pub url: Option<String>,
    /// The password of the user `admin`, if this run created that user.
    pub password: Option<String>,
}

/// Creates the first user of a cluster that is being set up.
pub async fn prepare(cluster: &Cluster, controller: u64, is_new: bool) -> Result<Console, Failure> {
    let url = url(cluster, controller).await?;
    let call = async |mut client: Users| client.list_users(v1::ListUsersRequest {}).await;
    if !is_new || !cluster.query("list the users", &Subject::Cluster, call).await?.users.is_empty()
    {
        return Ok(Console { url, password: None });
    }
    let request = v1::CreateUserRequest {
        name: ADMIN_NAME.into(),
        role: "admin".into(),
        ..Default::default()
    };
    let call = async |mut client: Users| client.create_user(request.clone()).await;
    let created = cluster.change("create the first user", &Subject::Cluster, call).await?;
    Ok(Console { url, password: Some(created.password) })
}

async fn url(cluster: &Cluster, controller: u64) -> Result<Option<String>, Failure> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let all = cluster_status(cluster).await?.controllers.into_iter();
        let mut own =
            all.filter(|it| it.member.as_ref().is_some_and(|member| member.id == controller));
        match own.next().map(|it| it.web_url).filter(|url| !url.is_empty()) {
            None if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            url => return Ok(url),
        }
    }
}

impl Console {
    /// Lines for the summary of `bell setup`.
    pub fn describe(&self, bell: &str) -> String {
        let url = self.url.as_deref().unwrap_or("not served; the controller's log says why");
        let login = match &self.password {
            Some(password) => format!("{ADMIN_NAME}, password {password} (shown only now)"),
            None => {
                format!("see `{bell}user list`; `{bell}user password NAME` sets a new password")
            }
        };
        format!("  web console    {url}\n  login          {login}\n")
    }
}
