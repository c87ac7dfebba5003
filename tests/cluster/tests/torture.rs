//! Half a minute of `cargo xtask torture migrate`, with a fixed seed.

use std::num::NonZero;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::torture;
use bellwether_test_support::own_network;

#[test]
fn migration_torture_passes_for_thirty_seconds() -> Result<()> {
    let rounds = torture::run(20_261_123, Duration::from_secs(30), NonZero::<usize>::MIN)?;
    ensure!(rounds > 1, "only {rounds} rounds");
    Ok(())
}

#[test]
fn no_single_fault_reboots_a_guest_with_a_standby() {
    own_network::in_a_network_of_its_own("no_single_fault_reboots_a_guest_with_a_standby", || {
        own_network::run(Command::new("ip").args(["link", "set", "lo", "up"]));
        let rounds = torture::standby::run(20_270_101, 12);
        tokio::runtime::Runtime::new().unwrap().block_on(rounds).unwrap();
    });
}
