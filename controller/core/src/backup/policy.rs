//! Backup policies, and the state of their runs.
//!
//! A policy has three jobs: backup, verification and restore test, each with its own [`Runs`]. The leader computes the scheduled times,
//! and [`Runs::next_step`] chooses the transition. A run is *owed* if a catch-up run has to make up for it.
//!
//! ```text
//!   idle -- Begin (due, or owed) --> running -- End --> idle
//!     |                                 |\-- Miss (due again): a run is owed
//!     |                                 \--- Interrupt (new leader) --> idle: a run is owed, unless the
//!     |                                                                 interrupted run was itself a catch-up
//!     \-- Miss (due long ago): a run is owed
//! ```

use std::collections::BTreeSet;

use bellwether_types::VmId;
use bellwether_types::text::excerpt;

use super::{GROUP_MAX, TEXT_BYTES_MAX, is_line};
use crate::command::{Rejection, in_field};
use crate::state::{State, Vm};

/// The most VMs that one policy can select. The same limit applies to its tags, and to its pools.
pub const SELECTORS_MAX: usize = 256;
/// A run that begins more than this long after its scheduled time counts as missed.
pub const LATENESS_MS_MAX: u64 = 30_000;
/// A stored time that is further in the future than this must have come from a wrong clock.
pub const CLOCK_LEAD_MS_MAX: u64 = 600_000;
const TEST_WAIT_S_MAX: u32 = 86_400;
const RETAINED_MAX: u32 = 100_000;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Policy {
    pub settings: PolicySettings,
    pub backups: Runs,
    pub verifications: Runs,
    /// `None` if it has never had a schedule for restore tests.
    pub tests: Option<Runs>,
}

/// The settings that an operator chooses for a policy. The leader checks the schedules and the time zone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PolicySettings {
    pub repository: String,
    pub vm_ids: BTreeSet<VmId>,
    /// The selected VM names that have not been resolved to IDs yet; see `references.rs`.
    pub vms: BTreeSet<String>,
    pub tags: BTreeSet<String>,
    /// These pools exist: a pool cannot be deleted while a policy covers it.
    pub pools: BTreeSet<String>,
    /// If it is set, nothing else selects VMs.
    pub all_vms: bool,
    pub schedule: String,
    pub time_zone: String,
    pub keep: Retention,
    pub bytes_per_s: u64,
    /// The schedule for verifying backups; empty for never.
    pub verify_schedule: String,
    pub together: bool,
    pub no_freeze: bool,
    pub copy: Option<SecondCopy>,
    /// The schedule for testing restores; empty for never.
    pub test_schedule: String,
    pub test_wait_s: u32,
}

/// Where a policy copies its backups, and which it keeps there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecondCopy {
    pub repository: String,
    pub keep: Retention,
}

/// How many backups of a VM to keep. If all fields are 0, every backup is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PolicyJob {
    Backup,
    Verify,
    Test,
}

/// The scheduling state of one of a backup policy's jobs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Runs {
    /// Every scheduled run up to this time has either begun or been reported as missed.
    pub handled_until: u64,
    pub is_running: bool,
    /// Whether a catch-up run is due for one that was missed or interrupted.
    pub is_owed: bool,
    /// Whether the newest run was a catch-up run.
    pub is_making_up: bool,
    /// When the newest run began; 0 for never.
    pub last_at: u64,
    pub last_error: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RunStep {
    Begin,
    End {
        error: Option<String>,
    },
    Miss,
    Interrupt,
    /// The schedule continues from an earlier time. Either a clock was set back, or a new leader's clock is behind the
    /// old leader's.
    Rewind,
}

impl Retention {
    pub fn check(&self) -> Result<(), Rejection> {
        let counts = [self.last, self.hourly, self.daily, self.weekly, self.monthly];
        if counts.iter().all(|count| *count <= RETAINED_MAX) {
            Ok(())
        } else {
            Err(Rejection::invalid(format!(
                "each count of a retention can be at most {RETAINED_MAX}"
            )))
        }
    }
}

pub fn check_test_wait(wait_s: u32) -> Result<(), Rejection> {
    if wait_s > TEST_WAIT_S_MAX {
        let text = "a restore test can wait at most a day for the guest agent";
        return Err(Rejection::invalid(text));
    }
    Ok(())
}

fn check_line(text: &str) -> Result<(), Rejection> {
    if is_line(text) {
        return Ok(());
    }
    let text = excerpt(text);
    Err(Rejection::invalid(format!("`{text}` is not one line of at most {TEXT_BYTES_MAX} bytes")))
}

/// Whether a test has created the VM, and will delete it. Nothing would ever prune its backups.
fn is_temporary(state: &State, vm: &Vm) -> bool {
    vm.profile.test_task.is_some() || state.dr.tests.values().any(|test| test.vms.contains(&vm.id))
}

impl PolicySettings {
    /// The repository of its backups, and that of their copies.
    pub fn repositories(&self) -> impl Iterator<Item = &String> {
        [&self.repository].into_iter().chain(self.copy.iter().map(|it| &it.repository))
    }

    pub fn copies_or_tests(&self) -> bool {
        self.copy.is_some() || !self.test_schedule.is_empty() || self.test_wait_s > 0
    }

    /// Whether it covers all VMs or whole pools.
    pub fn is_wide(&self) -> bool {
        self.all_vms || !self.pools.is_empty()
    }

    pub(crate) fn check(&self) -> Result<(), Rejection> {
        self.check_selectors()?;
        check_line(&self.schedule).map_err(in_field("schedule"))?;
        check_line(&self.verify_schedule).map_err(in_field("verify_schedule"))?;
        check_line(&self.test_schedule).map_err(in_field("test_schedule"))?;
        check_line(&self.time_zone).map_err(in_field("time_zone"))?;
        if let Some(copy) = &self.copy {
            if copy.repository == self.repository {
                let text = "a policy must copy its backups to another repository than its own";
                return Err(Rejection::invalid(text).with_field("copy_to"));
            }
            copy.keep.check().map_err(in_field("copy_keep"))?;
        }
        check_test_wait(self.test_wait_s).map_err(in_field("test_wait_s"))?;
        self.keep.check().map_err(in_field("keep"))
    }

    fn check_selectors(&self) -> Result<(), Rejection> {
        let vms = self.vm_ids.len() + self.vms.len();
        let counts = [("vms", vms), ("tags", self.tags.len()), ("pools", self.pools.len())];
        let has_selectors = counts.iter().any(|(_, count)| *count > 0);
        if self.all_vms && has_selectors {
            let text = "a policy for all VMs takes no VMs, tags or pools; leave them out";
            return Err(Rejection::invalid(text).with_field("all_vms"));
        }
        if !self.all_vms && !has_selectors {
            let text =
                "a policy needs at least one VM or tag, or a pool; give one, or cover all VMs";
            return Err(Rejection::invalid(text).with_field("vms"));
        }
        if let Some((field, _)) = counts.iter().find(|(_, count)| *count > SELECTORS_MAX) {
            let text = format!(
                "a policy can name at most {SELECTORS_MAX} VMs, and as many tags and pools; give fewer, or cover \
                 all VMs"
            );
            return Err(Rejection::invalid(text).with_field(field));
        }
        if self.together && vms > GROUP_MAX {
            let text = format!("at most {GROUP_MAX} VMs can be backed up together");
            return Err(Rejection::invalid(text).with_field("together"));
        }
        for (field, selectors) in [("vms", &self.vms), ("tags", &self.tags)] {
            for selector in selectors {
                if selector.is_empty() || selector.starts_with('=') {
                    let text = "a policy's VM names and tag keys must not be empty";
                    return Err(Rejection::invalid(text).with_field(field));
                }
                check_line(selector).map_err(in_field(field))?;
            }
        }
        Ok(())
    }

    pub fn covers(&self, state: &State, vm: &Vm) -> bool {
        let is_included = self.all_vms || self.pools.contains(&vm.profile.pool);
        (is_included && !is_temporary(state, vm))
            || self.vm_ids.contains(&vm.id)
            || self.vms.contains(&vm.spec.name)
            || self.tags.iter().any(|tag| vm.profile.has_tag(tag))
    }

    /// The VMs that the policy covers, in the order of their names.
    pub fn covered_vms<'a>(&self, state: &'a State) -> Vec<&'a Vm> {
        state.vms_after("").filter(|vm| self.covers(state, vm)).collect()
    }

    pub fn schedule_of(&self, job: PolicyJob) -> &str {
        match job {
            PolicyJob::Backup => &self.schedule,
            PolicyJob::Verify => &self.verify_schedule,
            PolicyJob::Test => &self.test_schedule,
        }
    }
}

impl PolicyJob {
    pub const ALL: [Self; 3] = [Self::Backup, Self::Verify, Self::Test];

    pub const fn noun(self) -> &'static str {
        match self {
            Self::Backup => "backup run",
            Self::Verify => "verification",
            Self::Test => "restore test",
        }
    }
}

impl Policy {
    pub fn runs(&self, job: PolicyJob) -> &Runs {
        static NEVER: Runs = Runs {
            handled_until: 0,
            is_running: false,
            is_owed: false,
            is_making_up: false,
            last_at: 0,
            last_error: None,
        };
        match job {
            PolicyJob::Backup => &self.backups,
            PolicyJob::Verify => &self.verifications,
            PolicyJob::Test => self.tests.as_ref().unwrap_or(&NEVER),
        }
    }

    pub(crate) fn runs_mut(&mut self, job: PolicyJob) -> &mut Runs {
        match job {
            PolicyJob::Backup => &mut self.backups,
            PolicyJob::Verify => &mut self.verifications,
            PolicyJob::Test => self.tests.get_or_insert_default(),
        }
    }
}

impl Runs {
    /// The step that the leader must commit now, if any. `due_at` is the first scheduled time after `handled_until`,
    /// and `is_under_way` says whether this leader is executing a run.
    pub fn next_step(&self, due_at: Option<u64>, now: u64, is_under_way: bool) -> Option<RunStep> {
        let lateness_ms = due_at.and_then(|due_at| now.checked_sub(due_at));
        if self.is_running && !is_under_way {
            Some(RunStep::Interrupt)
        } else if self.handled_until.saturating_sub(now) > CLOCK_LEAD_MS_MAX {
            Some(RunStep::Rewind)
        } else if lateness_ms.is_some_and(|ms| self.is_running || ms > LATENESS_MS_MAX) {
            Some(RunStep::Miss)
        } else if !is_under_way && (lateness_ms.is_some() || self.is_owed) {
            Some(RunStep::Begin)
        } else {
            None
        }
    }
}
