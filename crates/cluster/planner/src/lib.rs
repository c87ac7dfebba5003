//! Compares a VM with what is wanted, and plans the changes (ADR 0062).
//!
//! ```text
//!   file of `bell apply` --with its defaults--+
//!                                             +--> WantedVm --+
//!   VmDefinition of the API ------------------+               +--plan--> Plan
//!                                                 CurrentVm --+
//! ```
//!
//! A front end translates its input, and carries the plan out. `bell` plans locally, so that it works with the leaders
//! of older releases. Permissions, and whether the things that a plan names exist, are for the front end to check.
#![forbid(unsafe_code)]

mod current;
mod differences;
mod disks;
mod hardware;
mod nics;
mod pairing;
mod plan;
mod problem;
mod settings;
#[cfg(test)]
mod tests;
mod unnamed_disks;
mod wanted;

use bellwether_proto::v1;

pub use self::current::{AttachedDisk, CurrentVm, Volume, bus_or_model, spelled_out};
pub use self::differences::Differences;
pub use self::pairing::unpaired;
pub use self::plan::{AddedDisk, ChangedNic, DiskPlan, Lines, NicPlan, Plan, Removal};
pub use self::problem::Problem;
pub use self::wanted::{
    Cd, DiskId, DiskOptions, MachineRevision, Place, Power, Size, WantedDisk, WantedNic, WantedVm,
};

/// The differences between the front ends that do not fit into a [`WantedVm`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether a disk is moved to change its storage, or to encrypt it. If not, its storage is ignored, and a plain disk
    /// in a VM that should be encrypted is a problem.
    pub moves_disks: bool,
    pub wording: Wording,
}

/// The two front ends were released with different words for a new disk, and for the size that a disk needs. Only the
/// plan of a file shows a monitor's command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wording {
    File,
    Definition,
}

/// Plans the changes that make the VM as it is wanted.
pub fn plan(wanted: &WantedVm, current: &CurrentVm, options: Options) -> Plan {
    let mut planner = Planner { wanted, current, options, plan: Plan::default() };
    planner.compare_power();
    if wanted.power == Some(Power::Absent) {
        return planner.plan;
    }
    planner.compare_name_and_pool();
    planner.compare_plain_settings();
    planner.compare_cds();
    planner.compare_machine();
    planner.compare_encryption();
    planner.compare_tags();
    planner.compare_values();
    planner.compare_monitor();
    planner.compare_rules();
    planner.compare_disks();
    planner.compare_nics();
    planner.plan
}

struct Planner<'a> {
    wanted: &'a WantedVm,
    current: &'a CurrentVm,
    options: Options,
    plan: Plan,
}

impl Planner<'_> {
    fn compare_power(&mut self) {
        self.plan.power =
            self.plan.lines.power.if_given("state", &self.current.power, &self.wanted.power);
    }

    fn compare_encryption(&mut self) {
        let current = self.current;
        if !self.options.moves_disks {
            if self.wanted.encrypt == Some(true) && current.has_plain_disk() {
                self.plan.problems.push(Problem::PlainDisk { vm: current.spec.name.clone() });
            }
            return;
        }
        let lines = &mut self.plan.lines.settings;
        match lines.if_given("encrypt", &current.is_encrypted(), &self.wanted.encrypt) {
            Some(true) if !current.is_new() => {
                let request =
                    v1::MoveDiskRequest { all: true, encrypt: true, ..Default::default() };
                self.plan.disks.moves.push(request);
            }
            Some(false) => self.plan.problems.push(Problem::Decryption),
            _ => {}
        }
    }
}
