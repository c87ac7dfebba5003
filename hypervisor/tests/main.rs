//! All integration tests of the VMM, in one binary so that they are linked only once.
#![allow(clippy::unwrap_used)]

mod attack;
mod balloon;
mod boot;
mod boot_loaders;
mod capture;
mod checkpoint;
mod common;
mod cpu_reset;
mod dirty_log;
mod disk_errors;
mod disk_files;
mod disk_move;
mod disk_queue;
mod driver;
mod fencing;
mod firmware;
mod golden_guest;
mod guest_agent;
mod guest_services;
mod hostile;
mod hostile_engine;
mod hostile_pci;
mod large_sectors;
mod loop_device;
mod measure;
mod measure_disk;
mod measure_precopy;
mod net;
mod plug;
mod precopy;
mod selftest;
mod snapshot;
mod vcpu_state;
mod vsock;
mod watchdog;
