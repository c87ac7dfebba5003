//! Renders paired sites. [`Table`] and [`Sheet`] escape any text that comes from the other site.

use std::collections::BTreeMap;

use bellwether_proto::v1;
use bellwether_types::size::describe;

use super::backup::unless_zero;
use super::table::{Sheet, Table, or_dash};
use super::time::{ago, duration_us};

pub fn sites(sites: &[v1::Site]) -> Table {
    let header = ["NAME", "STATE", "ROUND TRIP", "OUTGOING", "INCOMING", "STORED HERE", "NOTE"];
    let mut table = Table::new(&header);
    for site in sites {
        table.row(vec![
            site.name.clone(),
            state(site).to_owned(),
            or_dash(&unless_zero(site.round_trip_us, duration_us)),
            site.outgoing.len().to_string(),
            site.incoming.len().to_string(),
            usage(site),
            site.problem.clone(),
        ]);
    }
    table
}

pub fn site(site: &v1::Site, now_ms: u64) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("Site", &site.name)
        .add("Cluster ID", &site.cluster_id)
        .add("Addresses", site.addresses.join(", "))
        .add("State", state(site))
        .add("Problem", &site.problem)
        .add("Last seen", unless_zero(site.heard_ms, |at_ms| ago(at_ms, now_ms)))
        .add("Round trip", unless_zero(site.round_trip_us, duration_us))
        .add("Stored here", usage(site))
        .add("Limit", unless_zero(site.bytes_per_s, rate))
        .add("Storages", mappings(&site.storages))
        .add("Networks", mappings(&site.networks))
        .add("Other networks", if site.only_mapped_networks { "refused" } else { "" })
        .add("Outgoing", site.outgoing.join(", "))
        .add("Incoming", site.incoming.join(", "));
    sheet.render()
}

const fn state(site: &v1::Site) -> &'static str {
    if site.reachable { "reachable" } else { "unreachable" }
}

fn usage(site: &v1::Site) -> String {
    let quota = unless_zero(site.quota_bytes, |quota| format!(" of {}", describe(quota)));
    describe(site.used_bytes) + &quota
}

pub(super) fn rate(bytes_per_s: u64) -> String {
    describe(bytes_per_s) + "/s"
}

pub(super) fn mappings(names: &BTreeMap<String, String>) -> String {
    names.iter().map(|(from, to)| format!("{from}={to}")).collect::<Vec<_>>().join(", ")
}
