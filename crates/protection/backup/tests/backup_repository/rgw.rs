//! Locked repositories, on Ceph's RGW.
//!
//! The test runs itself again in new network and PID namespaces, so nothing that it starts outlives it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bellwether_backup::S3Location;
use bellwether_test_support::minio::{ACCESS_KEY, SECRET_KEY, ask};
use bellwether_test_support::own_network::run;
use bellwether_test_support::wait::retry_every;
use tempfile::TempDir;

use crate::keys::NEW_KEY;
use crate::locks::{add, until};
use crate::support::*;

/// Names Ceph's directory. It is set only inside the namespaces.
const DIR_ENV: &str = "BELLWETHER_TEST_RGW";
const TEST: &str = "rgw::with_servers_locked_backups_work_on_ceph_rgw";
const URL: &str = "http://127.0.0.1:7480";

#[test]
fn with_servers_locked_backups_work_on_ceph_rgw() {
    let Some(dir) = std::env::var_os(DIR_ENV) else { return run_in_namespaces() };
    start(Path::new(&dir));
    ask(URL, "PUT", "/locked", &[("x-amz-bucket-object-lock-enabled", "true")], "").unwrap();
    let refusal = add(&at_bucket("plain"), 60, KEY).err().unwrap();
    assert!(refusal.to_string().contains("Object Lock enabled"), "{refusal}");

    let location = at_bucket("locked");
    let brief = add(&location, 20, KEY).unwrap();
    let expiring = back_up(&brief, "old", &disk(1..=8)).unwrap();
    brief.add_key(NEW_KEY).unwrap();
    let lasting = add(&location, 3600, NEW_KEY).unwrap();
    let kept = back_up(&lasting, "web", &disk(30..=33)).unwrap();
    assert!(lasting.delete(&kept.id).is_err());
    ask(URL, "PUT", "/locked/index//x", &[], "foreign").unwrap();
    until("the lock to end", || lasting.locked_until(&expiring.id).unwrap().is_none());
    lasting.delete(&expiring.id).unwrap();
    assert_eq!(prune(&lasting).freed_bytes / CHUNK, 8);
    assert_intact(&lasting);

    for name in ["config".to_owned(), "config.copy".to_owned(), format!("backups/{}", kept.id)] {
        ask(URL, "PUT", &format!("/locked/{name}"), &[], "pay").unwrap();
        ask(URL, "DELETE", &format!("/locked/{name}"), &[], "").unwrap();
    }
    let found = add(&location, 0, NEW_KEY).unwrap();
    assert_restores(&found, &found.manifest(&kept.id).unwrap(), &disk(30..=33));
}

fn at_bucket(name: &str) -> S3Location {
    S3Location {
        url: format!("{URL}/{name}"),
        access_key_id: ACCESS_KEY.into(),
        secret_access_key: SECRET_KEY.into(),
        ..Default::default()
    }
}

fn run_in_namespaces() {
    let dir = TempDir::new().unwrap();
    let mut inside = Command::new("unshare");
    inside.args(["--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]);
    // The shell stays PID 1, and reaps orphans.
    inside.args(["sh", "-c", r#"ip link set lo up && "$@"; exit $?"#, "sh"]);
    inside.arg(std::env::current_exe().unwrap()).args([TEST, "--exact", "--nocapture"]);
    run(inside.env(DIR_ENV, dir.path()).env("CEPH_CONF", dir.path().join("ceph.conf")));
}

/// Starts Ceph and its gateway, with the bucket `plain`.
fn start(dir: &Path) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/ceph/cluster.sh");
    run(Command::new(script).arg("up").arg(dir).arg("127.0.0.1"));
    // The gateway creates several pools, which must all fit on one OSD.
    run(Command::new("ceph").args(["config", "set", "global", "osd_pool_default_pg_num", "8"]));
    let mut user = Command::new("radosgw-admin");
    user.args(["user", "create", "--uid", "test", "--display-name", "test"]);
    run(user.args(["--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]));
    // It forks into the background, and ends with the PID namespace.
    let mut gateway = Command::new("radosgw");
    gateway.args(["--name", "client.admin", "--rgw-frontends", "beast endpoint=127.0.0.1:7480"]);
    run(gateway.arg("--rgw-data").arg(dir));
    let create = || ask(URL, "PUT", "/plain", &[], "").map(Some);
    retry_every(Duration::from_millis(500), "the gateway", Duration::from_secs(120), create)
        .unwrap();
}
