//! Answers requests for the guest's files in a backup.
//!
//! ```text
//!   repository --> this process -- NBD --> the appliance of libguestfs, a small VM that mounts the file systems
//!                        \------- pipes --> guestfish, which controls it
//! ```
//!
//! Only the appliance's kernel parses a file system, and links are resolved there. No name from a guest becomes a path
//! on the host.

mod disks;
mod fstab;
mod guest;
mod names;

use bellwether_proto::v1;
use bellwether_proto::v1::mover_input::Kind as Input;
use bellwether_proto::v1::mover_output::Kind as Output;
use tonic::{Code, Status};

use self::disks::Disks;
use self::guest::Guest;
use crate::catalog::Catalog;
use crate::damage;
use crate::failure::{Failure, Result};
use crate::libguestfs::Guestfish;
use crate::link::{Inputs, Link};

pub fn run(
    catalog: &Catalog,
    job: &v1::BrowseJob,
    mut inputs: Inputs,
    link: &Link,
) -> Result<v1::BackupProgress> {
    let fish = Guestfish::start();
    let choice = job.choice.clone().unwrap_or_default();
    let (backup, notes) = damage::report(catalog, &choice.id, link, catalog.choose(&choice, link))?;
    link.meter.begin(format!("opening the disks of {}", backup.vm), 0);
    let disks = damage::report(catalog, &backup.id, link, Disks::of(catalog, &backup))?;
    // Only the repository's errors are damage. A backup is whole even if its file systems cannot be read.
    let check = || damage::report(catalog, &backup.id, link, disks.check());
    let opened = fish.and_then(|mut fish| {
        let sector_bytes = Vec::from_iter(disks.all.iter().map(|disk| disk.sector_bytes));
        fish.launch(disks.clone(), &sector_bytes)?;
        Guest::inspect(fish, &disks.names)
    });
    let mut guest = check().and(opened)?;
    loop {
        let last = match link.receive(&mut inputs)? {
            Input::ListFiles(request) => guest.list(&request).map(|mut files| {
                files.notes.extend(notes.clone());
                Output::Files(v1::GuestFiles { backup_id: backup.id.clone(), ..files })
            }),
            Input::GetFile(request) => guest
                .get(&request, |frame| link.send(Output::Contents(frame)))
                .map(Output::Contents),
            _ => Err(Status::invalid_argument("this job takes only requests for files").into()),
        };
        // If the repository has failed, the appliance's view of the file system cannot be trusted.
        check()?;
        link.send(match last {
            Err(Failure(it)) if matches!(it.code(), Code::NotFound | Code::InvalidArgument) => {
                Output::Refusal(v1::MoverFailure {
                    code: it.code().into(),
                    message: it.message().into(),
                })
            }
            last => last?,
        })?;
    }
}
