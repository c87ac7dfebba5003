//! Sets up logins, tokens and an image for a cluster's REST API and web console.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use bellwether_proto::v1;
use bellwether_proto::v1::users_client::UsersClient;

use crate::{Cluster, boot_image, wait_for};

const READY: Duration = Duration::from_secs(30);

impl Cluster {
    /// The certificate of the cluster's CA.
    pub fn ca_file(&self) -> PathBuf {
        self.nodes()[0].controller_dir().join("ca.pem")
    }

    /// Waits until every controller serves the console, and the cluster can store users.
    pub async fn wait_for_web(&self) -> Result<()> {
        wait_for("the controllers to report their web addresses", READY, async || {
            let status = self.admin().status().await?;
            Ok(status.controllers.iter().all(|it| !it.web_url.is_empty()).then_some(()))
        })
        .await
    }

    /// Creates an API token, and returns its secret.
    pub async fn token(&self, name: &str, role: &str) -> Result<String> {
        self.wait_for_web().await?;
        let request =
            v1::CreateTokenRequest { name: name.into(), role: role.into(), ..Default::default() };
        let call = |channel| {
            let request = request.clone();
            async move { UsersClient::new(channel).create_token(request).await }
        };
        Ok(self.admin().ask_over(call).await?.token)
    }

    /// Creates a local user, and returns their generated password.
    pub async fn user(&self, name: &str, role: &str) -> Result<String> {
        self.wait_for_web().await?;
        let request =
            v1::CreateUserRequest { name: name.into(), role: role.into(), ..Default::default() };
        let call = |channel| {
            let request = request.clone();
            async move { UsersClient::new(channel).create_user(request).await }
        };
        Ok(self.admin().ask_over(call).await?.password)
    }

    /// Imports an image of the test guest.
    pub async fn boot_image(&self, name: &str) -> Result<()> {
        let guest = &self.binaries().guest;
        let elf = std::fs::read(guest).with_context(|| format!("read {}", guest.display()))?;
        let path = self.root().join(format!("{name}.raw"));
        std::fs::write(&path, boot_image::build(&elf)?).context("write the guest's image")?;
        self.bell().text(&["image", "import", &path.to_string_lossy(), "--name", name]).await?;
        Ok(())
    }
}
