//! Reads Ceph's JSON output into a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::storage::ceph::snapshot::{
    DATA_POOL, Data, METADATA_POOL, Osd, Pool, Snapshot,
};
use bellwether_types::NodeId;
use bellwether_types::ceph::{FILE_SYSTEM, node_of};
use serde_json::Value;

use super::commands::Monitors;
use crate::base::error::Error;

/// The last two are the manager's, before and since Ceph 17.
const POOLS: [&str; 4] = [DATA_POOL, METADATA_POOL, "device_health_metrics", ".mgr"];
/// CRUSH weights are in units of 2^-16 TiB.
const WEIGHT_BYTES: u64 = 1 << 24;
const FILE_BYTES_DEFAULT: u64 = 1 << 40;
/// `CEPH_MDSMAP_ALLOW_STANDBY_REPLAY` in the flags of a file system.
const STANDBY_REPLAY: u64 = 1 << 5;
/// These checks mean that nothing can be written, so they count even if they are muted.
const STOPS_WRITES: [&str; 2] = ["OSD_FULL", "MDS_READ_ONLY"];

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// Ceph leaves out counters that are 0.
fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn host(named: &Value) -> Option<NodeId> {
    node_of(text(&named["name"]))
}

pub async fn read(monitors: &Monitors) -> Result<Snapshot, Error> {
    let ask = |words| monitors.ask::<Value>(words);
    let (status, osd_map, crush, monitor_map, file_systems, space, versions) = tokio::try_join!(
        ask("status"),
        ask("osd dump"),
        ask("osd crush dump"),
        ask("mon dump"),
        ask("fs dump"),
        ask("df"),
        ask("versions")
    )?;
    let file_system = own_file_system(&file_systems);
    let servers = responsive_servers(file_system, &file_systems);
    let space = &find(&space["pools"], "name", DATA_POOL)["stats"];
    let data_pool = find(&osd_map["pools"], "pool_name", DATA_POOL);
    let count = |name: &str| number(&status["pgmap"][name]);
    Ok(Snapshot {
        monitors: items(&monitor_map["mons"]).filter_map(host).collect(),
        quorum: items(&status["quorum_names"]).filter_map(|it| node_of(text(it))).collect(),
        osds: osds(&osd_map, &crush),
        pools: pools(&osd_map),
        groups: number(&data_pool["pg_num_target"]) as u32,
        has_file_system: number(&file_system["max_file_size"]) > FILE_BYTES_DEFAULT,
        is_reconnecting: servers.iter().any(|it| it["state"] == "up:reconnect"),
        has_active_mds: servers.iter().any(|it| it["state"] == "up:active"),
        mds: servers.into_iter().filter_map(host).collect(),
        lacks_standby_replay: number(&file_system["flags"]) & STANDBY_REPLAY == 0,
        mds_versions: entries(&versions["mds"]).count(),
        releases: releases(&versions),
        osd_release_min: text(&osd_map["require_osd_release"]).into(),
        monitor_release_min: number(&monitor_map["min_mon_release"]),
        held: held_nodes(&osd_map),
        data: worst_data(&status),
        checks: checks(&status).map(|(code, _)| code.clone()).collect(),
        has_error: checks(&status).any(|(code, check)| is_error(code, check)),
        used_bytes: number(&space["stored"]),
        free_bytes: number(&space["max_avail"]),
        objects: count("degraded_total").max(count("misplaced_total")),
        objects_to_move: count("degraded_objects") + count("misplaced_objects"),
        rebuild_bytes_per_s: count("recovering_bytes_per_sec"),
    })
}

/// The item of `list` whose `key` is `name`, or null.
fn find<'a>(list: &'a Value, key: &str, name: &str) -> &'a Value {
    items(list).find(|item| item[key] == name).unwrap_or(&Value::Null)
}

fn own_file_system(file_systems: &Value) -> &Value {
    for file_system in items(&file_systems["filesystems"]) {
        let map = &file_system["mdsmap"];
        if map["fs_name"] == FILE_SYSTEM {
            return map;
        }
    }
    &Value::Null
}

/// The metadata servers of the file system and the standbys, without those that lag.
fn responsive_servers<'a>(file_system: &'a Value, file_systems: &'a Value) -> Vec<&'a Value> {
    let mut servers = Vec::new();
    for (_, server) in entries(&file_system["info"]) {
        servers.push(server);
    }
    servers.extend(items(&file_systems["standbys"]));
    servers.retain(|server| server["laggy_since"].is_null());
    servers
}

fn pools(osd_map: &Value) -> BTreeMap<String, Pool> {
    let mut pools = BTreeMap::new();
    for pool in items(&osd_map["pools"]) {
        let name = text(&pool["pool_name"]);
        if POOLS.contains(&name) {
            let copies = number(&pool["size"]) as u32;
            let copies_min = number(&pool["min_size"]) as u32;
            pools.insert(name.to_owned(), Pool { copies, copies_min });
        }
    }
    pools
}

/// The nodes that have the flag `noout`.
fn held_nodes(osd_map: &Value) -> BTreeSet<NodeId> {
    let mut held = BTreeSet::new();
    for (name, flags) in entries(&osd_map["crush_node_flags"]) {
        if items(flags).any(|flag| flag == "noout") {
            held.extend(node_of(name));
        }
    }
    held
}

/// The worst state of any placement group. Only a running manager keeps these states current.
fn worst_data(status: &Value) -> Data {
    if status["mgrmap"]["available"] != true {
        return Data::Unknown;
    }
    let groups = items(&status["pgmap"]["pgs_by_state"]);
    groups.map(|group| data(text(&group["state_name"]))).max().unwrap_or(Data::Unknown)
}

/// The health checks that fail, without those that an operator has muted.
fn checks(status: &Value) -> impl Iterator<Item = (&String, &Value)> {
    entries(&status["health"]["checks"])
        .filter(|(code, check)| check["muted"] != true || STOPS_WRITES.contains(&code.as_str()))
}

/// The names in versions such as `ceph version 16.2.15 (618f4408) pacific (stable)`.
fn releases(versions: &Value) -> BTreeSet<String> {
    let names = entries(&versions["overall"]).filter_map(|it| it.0.split(' ').nth(4));
    names.map(str::to_owned).collect()
}

/// The manager's Python modules can fail without harm to the data, and an older type of key stops no daemon.
fn is_error(code: &str, check: &Value) -> bool {
    let is_harmless = code == "MGR_MODULE_ERROR" || code.starts_with("AUTH_INSECURE_");
    code == "MDS_READ_ONLY" || (check["severity"] == "HEALTH_ERR" && !is_harmless)
}

fn osds(map: &Value, crush: &Value) -> Vec<Osd> {
    let mut places = BTreeMap::new();
    for bucket in items(&crush["buckets"]) {
        let Some(node) = host(bucket) else { continue };
        for item in items(&bucket["items"]) {
            places.insert(number(&item["id"]), (node, number(&item["weight"])));
        }
    }
    let osd = |it: &Value| {
        let (node, weight) = places.get(&number(&it["osd"])).copied().unzip();
        Osd {
            id: number(&it["osd"]) as u32,
            uuid: text(&it["uuid"]).into(),
            node,
            is_up: it["up"] == 1,
            is_in: it["in"] == 1,
            // Only an OSD that has certainly never run may be removed without Ceph's consent.
            up_from: it["up_from"].as_u64().unwrap_or(u64::MAX),
            weight_bytes: weight.unwrap_or(0) * WEIGHT_BYTES,
        }
    };
    items(&map["osds"]).map(osd).collect()
}

/// Judges the state of a placement group, such as `active+undersized+degraded`.
fn data(state: &str) -> Data {
    let has = |words: &[&str]| state.split('+').any(|it| words.contains(&it));
    if !has(&["active"]) || has(&["stale", "recovery_unfound", "backfill_unfound"]) {
        Data::Inactive
    } else if has(&["degraded", "undersized", "inconsistent", "recovering", "recovery_wait"]) {
        Data::LacksCopies
    } else {
        Data::Complete
    }
}

/// The size and the used bytes of each OSD that is up.
pub async fn usage(monitors: &Monitors) -> BTreeMap<u32, (u64, u64)> {
    let all = monitors.ask::<Value>("osd df").await.unwrap_or_default();
    let mut usage = BTreeMap::new();
    for osd in items(&all["nodes"]) {
        let bytes = number(&osd["kb"]) << 10;
        let used_bytes = number(&osd["kb_used"]) << 10;
        if bytes > 0 {
            usage.insert(number(&osd["id"]) as u32, (bytes, used_bytes));
        }
    }
    usage
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn muted_checks_and_old_key_types_do_not_degrade_ceph() {
        let status = |code: &str, is_muted: bool| json!({"health": {"checks": {code: {"severity": "HEALTH_ERR", "muted": is_muted}}}});
        assert!(checks(&status("PG_DAMAGED", false)).any(|(code, check)| is_error(code, check)));
        assert_eq!(checks(&status("PG_DAMAGED", true)).count(), 0);
        assert!(checks(&status("OSD_FULL", true)).any(|(code, check)| is_error(code, check)));
        let old_keys = status("AUTH_INSECURE_SERVICE_KEY_TYPE", false);
        assert_eq!(
            Vec::from_iter(checks(&old_keys).map(|(code, check)| is_error(code, check))),
            [false]
        );
    }

    #[test]
    fn point_releases_have_one_name() {
        let versions = json!({"overall": {
            "ceph version 16.2.11 (3cf40e2d) pacific (stable)": 1,
            "ceph version 16.2.15 (618f4408) pacific (stable)": 2,
        }});
        assert_eq!(Vec::from_iter(releases(&versions)), ["pacific"]);
    }

    #[test]
    fn data_that_is_only_being_moved_is_complete() {
        assert_eq!(data("active+remapped+backfilling"), Data::Complete);
        assert_eq!(data("active+undersized"), Data::LacksCopies);
        assert_eq!(data("stale+active+clean"), Data::Inactive);
        assert_eq!(data("activating"), Data::Inactive);
    }
}
