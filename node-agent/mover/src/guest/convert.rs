//! Converts a guest with `virt-v2v-in-place`, and stores its writes as a change set. The disks are only read.

use std::fs::File;

use bellwether_import::Job;
use bellwether_import::changes::{ChangeSet, Overlay};
use bellwether_nbd::Exports;
use bellwether_proto::v1;
use bellwether_volume::Target;
use tonic::Status;

use super::disks::Disks;
use super::linux::{Hibernation, Inspection};
use crate::failure::Result;
use crate::images::{beside, write_extents};
use crate::libguestfs::{Guestfish, V2v, installed};
use crate::link::Link;
use crate::restore::target;

/// Returns the notes.
pub fn run(job: &v1::GuestJob, link: &Link) -> Result<Vec<String>> {
    let (reader, v2v) = (Guestfish::start(), V2v::start()?);
    let changes = target(job.changes.as_ref())?;
    let doubt = refuse_hibernated(reader, &Disks::open(&job.disks, true)?, link)?;
    let disks = Disks::open(&job.disks, true)?;
    link.meter.begin("starting virt-v2v".into(), 0);
    let converted = v2v.convert(disks.exports.clone(), job.firmware == "uefi", link);
    // virt-v2v can succeed after a failed read.
    disks.check()?;
    let converted = converted?;
    // QEMU keeps an overlay's tables in memory, and has written them when it disconnects from the backing disk.
    if disks.disconnects() != converted.connections {
        let text = "a program of virt-v2v was killed, so its changes are incomplete; check the node's free memory, \
                    and try again";
        return Err(Status::invalid_argument(text).into());
    }
    beside(&changes, link, |work| store(work, &disks, converted.overlays, changes.clone()))?;
    let mut notes = vec!["virt-v2v has converted the guest for virtio devices".to_owned()];
    notes.extend(converted.warnings.iter().map(|warning| format!("virt-v2v warns: {warning}")));
    notes.extend(doubt.map(|why| format!("{why}; if it is, boot it once with `noresume`")));
    Ok(notes)
}

/// virt-v2v refuses only a hibernated Windows. Returns why a Linux guest may be hibernated all the same.
fn refuse_hibernated(
    reader: Result<Guestfish>,
    disks: &Disks,
    link: &Link,
) -> Result<Option<String>> {
    if !disks.may_hold_system()? {
        return Ok(None);
    }
    if installed().guestfish.is_none() {
        return Ok(Some(
            "this node has no guestfish to see whether the guest is a hibernated Linux".into(),
        ));
    }
    link.meter.begin("checking that the guest is not hibernated".into(), 0);
    let mut reader = reader?;
    reader.launch(disks.exports.clone(), &disks.sector_bytes)?;
    match Inspection::of(&mut reader)? {
        Inspection::Linux { hibernation: Some(why @ Hibernation::Found), .. } => {
            Err(Status::invalid_argument(format!("{why}; start the source, and shut it down"))
                .into())
        }
        Inspection::Linux { hibernation, .. } => Ok(hibernation.map(|why| why.to_string())),
        _ => Ok(None),
    }
}

fn store(work: &Job, disks: &Disks, files: Vec<File>, changes: Target) -> Result<()> {
    let mut overlays = Vec::new();
    for file in files {
        overlays.push(Overlay::open(work, file)?);
    }
    let set = ChangeSet::new(overlays.iter().map(|it| it.ranges().clone()).collect());
    write_extents(set.bytes(), changes, |visit| {
        set.produce(
            |index, _, visit| {
                let name = index.to_string();
                overlays[index].read(work, |at, into| disks.exports.read(&name, at, into), visit)
            },
            visit,
        )
    })
}
