//! Finds what has changed on a source's disks since their warm copy, and turns that into a change set.

use std::iter::from_fn;
use std::ops::ControlFlow;
use std::sync::Arc;

use bellwether_import::changes::{ChangeSet, Ranges};
use bellwether_import::source_vm::qemu::{BitmapChanges, Host};
use bellwether_import::source_vm::{Changes, warm_update};
use bellwether_import::{Error, Job, Visit};
use bellwether_proto::v1;
use tokio::sync::mpsc;

use crate::client::{Cluster, Transfers};
use crate::commands::transfer::contents::Contents;
use crate::commands::transfer::source_vm::local_source::{LocalSource, StoppedDisks};
use crate::commands::work::Local;
use crate::exit::{Exit, Failure, Subject, reason_of};

/// How many messages with hashes are received ahead of the comparison.
const HASHES_AHEAD: usize = 4;

/// The open disks of a source, and how the changes of each are found.
pub struct SourceChanges {
    pub disks: Arc<StoppedDisks>,
    changes: Vec<Changes>,
}

impl SourceChanges {
    /// Opens and locks the disks, and reads only their tables and bitmaps.
    pub fn find(
        job: &Job,
        source: &LocalSource,
        import: &v1::WarmImport,
        compares: bool,
    ) -> Result<Self, Error> {
        let disks = StoppedDisks::open(job, source)?;
        let update = warm_update(&import.marks, import.revision, compares);
        let mut changes = disks.files.lock().changes(job, &update)?;
        for (index, of_disk) in changes.iter_mut().enumerate() {
            let found = &disks.found[index];
            let is_listed = of_disk.ranges.is_some() || of_disk.may_use_bitmap;
            if is_listed && import.disk_bytes.get(index) != Some(&found.bytes) {
                *of_disk = Changes::compared(found, "its size has changed");
            } else if of_disk.may_use_bitmap {
                let (files, mark) = (disks.files.lock(), &import.marks[index]);
                *of_disk = match Host::default().read_bitmap(job, &files, index, mark)? {
                    BitmapChanges::Dirty(ranges) => Changes::listed("bitmap", ranges),
                    BitmapChanges::Compare(why) => Changes::compared(found, &why),
                };
            }
        }
        Ok(Self { disks: Arc::new(disks), changes })
    }

    pub fn summary(&self, revision: u32) -> v1::UploadedChanges {
        v1::UploadedChanges {
            revision,
            disk_bytes: self.disks.found.iter().map(|disk| disk.bytes).collect(),
            changes: self.changes.iter().map(|it| it.report.clone()).collect(),
        }
    }

    /// Compares the disks whose changes nothing lists with the warm copy that has this name.
    pub async fn into_set(
        self,
        local: &mut Local<'_>,
        cluster: &Cluster,
        name: &str,
    ) -> Result<ChangedBlocks, Failure> {
        let mut all = Vec::new();
        for (disk, changes) in (0..).zip(self.changes) {
            let request = v1::WarmDiskRequest { name: name.to_owned(), disk };
            all.push(match changes.ranges {
                Some(ranges) => ranges,
                None => compare(local, cluster, Arc::clone(&self.disks), request).await?,
            });
        }
        Ok(ChangedBlocks { disks: self.disks, set: ChangeSet::new(all) })
    }
}

/// Hashes a disk here while a node hashes its copy.
async fn compare(
    local: &mut Local<'_>,
    cluster: &Cluster,
    disks: Arc<StoppedDisks>,
    request: v1::WarmDiskRequest,
) -> Result<Ranges, Failure> {
    let (sender, mut receiver) = mpsc::channel(HASHES_AHEAD);
    let index = request.disk as usize;
    let what = local.what.clone();
    let receive = async move {
        let call = async |mut client: Transfers| client.hash_warm_disk(request.clone()).await;
        let mut stream = cluster.query(&what, &Subject::Cluster, call).await?;
        let broken = |status| {
            let reason = reason_of(&status);
            Failure::new(
                Exit::Refused,
                format!("cannot {what}: hashing the copy has failed: {reason}"),
            )
            .remedy("nothing was changed; repeat the command")
        };
        while let Some(hashes) = stream.message().await.map_err(broken)? {
            if sender.send(hashes).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let compare = local.run(move |job| {
        disks.files.lock().compare(job, index, from_fn(|| receiver.blocking_recv()))
    });
    let (ranges, ()) = tokio::try_join!(compare, receive)?;
    Ok(ranges)
}

/// The change set of a source's disks, as the contents of an upload.
pub struct ChangedBlocks {
    disks: Arc<StoppedDisks>,
    set: ChangeSet,
}

impl ChangedBlocks {
    pub fn bytes(&self) -> u64 {
        self.set.bytes()
    }

    /// A value that identifies the contents; `None` if a disk is on a block device.
    pub fn fingerprint(&self) -> Option<impl std::hash::Hash> {
        let ranges = Vec::from_iter(self.set.disks().iter().map(Ranges::all));
        Some((self.disks.versions()?, ranges))
    }
}

impl Contents for ChangedBlocks {
    /// Always reads from the beginning, because the checksum covers everything.
    fn read(
        &self,
        job: &Job,
        _step: &str,
        _offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        let read = |index: usize, ranges: &Ranges, visit: Visit<'_>| {
            self.disks.files.lock().read_ranges(job, index, ranges, visit)
        };
        let flow = self.set.produce(read, visit)?;
        if flow.is_continue() {
            self.disks.check_unchanged()?;
        }
        Ok(flow)
    }
}
