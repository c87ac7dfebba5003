//! The list of storages names one that hangs, sooner than a client with several endpoints gives up on each.

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{Cluster, Options};
use rustix::fs::{CWD, Mode, mkfifoat};

#[tokio::test]
async fn a_hung_storage_is_listed_in_time() -> Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    // Opening a FIFO blocks as a hung mount does.
    let fifo = cluster.storage().join("fifo");
    mkfifoat(CWD, &fifo, Mode::RWXU)?;
    std::fs::rename(&fifo, cluster.storage().join("cluster.id"))?;

    let listed = cluster.bell().run(&["-o", "json", "storage", "list"]).await?;
    ensure!(listed.out.contains("did not answer within 2.5 s"), "{}{}", listed.out, listed.err);
    cluster.finish()
}
