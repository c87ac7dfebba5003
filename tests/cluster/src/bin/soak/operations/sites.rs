//! Soak operations on the pairing of the two sites: changing its bandwidth limit, and removing it and pairing again.

use anyhow::Result;
use bellwether_cluster_tests::dr::{EAST, WEST};
use bellwether_cluster_tests::sites;
use bellwether_cluster_tests::wan::Shape;

use super::Operation;
use crate::choice::{Choose, require};
use crate::compare::items;
use crate::driver::{SITE_NAMES, Scope, Soak};

const SCOPE: Scope = Scope::Replicas;

pub const OPERATIONS: &[Operation] =
    &[operation!("site set", 1, set_site), operation!("site remove and pair", 2, pair_again)];

async fn set_site(soak: &mut Soak) -> Result<()> {
    let (site, limit) = (soak.site(), soak.rng.one_of(["0", "100M"])?);
    let line = format!("site set {} --limit {limit}", SITE_NAMES[1 - site]);
    soak.step(site, line).changes_nothing().await
}

async fn pair_again(soak: &mut Soak) -> Result<()> {
    require(soak.model.vms.iter().all(|vm| !vm.is_replicated()))?;
    for site in [EAST, WEST] {
        if !items(&soak.query(site, "site list").await?).is_empty() {
            soak.command(site, &format!("site remove {}", SITE_NAMES[1 - site])).await?;
        }
    }
    soak.log(EAST, "# `bell site invite` at west, and `bell site pair` here");
    soak.pair.wan = sites::pair([EAST, WEST].map(|it| soak.pair.cluster(it)), Shape::NEAR).await?;
    soak.verify(EAST, SCOPE).await
}
