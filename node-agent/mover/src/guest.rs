//! Prepares the guest of an imported VM for its new devices. See `GuestJob` in `mover.proto`.
//!
//! Only the appliance of libguestfs parses the guest's file systems, as in [`crate::browse`].

mod convert;
mod disks;
mod linux;
mod network;
mod nic_names;
mod rule;
mod swap;

use bellwether_proto::v1::{self, mover_output};

use crate::failure::Result;
use crate::link::Link;

pub fn run(job: &v1::GuestJob, link: &Link) -> Result<v1::BackupProgress> {
    let notes =
        if job.changes.is_some() { convert::run(job, link)? } else { nic_names::run(job, link)? };
    link.send(mover_output::Kind::GuestReport(v1::GuestReport { notes }))?;
    Ok(v1::BackupProgress::default())
}
