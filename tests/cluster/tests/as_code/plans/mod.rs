//! A client does what it showed: random plans of the provider and of `bell apply`, on a cluster that others change too.

mod file;
mod provider;

use anyhow::{Context, Result};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::torture::Rng;
use bellwether_test_support::own_network;
use serde_json::{Value, json};

const DEFAULT_SEED: u64 = 1;

fn is_heads(rng: &mut Rng) -> bool {
    rng.below(2) == 0
}

fn pick<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
    &all[rng.below(all.len() as u64) as usize]
}

/// One of the values of a JSON list.
fn one_of(rng: &mut Rng, all: Value) -> Value {
    pick(rng, all.as_array().unwrap()).clone()
}

#[test]
fn in_process_random_plans_change_exactly_what_they_show() {
    own_network::in_a_network_of_its_own(
        "in_process_random_plans_change_exactly_what_they_show",
        || {
            for words in ["link set lo up", "link add br1 type bridge"] {
                own_network::run(std::process::Command::new("ip").args(words.split(' ')));
            }
            let seed =
                std::env::var("BELLWETHER_SEED").map_or(DEFAULT_SEED, |it| it.parse().unwrap());
            println!("BELLWETHER_SEED={seed}");
            tokio::runtime::Runtime::new().unwrap().block_on(run(seed)).unwrap();
        },
    );
}

async fn run(seed: u64) -> Result<()> {
    // The agent only creates the files of disks. No guest runs.
    let options = Options {
        in_process: Some(bellwether_controller::program::run_in_process),
        manage_networks: false,
        ..Options::patient(1)
    };
    let site = Site::start(options).await?;
    site.cluster.wait_for_web().await?;
    site.bell("network create lan --kind bridge --bridge br0").await?;
    site.bell("network create dmz --kind bridge --bridge br1").await?;
    let token = site.cluster.token("plans", "admin").await?;
    let settings = json!({
        "servers": [site.cluster.nodes()[0].web_url()], "token": token, "ca_file": site.cluster.ca_file(),
    });
    tokio::task::spawn_blocking(move || provider::run(&settings, Rng::new(seed)))
        .await?
        .context("the provider")?;
    file::run(&site, &token, Rng::new(seed)).await.context("bell apply")?;
    site.cluster.finish()
}
