//! The AHCI controller, its SATA disks and the CD drive.

mod boot;
mod cd;
mod disk;
mod guarantees;
mod hba;
