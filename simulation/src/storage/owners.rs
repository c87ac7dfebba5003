//! Fencing by ownership. The product opens a file, locks it and checks its owner in three steps; this model does all
//! three at once. The simulated server therefore needs no uids: a change of owner just moves the old runner's lock to
//! the list `shut_out`. `tests/model` explores what can happen between the three steps.

use bellwether_claim::record::{self, Slot};

use super::{IoError, Lock, Server, Storage};
use crate::kernel::{HostId, ProcId};

impl Storage {
    /// The current record of a claim, if the claim is locked by a runner that uses fencing by ownership.
    pub async fn read_owned_claim(
        &self,
        host: HostId,
        path: String,
    ) -> Result<Option<Slot>, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            let is_owned = server.locks.get(&path).is_some_and(|lock| lock.is_by_owner);
            let bytes = server.claims.get(&path).filter(|_| is_owned);
            Ok(bytes.and_then(|bytes| record::current(bytes)).map(|(slot, _)| slot))
        })
        .await
    }

    /// Gives a file a new owner, which shuts out a lock holder that uses fencing by ownership. A process that has
    /// locked the whole file keeps its lock and is not shut out.
    pub async fn change_owner(&self, host: HostId, path: String) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check()?;
            if server.locks.get(&path).is_some_and(|lock| lock.is_by_owner) {
                server.shut_out.extend(server.locks.remove_entry(&path));
            }
            Ok(())
        })
        .await
    }
}

impl Server {
    /// Whether a process holds a lock on a file whose owner has changed since the lock was taken.
    pub fn is_shut_out(&self, process: ProcId) -> bool {
        self.shut_out.iter().any(|(_, lock)| lock.process == process)
    }

    /// Looks for a lock on `path` that was taken under an earlier owner of the file and conflicts with `ours`. Returns
    /// the host that holds that lock. There is a conflict only if `ours` covers the whole file.
    pub(super) fn earlier_owner_in_the_way(&self, path: &str, ours: &Lock) -> Option<HostId> {
        let found = self.shut_out.iter().find(|(of, _)| of == path && !ours.is_by_owner);
        found.map(|(_, lock)| lock.host)
    }

    pub(super) fn retain_locks(&mut self, stays: impl Fn(&Lock) -> bool) {
        self.locks.retain(|_, lock| stays(lock));
        self.shut_out.retain(|(_, lock)| stays(lock));
    }
}
