//! Scenarios: the actions on a cluster, and the expected results. docs/dev/lab.md describes the format.

mod cloud;
mod command;
mod database;
mod debian;
mod expect;
mod fencing;
mod library;
mod libvirt;
mod needs;
mod parse;
mod run;
mod verbs;

pub use library::Library;
pub use needs::Needs;
pub use parse::{Line, Scenario, Step, VmForm, WatchdogBehaviour};
pub use run::{Report, Runner};
