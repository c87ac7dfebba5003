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
    refuse_hibernated(reader, &Disks::open(&job.disks, true)?, link)?;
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
    Ok(notes)
}

/// virt-v2v does not check that for Linux.
fn refuse_hibernated(reader: Result<Guestfish>, disks: &Disks, link: &Link) -> Result<()> {
    if !disks.may_hold_system()? {
        return Ok(());
    }
    let refused = |text: String| Err(Status::invalid_argument(text).into());
    if installed().guestfish.is_none() {
        return refused("a conversion needs guestfish to see that the guest is not hibernated; install it on the nodes".into());
    }
    link.meter.begin("checking that the guest is not hibernated".into(), 0);
    let mut reader = reader?;
    reader.launch(disks.exports.clone(), &disks.sector_bytes)?;
    let Inspection::Linux { hibernation: Some(why), .. } = Inspection::of(&mut reader)? else {
        return Ok(());
    };
    let remedy = match why {
        Hibernation::Found => "start the source, and shut it down",
        Hibernation::Possible => {
            "add the virtio drivers in the source, and import it without a conversion"
        }
    };
    refused(format!("{why}; {remedy}"))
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
