//! Tests that the cluster version decides the encoding, and so whether the first release can still open a database.

use std::path::Path;

use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome};
use bellwether_types::{BootId, NodeId};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};

use super::cluster::Cluster;
use super::snapshots_every_40;
use crate::testing::soon;
use crate::{DATABASE_FILE, ProposeError};

/// The format of a closed database, and the encoding byte of each record and of the snapshot.
fn encodings(directory: &Path) -> (u8, Vec<u8>) {
    let db = redb::Database::open(directory.join(DATABASE_FILE)).unwrap();
    let tx = db.begin_read().unwrap();
    let log = tx.open_table(TableDefinition::<u64, &[u8]>::new("log")).unwrap();
    let meta = tx.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
    let snapshot = tx.open_table(TableDefinition::<(u64, u32), &[u8]>::new("snapshot")).unwrap();
    let mut bytes: Vec<u8> = log.iter().unwrap().map(|row| row.unwrap().1.value()[0]).collect();
    bytes.extend(["purged", "snapshot"].map(|key| meta.get(key).unwrap().unwrap().value()[0]));
    bytes.push(snapshot.first().unwrap().unwrap().1.value()[8]);
    (meta.get("format").unwrap().unwrap().value()[0], bytes)
}

fn new_command() -> Command {
    let capabilities = ["a".to_owned()].into();
    let change = Change::NoteCapabilities { node: NodeId(1), boot_id: BootId::MIN, capabilities };
    Command { at: 1, change }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postcard_is_written_until_the_version_rises() {
    let mut cluster = Cluster::of(3, snapshots_every_40).await;
    cluster.propose(1, 0..150).await;
    soon("a purge", cluster[3].watch_status().wait_for(|it| it.purged.is_some())).await.unwrap();
    let refused = cluster[1].propose(new_command()).await;
    assert!(matches!(refused, Err(ProposeError::NeedsVersion(2))), "{refused:?}");
    let node = cluster.kill(3).await;
    let (format, bytes) = encodings(&cluster.directory(3));
    assert!(format == 1 && bytes.iter().all(|byte| *byte == 1), "{format} {bytes:?}");

    let change = Change::RaiseVersion { to: 2, supported_by: [1, 2, 3].into() };
    assert_eq!(cluster[1].propose(Command { at: 1, change }).await.unwrap(), Outcome::Done);
    cluster[1].propose(new_command()).await.unwrap();
    cluster.propose(1, 150..350).await;
    soon("a purge", cluster[1].watch_status().wait_for(|it| it.purged > Some(200))).await.unwrap();
    // Controller 3 catches up through a snapshot in the new encoding.
    cluster.restart(3, &node).await;
    cluster.applied(3, 0..350).await;
    cluster.propose(1, 350..500).await;
    soon("a purge", cluster[3].watch_status().wait_for(|it| it.purged > Some(370))).await.unwrap();
    cluster.kill(3).await;
    let (format, bytes) = encodings(&cluster.directory(3));
    assert!(format == 2 && bytes.iter().all(|byte| *byte == 2), "{format} {bytes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_learns_what_the_others_support() {
    let limit_the_third = |config: &mut crate::RaftConfig| {
        config.max_cluster_version = if config.node_id == 3 { 1 } else { 2 };
    };
    let mut cluster = Cluster::of(3, limit_the_third).await;
    let supported = |cluster: &Cluster, since| -> Vec<(u64, u32)> {
        cluster[1].releases(since).iter().map(|(id, it)| (*id, it.max_cluster_version)).collect()
    };
    let all_have_answered = async {
        while supported(&cluster, None).len() < 3 {
            cluster[1].confirm_leadership().await.unwrap();
        }
    };
    soon("an answer of each follower", all_have_answered).await;
    assert_eq!(supported(&cluster, None), [(1, 2), (2, 2), (3, 1)]);
    cluster.kill(3).await;
    let since = Some(tokio::time::Instant::now());
    cluster[1].confirm_leadership().await.unwrap();
    assert_eq!(supported(&cluster, since), [(1, 2), (2, 2)]);
}
