//! The address filter, from `bell apply` and the provider to the rules in the agent's kernel.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::backup::Site;
use bellwether_test_support::own_network;
use serde_json::{Value, json};
use terraform_provider_bellwether::api::Api;
use terraform_provider_bellwether::kinds::KINDS;
use terraform_provider_bellwether::lifecycle::{self, Change};

const NETWORK: &str =
    "[[networks]]\nname = \"lan\"\nkind = \"isolated\"\nsubnet = \"10.20.0.0/24\"\n";
const FILTER: &str = "filter_addresses = true\naddress_exceptions = [{ vm = \"web\", addresses = \"10.20.0.200\" }]\n";

#[test]
#[ignore = "needs root and the network programs"]
fn an_address_filter_reaches_the_rules_of_the_agent() {
    own_network::in_a_network_of_its_own(
        "an_address_filter_reaches_the_rules_of_the_agent",
        || {
            own_network::run(Command::new("ip").args(["link", "set", "lo", "up"]));
            tokio::runtime::Runtime::new().unwrap().block_on(run()).unwrap();
        },
    );
}

async fn run() -> Result<()> {
    let site = Site::start(Options::patient(1)).await?;
    site.cluster.wait_for_web().await?;
    let kernel = site.cluster.guest("any")?.kernel;
    let vm = format!(
        "[[vms]]\nname = \"web\"\nmemory = 64\nkernel = {kernel:?}\nnics = [{{ network = \"lan\" }}]\n"
    );
    let file = site.cluster.root().join("site.toml");
    let apply = format!("apply -f {} --yes", file.display());
    std::fs::write(&file, format!("{NETWORK}{FILTER}{vm}"))?;
    site.bell(&apply).await?;
    let loaded = rules()?;
    for text in ["jump sources", "meta protocol ip6 drop", "10.20.0.200"] {
        ensure!(loaded.contains(text), "`{text}` is missing from {loaded}");
    }
    std::fs::write(&file, format!("{NETWORK}{vm}"))?;
    let again = site.bell(&apply).await?;
    ensure!(again["changes"] == json!([]), "a file without the filter's keys leads to {again}");

    let token = site.cluster.token("filter", "admin").await?;
    let settings = json!({
        "servers": [site.cluster.nodes()[0].web_url()], "token": token, "ca_file": site.cluster.ca_file(),
    });
    tokio::task::spawn_blocking(move || change_with_provider(&settings)).await??;
    // This also ends the network's DHCP server.
    site.bell("vm delete web --yes").await?;
    site.bell("network delete lan --yes").await?;
    site.cluster.finish()
}

fn change_with_provider(settings: &Value) -> Result<()> {
    let api = Api::new(settings)?;
    set(&api, "bellwether_network", "firewall", json!(["in,accept"]))?;
    ensure!(rules()?.contains("10.20.0.200"), "another change has reset the filter");
    let exceptions = json!([{ "vm": "web", "addresses": "10.20.0.201" }]);
    set(&api, "bellwether_address_exceptions", "exceptions", exceptions)?;
    let loaded = rules()?;
    ensure!(loaded.contains("10.20.0.201") && !loaded.contains("10.20.0.200"), "{loaded}");
    set(&api, "bellwether_network", "filter_addresses", json!(false))?;
    ensure!(!rules()?.contains("jump sources"), "the filter is still on");
    Ok(())
}

/// Imports the resource `lan`, and changes one attribute without leaving drift.
fn set(api: &Api, kind: &str, attribute: &str, value: Value) -> Result<()> {
    let kind = KINDS.iter().find(|it| it.0 == kind).context("no such kind")?.1;
    let prior = lifecycle::read(kind, api, &json!({ "id": "lan" }))?;
    let mut next = prior.clone();
    next[attribute] = value;
    let config = next.clone();
    let mut state = Value::Null;
    Change { kind, api, prior, next, config, is_announced: false }
        .apply(&mut state, &mut Vec::new())?;
    let refreshed = lifecycle::read(kind, api, &state)?;
    ensure!(refreshed == state, "{state} has become {refreshed}");
    Ok(())
}

fn rules() -> Result<String> {
    let output =
        Command::new("sh").args(["-c", "PATH=$PATH:/usr/sbin nft list ruleset"]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}
