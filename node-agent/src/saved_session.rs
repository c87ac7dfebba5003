//! Keeps what an isolated node needs for a handover across a restart of its agent, which then cannot ask a controller:
//! where the storage is, and for how long failover is suspended.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bellwether_agent_core::{HandoverHold, Stamp};
use bellwether_types::{BootId, ClusterId, VmId};
use serde::{Deserialize, Serialize};

use crate::session::NodeSession;

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Record {
    boot_id: BootId,
    storage: PathBuf,
    hold: Option<Hold>,
}

/// A [`HandoverHold`], and the host's two clocks when it was received.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Hold {
    boot_ns: u64,
    raw_ns: u64,
    all_ms: u64,
    vms_ms: BTreeMap<VmId, u64>,
}

/// The session's file in the runtime directory. The renewal task owns it.
pub(crate) struct SavedSession {
    path: PathBuf,
    boot_id: BootId,
    written: Option<Record>,
    is_failing: bool,
}

impl SavedSession {
    pub fn new(runtime_dir: &Path, cluster: ClusterId, boot_id: BootId) -> Self {
        let path = runtime_dir.join(format!("session.{cluster}.json"));
        Self { path, boot_id, written: None, is_failing: false }
    }

    /// Gives `session` what an earlier agent of this boot has saved. Without a usable file, it waits for a controller.
    pub fn restore(&self, session: &NodeSession) {
        let Ok(bytes) = std::fs::read(&self.path) else { return };
        let Ok(record) = serde_json::from_slice::<Record>(&bytes) else { return };
        if record.boot_id != self.boot_id {
            return;
        }
        let hold = match record.hold {
            Some(Hold { boot_ns, raw_ns, all_ms, vms_ms }) => {
                HandoverHold { received_at: Stamp { boot_ns, raw_ns }, all_ms, vms_ms }
            }
            None => HandoverHold::default(),
        };
        session.restore(record.storage, hold);
    }

    /// Saves the session if it has changed. A failure is logged, and the next call tries again.
    pub fn save(&mut self, session: &NodeSession) {
        let Some(storage) = session.storage() else { return };
        let HandoverHold { received_at, all_ms, vms_ms } = session.handover_hold();
        let mut record = Record { boot_id: self.boot_id, storage, hold: None };
        if all_ms > 0 || !vms_ms.is_empty() {
            let Stamp { boot_ns, raw_ns } = received_at;
            record.hold = Some(Hold { boot_ns, raw_ns, all_ms, vms_ms });
        }
        if self.written.as_ref() == Some(&record) {
            return;
        }
        match self.write(&record) {
            Ok(()) => (self.written, self.is_failing) = (Some(record), false),
            Err(error) => {
                // An outdated file could hide a suspension from the next agent.
                let _ = std::fs::remove_file(&self.path);
                self.written = None;
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::warn!(path = %self.path.display(), %error, "cannot save the session");
                }
            }
        }
    }

    /// The file is not synced, because it is of no use after a crash of the host.
    fn write(&self, record: &Record) -> io::Result<()> {
        let temporary = self.path.with_extension("tmp");
        std::fs::write(&temporary, serde_json::to_vec(record)?)?;
        std::fs::rename(&temporary, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn the_next_agent_of_the_same_boot_knows_the_storage_and_the_suspension() {
        let dir = tempfile::tempdir().unwrap();
        let boot = |number| BootId::from_uuid(Uuid::from_u128(number));
        let cluster = ClusterId::from_uuid(Uuid::from_u128(9));
        let restarted = |number| {
            let session = NodeSession::new(boot(number));
            SavedSession::new(dir.path(), cluster, boot(number)).restore(&session);
            session
        };
        let (session, vm) = (restarted(1), VmId::MIN);
        assert_eq!(session.storage(), None);
        let mut saved = SavedSession::new(dir.path(), cluster, boot(1));

        session.registered(3_000, "/shared");
        let vm_handover_holds_ms = [(vm.to_string(), 600_000)].into();
        session
            .record_handover_hold(&v1::RenewReply { vm_handover_holds_ms, ..Default::default() });
        saved.save(&session);
        let next = restarted(1);
        assert_eq!(next.storage(), Some(PathBuf::from("/shared")));
        assert!(next.is_handover_held(vm) && !next.is_in_touch());
        assert_eq!(restarted(2).storage(), None);

        session.record_handover_hold(&v1::RenewReply::default());
        saved.save(&session);
        assert!(!restarted(1).is_handover_held(vm));
    }
}
