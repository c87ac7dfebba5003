//! Where VMs run: the planner, its rules, and the migrations that the cluster begins by itself.

pub mod affinity;
pub(crate) mod apply;
pub mod balance;
pub mod cpu;
pub mod explain;
pub mod followers;
pub mod forecast;
pub mod planner;
pub mod policy;
pub mod quarantine;
pub mod returns;
pub mod rules;
pub mod topology;
pub mod violations;
