//! All cluster tests in one program, because each separate program would take as long to link.
#![forbid(unsafe_code)]

mod backup;
mod backup_faults;
mod backup_restore;
mod bad_input;
mod balloon;
mod change_places;
mod checkpoints;
mod clocks;
mod console;
mod disk_files;
mod dr;
mod dr_faults;
mod dr_plans;
mod dr_recovery;
mod graceful;
mod handover;
mod hotplug;
mod lost_seal;
mod mac_addresses;
mod migration_faults;
mod pre_copy;
mod provisioning;
mod quorum;
mod removal;
mod rules;
mod security;
mod setup;
mod stalled_console;
mod state_files;
mod storage_full;
mod torture;
mod tutorial;
mod validate;
