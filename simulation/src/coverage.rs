//! Counts the cases that a set of runs has covered. A *hole* is an expected case that the standard seeds never reach.

use std::collections::BTreeMap;

/// Counts by group and name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage(BTreeMap<(&'static str, String), u64>);

/// The cases that the standard set of seeds must cover. A count of zero is a failure.
pub const EXPECTED: &[(&str, &[&str])] = &[
    (
        "step",
        &[
            "choose",
            "prepare",
            "take-over",
            "pre-copy",
            "seal",
            "load",
            "resume",
            "activate",
            "reap",
            "claim-back",
            "abandon",
            "ask-guest",
            "await-guest",
            "release",
            "purge",
        ],
    ),
    (
        "event",
        &[
            "chosen",
            "placed",
            "no-node",
            "proven",
            "reinstated",
            "prepared",
            "held",
            "held-with-state",
            "held-unresumed",
            "busy",
            "pre-copied",
            "sealed",
            "sealed and claimed",
            "adopted",
            "loaded",
            "activated",
            "claimed-back",
            "released",
            "asked",
            "guest-ended",
            "purged",
            "failed",
            "runner-lost",
            "timed-out",
        ],
    ),
    (
        "task",
        &[
            "start", "stop", "shutdown", "migrate", "save", "restore", "failover", "settle",
            "delete", "discard",
        ],
    ),
    (
        "place",
        &[
            "stopped -> runner",
            "runner -> runner",
            "runner -> sealed",
            "runner -> revoked",
            "runner -> stopped",
            "sealed -> runner",
            "sealed -> stopped",
            "revoked -> runner",
            "revoked -> sealed",
            "revoked -> stopped",
        ],
    ),
    (crate::direct::GROUP, crate::direct::CASES),
    (crate::standby::GROUP, crate::standby::CASES),
    ("proof", &["released", "rebooted", "storage", "handed-over", "operator", "watchdog", "power"]),
    (
        "disk-move",
        &[
            "begin",
            "cancel",
            "done in switch-disk",
            "done in abort-move",
            "runner lost in copy-disk",
            "runner lost in switch-disk",
            "VMM ended in abort-move",
            "VMM ended in switch-disk",
            "resumed in switch-disk",
            "resumed in abort-move",
        ],
    ),
    (
        "provisioning",
        &[
            "create-network",
            "delete-network",
            "add-volume",
            "delete-volume",
            "forget-volume",
            "forward",
            "filter-addresses",
            "recovery-key",
            "encrypt",
            "provision",
            "delete-vm",
            "checkpoint",
            "begin-revert",
            "end-revert",
            "delete-checkpoint",
        ],
    ),
    (
        "backups",
        &[
            "add-repository",
            "remove-repository",
            "set-policy",
            "delete-policy",
            "run",
            "back-up",
            "set-secrets",
            "copied",
            "tested",
            "begin-deletion",
            "correct",
            "swap-disk",
            "begin-restore",
            "end-restore",
        ],
    ),
    (
        "access",
        &[
            "set-pool",
            "delete-pool",
            "assign",
            "resize",
            "set-directory",
            "delete-directory",
            "audit",
            "set-target",
            "deliver",
            "create-user",
            "delete-user",
            "set-role",
            "delete-role",
            "grant",
            "revoke",
            "login",
            "token",
        ],
    ),
    ("availability", &["suspend", "suspend-vm", "resume", "balance"]),
    ("isolation", &["in-touch", "blind", "no-quorum", "cut-off"]),
    (
        "fault",
        &[
            "power",
            "freeze",
            "suspend",
            "kill-agent",
            "kill-controller",
            "kill-vmm",
            "stop-agent",
            "stop-controller",
            "stop-vmm",
            "cut",
            "cut-one-way",
            "split",
            "cut-storage",
            "weather",
            "storage-full",
            "storage-error",
            "runtime-full",
            "controller-disk-full",
            "controller-disk-error",
            "lose-answers",
            "kill-fencer",
            "disarm",
            "clock",
            "guest-crash",
            "guest-reboot",
            "guest-shutdown",
        ],
    ),
    ("storage", &["lock-busy", "lock-revoked", "late-write-refused", "torn-or-lost"]),
    ("ownership", &["shut out", "holder writes", "guest paused", "write refused"]),
    ("answer", &["silent", "never-ran", "refused", "overtaken"]),
    ("pre-copy", &["converged", "finished anyway", "given up"]),
    ("claim", &["runs", "refused", "given up", "unknown"]),
    (
        "agent",
        &[
            "adopted",
            "refused: old term",
            "refused: released",
            "given up",
            "lease page held",
            "lease came back",
            "locks released",
            "locks taken back",
            "locks taken after revocation",
            "handed over",
            "hand-over failed",
        ],
    ),
    (
        "fencer",
        &[
            "pets: granted",
            "pets: nobody depends",
            "holds",
            "kills a VMM",
            "watchdog resets the host",
            "disarmed",
            "not disarmed",
        ],
    ),
    ("controller's disk", &["torn commit", "full: aborted", "EIO: aborted"]),
    (
        "switch",
        &["proven", "host off", "host spared", "switch fails", "switch hangs", "switch lies"],
    ),
    (
        "raft",
        &[
            "elected",
            "deposed",
            "snapshot",
            "installed",
            "unknown proposal",
            "leader without quorum",
        ],
    ),
    ("admin", &["done", "refused", "unknown", "read"]),
    ("home", &["moved", "stayed"]),
    (crate::sites::GROUP, crate::sites::CASES),
    (crate::maintain::GROUP, crate::maintain::CASES),
    (crate::cancel::GROUP, crate::cancel::CASES),
    (crate::placement::GROUP, crate::placement::CASES),
    (crate::shutdown::GROUP, crate::shutdown::CASES),
    (crate::rotation::GROUP, crate::rotation::CASES),
    (crate::incidents::GROUP, crate::incidents::CASES),
    (crate::work::GROUP, crate::work::CASES),
    (crate::lun::GROUP, crate::lun::CASES),
];

impl Coverage {
    pub fn hit(&mut self, group: &'static str, name: impl Into<String>) {
        *self.0.entry((group, name.into())).or_default() += 1;
    }

    pub fn merge(&mut self, other: &Self) {
        for (key, count) in &other.0 {
            *self.0.entry(key.clone()).or_default() += count;
        }
    }

    pub fn count(&self, group: &'static str, name: &str) -> u64 {
        self.0.get(&(group, name.to_owned())).copied().unwrap_or(0)
    }

    /// All rows, including expected cases that were never reached.
    pub fn rows(&self) -> Vec<(&'static str, String, u64)> {
        let mut all = self.0.clone();
        for (group, names) in EXPECTED {
            for name in *names {
                all.entry((group, (*name).to_owned())).or_default();
            }
        }
        all.into_iter().map(|((group, name), count)| (group, name, count)).collect()
    }

    /// The expected cases that were never reached.
    pub fn holes(&self) -> Vec<String> {
        let rows = self.rows().into_iter();
        rows.filter(|(.., count)| *count == 0)
            .map(|(group, name, _)| format!("{group}: {name}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncovered_case_is_listed_with_count_zero() {
        let mut coverage = Coverage::default();
        assert!(coverage.holes().contains(&"step: seal".to_owned()));
        coverage.hit("step", "seal");
        coverage.merge(&coverage.clone());
        assert_eq!(coverage.count("step", "seal"), 2);
        assert!(!coverage.holes().contains(&"step: seal".to_owned()));
    }
}
