//! Storages, their managed files, and moves of disks between them.

pub mod catalog;
pub mod ceph;
pub mod disk_move;
pub mod disk_names;
mod encryption;
pub mod lun;
