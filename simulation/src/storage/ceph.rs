//! CephFS: watching a node's writes, and evicting its client. As after a change of owner, the evicted runner's locks
//! are set aside, so the oracle checks that its guest has stopped before the next one starts.

use bellwether_types::{BootId, NodeId};

use super::{IoError, Lock, Server, Storage};
use crate::kernel::HostId;

impl Storage {
    /// Checks that the watcher itself can write, and reads a node's heartbeat and claims. The result is empty if the
    /// node's client does not answer Ceph.
    pub async fn watch_node(
        &self,
        host: HostId,
        node: NodeId,
        claims: Vec<String>,
    ) -> Result<Vec<Vec<u8>>, IoError> {
        self.ask(host, move |server| {
            server.check_space()?;
            if server.silent_since.contains_key(&HostId(node.0)) {
                return Ok(Vec::new());
            }
            let heartbeat = server.beats.get(&node).copied().unwrap_or(0).to_le_bytes().to_vec();
            let claim = |path: &String| server.claims.get(path).cloned().unwrap_or_default();
            Ok(std::iter::once(heartbeat).chain(claims.iter().map(claim)).collect())
        })
        .await
    }

    /// Blocklists the Ceph client of a boot. The client reconnects by itself, without its locks.
    pub async fn evict(&self, host: HostId, boot: BootId) -> Result<(), IoError> {
        self.ask(host, move |server| server.check().map(|()| server.evict(boot))).await
    }
}

impl Server {
    fn evict(&mut self, boot: BootId) {
        let locks = std::mem::take(&mut self.locks).into_iter();
        let (lost, kept): (Vec<(String, Lock)>, Vec<_>) =
            locks.partition(|(_, it)| it.boot == boot);
        self.locks.extend(kept);
        for (path, lock) in lost {
            if lock.is_by_owner {
                self.shut_out.push((path, lock));
            } else {
                // This lock's runner has made no pause promise, so treat the lock as revoked.
                self.expelled.insert(lock.process);
            }
        }
    }
}
