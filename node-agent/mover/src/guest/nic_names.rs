//! Keeps the names of a Linux guest's NICs, with a udev rule.
//!
//! One appliance reads the guest, and changes nothing. Only if a rule is needed does a second one mount the root file
//! system for writing. Its flushes reach the disks, so a kill at any moment is like a crash of the guest.

use bellwether_proto::v1;
use bellwether_types::text::shorten;

use super::disks::Disks;
use super::linux::Inspection;
use super::network::{Configuration, Files};
use super::rule::{self, Nic, Plan};
use crate::failure::Result;
use crate::libguestfs::{Guestfish, installed};
use crate::link::Link;

/// Returns the notes. Only the disks' own errors fail the job, because the VM can be used without the rule.
pub fn run(job: &v1::GuestJob, link: &Link) -> Result<Vec<String>> {
    // Both are taken now, so that their directories are removed on every path.
    let (reader, writer) = (Guestfish::start(), Guestfish::start());
    let nics = Nic::all(&job.nics)?;
    if nics.is_empty() {
        return Ok(Vec::new());
    }
    let disks = Disks::open(&job.disks, false)?;
    if !disks.may_hold_system()? {
        return Ok(Vec::new());
    }
    let notes = if installed().guestfish.is_some() {
        reader.and_then(|reader| keep_names(reader, writer?, &disks, &nics, link))
    } else {
        Ok(vec![not_kept("this node has no guestfish; install guestfish and libguestfs-xfs")])
    };
    disks.close()?;
    link.check()?;
    Ok(notes.unwrap_or_else(|failure| vec![not_kept(failure.0.message())]))
}

fn keep_names(
    mut reader: Guestfish,
    mut writer: Guestfish,
    disks: &Disks,
    nics: &[Nic],
    link: &Link,
) -> Result<Vec<String>> {
    link.meter.begin("reading the guest's network settings".into(), 0);
    reader.launch(disks.exports.clone(), &disks.sector_bytes)?;
    let (root, hibernation) = match Inspection::of(&mut reader)? {
        Inspection::Linux { root, hibernation } => (root, hibernation),
        Inspection::OtherSystem => return Ok(Vec::new()),
        Inspection::NoSystem => {
            return Ok(vec![not_kept("no system was found on the disks, which may be encrypted")]);
        }
        Inspection::SeveralSystems => return Ok(vec![not_kept("the disks hold several systems")]),
    };
    let plan = Plan::new(nics, &Configuration::read(&mut reader)?);
    let old_text = reader.read(rule::PATH)?;
    // QEMU has opened the disks read-only for this appliance, so it could not write even if it outlived this.
    drop(reader);

    let mut notes = Vec::from_iter(plan.problems.iter().map(|why| not_kept(why)));
    if plan.renames.is_empty() {
        if old_text.is_some() {
            notes.push(format!("{} in the guest already names its NICs", rule::PATH));
        }
    } else if let Some(why) = hibernation {
        notes.push(not_kept(&why.to_string()));
    } else {
        link.check()?;
        link.meter.begin("writing a udev rule for the guest's NICs".into(), 0);
        disks.allow_writes();
        writer.launch(disks.exports.clone(), &disks.sector_bytes)?;
        root.write_rule(&mut writer, &plan.file(old_text))?;
        notes.push(format!("wrote {} in the guest: {}", rule::PATH, plan.summary()));
    }
    Ok(notes)
}

fn not_kept(why: &str) -> String {
    format!(
        "NIC names were not kept: {}; if a Linux guest has lost its address, correct the name in its network \
         settings on the console",
        shorten(why, 500)
    )
}
