//! Half a minute of `cargo xtask torture migrate`, with a fixed seed.

use std::num::NonZero;
use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::torture;

#[test]
fn migration_torture_passes_for_thirty_seconds() -> Result<()> {
    let rounds = torture::run(20_261_123, Duration::from_secs(30), NonZero::<usize>::MIN)?;
    ensure!(rounds > 1, "only {rounds} rounds");
    Ok(())
}

#[tokio::test]
async fn no_single_fault_reboots_a_guest_with_a_standby() -> Result<()> {
    torture::standby::run(20_270_101, 10).await
}
