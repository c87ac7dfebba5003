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
/// The files that `bell apply` gets. Each resource of the provider gets twice as many plans.
const DEFAULT_ROUNDS: u64 = 3;
/// With `BELLWETHER_SEED`. A longer run begins like a shorter one.
const CHOSEN_ROUNDS: u64 = 8;

fn is_heads(rng: &mut Rng) -> bool {
    rng.below(2) == 0
}

fn pick<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
    &all[rng.below(all.len() as u64) as usize]
}

/// One of the values of a JSON list.
fn one_of(rng: &mut Rng, all: Value) -> Value {
    pick(rng, all.as_array().expect("the values are a list")).clone()
}

#[test]
fn in_process_random_plans_change_exactly_what_they_show() {
    own_network::in_a_network_of_its_own(
        "in_process_random_plans_change_exactly_what_they_show",
        || {
            for words in ["link set lo up", "link add br1 type bridge"] {
                own_network::run(std::process::Command::new("ip").args(words.split(' ')));
            }
            let (seed, rounds) = match std::env::var("BELLWETHER_SEED") {
                Ok(seed) => (seed.parse().unwrap(), CHOSEN_ROUNDS),
                Err(_) => (DEFAULT_SEED, DEFAULT_ROUNDS),
            };
            println!("BELLWETHER_SEED={seed}");
            tokio::runtime::Runtime::new().unwrap().block_on(run(seed, rounds)).unwrap();
        },
    );
}

async fn run(seed: u64, rounds: u64) -> Result<()> {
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
    tokio::task::spawn_blocking(move || provider::run(&settings, seed, 2 * rounds))
        .await?
        .context("the provider")?;
    file::run(&site, &token, seed, rounds).await.context("bell apply")?;
    site.cluster.finish()
}
