//! The lab: a cluster of real hosts on one machine. Each host is a software-emulated machine with Debian's kernel
//! and KVM, so power cuts, freezes and link failures are real. It needs no privileges, no KVM and no devices on
//! this machine.
//!
//! ```text
//! lab process                                   a host (QEMU)
//!   timeline  <------- console, log ----------  kernel, journald
//!   channel   <------- control channel ------>  lab agent: runs programs, follows guests
//!   fabric    <------- a cable per network -->  management, storage, guests
//!   machine   -------- power, freeze -------->  the process itself
//!   ceph      <------- storage network ------>  the kernel's CephFS client, with `--storage ceph`
//!   libvirt   <------- management, guests --->  `bell` imports a guest from there
//!   supply    <------- control channel -------  `fence_lab`, a fence agent: fence devices
//! ```
#![forbid(unsafe_code)]

pub mod ceph;
pub mod channel;
pub mod client;
pub mod cluster;
pub mod console;
pub mod debian;
pub mod fabric;
pub mod failover;
pub mod form;
pub mod lab;
pub mod libvirt;
pub mod listener;
pub mod machine;
pub mod monitor;
pub mod namespaces;
pub mod programs;
pub mod releases;
pub mod scenario;
pub mod shell;
pub mod supply;
pub mod timeline;
pub mod traces;
pub mod watch;
pub mod wire;
