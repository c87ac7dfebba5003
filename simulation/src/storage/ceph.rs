//! CephFS: watching a node's writes, and evicting its client. An eviction moves the runner's locks to the list
//! `shut_out`, as a change of a file's owner does. The oracle therefore makes the same check in both cases: the old
//! guest must have stopped before the next one starts.

use bellwether_types::{BootId, NodeId};

use super::{IoError, Lock, Server, Storage};
use crate::kernel::{HostId, Nanos};

impl Storage {
    /// Checks that `host` can write to the storage, and returns the contents of the heartbeat and the claims of `node`.
    /// Returns an empty list if that node's Ceph client is unresponsive.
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

    pub fn cut_from_ceph_at(&self, host: HostId) -> Option<Nanos> {
        self.server(|server| server.silent_since.get(&host).copied())
    }

    /// Blocklists the Ceph client of one boot of a host. The client reconnects by itself, without its locks.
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
                // The lock's holder has made no pause promise, so record its locks as revoked rather than as shut out.
                self.expelled.insert(lock.process);
            }
        }
    }
}
