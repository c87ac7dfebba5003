//! The steps and checks for a VM that is made from an image, on a named network.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_test_support::wait::retry_every;

use super::Runner;
use super::command::POLL_INTERVAL;
use crate::cluster::{self, any_well, bell, bell_json};
use crate::debian::cloud::{self, Login};

const NETWORK: &str = "default";
/// The number of new replies that prove that an SSH session is alive. The first may already have been in flight, but
/// each further one answers a new request.
const ANSWERS_THAT_PROVE_A_SESSION: u64 = 5;

/// The resources that a scenario has created, and must remove.
#[derive(Default)]
pub(super) struct CloudState {
    has_network: bool,
    images: Vec<String>,
    /// The SSH logins, oldest first.
    logins: Vec<Login>,
}

impl Runner<'_> {
    /// Ensures that the network `default` exists. It already does if the lab was set up for this scenario.
    pub(super) fn default_network(&mut self) -> Result<()> {
        let from = any_well(self.lab)?;
        let networks = bell_json(self.lab, &from, &["network", "list"])?;
        if !networks.as_array().into_iter().flatten().any(|network| network["name"] == NETWORK) {
            self.lab.note("the cluster has no network `default`; creating it");
            bell(self.lab, &from, &["network", "create", NETWORK, "--kind", "nat"])?;
        }
        self.cloud.has_network = true;
        Ok(())
    }

    pub(super) fn cloud_image(&mut self, name: &str) -> Result<()> {
        cloud::import(self.lab, name)?;
        self.cloud.images.push(name.to_owned());
        Ok(())
    }

    pub(super) fn log_in(&mut self, vm: &str, host: &str, within: Duration) -> Result<()> {
        let address = cloud::listed_address(self.lab, vm)?;
        let login = Login { vm: vm.to_owned(), host: host.to_owned() };
        self.cloud.logins.push(login.clone());
        retry_every(POLL_INTERVAL, &format!("a login at {address}"), within, || {
            login.open(self.lab, &address, within).map(Some)
        })
    }

    /// The latest login to a VM.
    pub(super) fn login(&self, vm: &str) -> Result<&Login> {
        let login = self.cloud.logins.iter().rfind(|login| login.vm == vm);
        login.with_context(|| format!("this needs an earlier `expect login to {vm} from HOST`"))
    }

    pub(super) fn login_answers(&self, vm: &str, within: Duration) -> Result<()> {
        let login = self.login(vm)?;
        let wanted = login.answers(self.lab)? + ANSWERS_THAT_PROVE_A_SESSION;
        retry_every(POLL_INTERVAL, "new answers of the session", within, || {
            Ok((login.answers(self.lab)? >= wanted).then_some(()))
        })
    }

    pub(super) fn gateway_moved(
        &mut self,
        network: &str,
        from: &str,
        within: Duration,
    ) -> Result<()> {
        retry_every(POLL_INTERVAL, "the gateway to move", within, || {
            ensure!(cluster::gateway(self.lab, network)? != from, "it is still on {from}");
            Ok(Some(()))
        })
    }

    /// Removes the logins, images and network. Call this after the VMs are deleted, because a network that is in use
    /// cannot be removed.
    pub(super) fn clear_cloud(&mut self) -> Result<()> {
        let CloudState { has_network, images, logins } = std::mem::take(&mut self.cloud);
        let from = any_well(self.lab)?;
        let run = |words: &[&str]| bell(self.lab, &from, words).map(drop);
        let closed = logins.iter().map(|login| login.close(self.lab));
        let images = images.iter().map(|image| run(&["image", "delete", image, "--yes"]));
        let network = has_network.then(|| run(&["network", "delete", NETWORK]));
        closed.chain(images).chain(network).fold(Ok(()), Result::and)
    }
}
