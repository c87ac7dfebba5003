//! All cluster tests in one program. As separate programs, each would take as long to link as this one does.
#![forbid(unsafe_code)]

mod acceptance;
mod apply;
mod as_code;
mod audit;
mod availability;
mod backup;
mod backup_faults;
mod backup_files;
mod backup_recovery;
mod backup_restore;
mod bad_input;
mod balloon;
mod browser;
mod cancel;
mod ceph;
mod change_places;
mod checkpoints;
mod clocks;
mod console;
mod direct;
mod directories;
mod disk_files;
mod disk_move;
mod dr;
mod dr_faults;
mod dr_features;
mod dr_plans;
mod dr_readiness;
mod dr_recovery;
mod emulation;
mod encryption;
mod field_errors;
mod flood;
mod graceful;
mod guest_restarts;
mod handover;
mod hotplug;
mod identities;
mod jail;
mod load;
mod logins;
mod lost_seal;
mod mac_addresses;
mod maintain;
mod managed_ceph;
mod metrics;
mod migration_faults;
mod notifications;
mod pc_hardware;
mod permissions;
mod placement;
mod pools;
mod powershell;
mod pre_copy;
mod protection;
mod provisioning;
mod quorum;
mod recovery;
mod removal;
mod renames;
mod rest;
mod rules;
mod screen;
mod search;
mod security;
mod setup;
mod shutdown;
mod smbios_uuid;
mod source_vm_guests;
mod source_vms;
mod stalled_console;
mod standby;
mod state_files;
mod storage_full;
mod storage_hung;
mod tasks;
mod thin;
mod torture;
mod transfers;
mod tutorial;
mod upgrade;
mod validate;

#[allow(dead_code, clippy::unwrap_used)]
#[path = "../../../crates/guests/screen/tests/rfb/viewer.rs"]
mod viewer;
mod warm_imports;

use bellwether_cluster_tests::{Cluster, Options};

/// Starts controllers inside the test's process, without agents. Begin the test's name with `in_process_`, so that it
/// runs in parallel with the others.
async fn start_in_process(nodes: usize) -> anyhow::Result<Cluster> {
    let options = Options {
        agents: false,
        in_process: Some(bellwether_controller::program::run_in_process),
        ..Options::patient(nodes)
    };
    let cluster = Cluster::start(options).await?;
    cluster.wait_for_web().await?;
    Ok(cluster)
}
