//! Sends the recovery points of one VM to a replica. For each one, it takes a point-in-time view of the disks and lists
//! the blocks that may have changed. It then sends the pages whose hashes differ from the replica's. See
//! `replica.proto`.

mod at_rest;
mod compare;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, BackupStage, mover_input, mover_output};
use bellwether_replica::wire::{BLOCK_BYTES, FILE_BYTES_MAX, pack_blocks, unpack_blocks};
use bellwether_tracking::Bitmap;
use bellwether_volume::Source;
use futures::FutureExt;
use tonic::Status;

use self::at_rest::{AtRest, Seen};
use self::compare::Comparison;
use crate::direct::Route;
use crate::failure::{Failure, Result, pass};
use crate::link::{Inputs, Link};
use crate::point::Point;
use crate::vmm;

/// One file of a point.
struct Offer {
    file: v1::ReplicaFile,
    /// The blocks that may differ from the replica's, and the blocks that may have data.
    candidates: Bitmap,
    data: Bitmap,
    /// The open file, if no VMM is writing it; `None` if it is read through the VMM.
    at_rest: Option<AtRest>,
}

struct Sender<'a> {
    job: &'a v1::SendJob,
    consumer: &'a str,
    storage: PathBuf,
    vmm_socket: &'a str,
    route: Route,
    inputs: Inputs,
    link: &'a Link,
    /// The files that no VMM was writing when the last point was sent, by name. Each has the size, version and content
    /// hash that it had then.
    seen: BTreeMap<String, Seen>,
}

pub fn run(
    job: &v1::SendJob,
    vmm_socket: &str,
    inputs: Inputs,
    link: &Link,
) -> Result<v1::BackupProgress> {
    let replica = job.replica.as_ref();
    let (replica, storage) = replica
        .and_then(|it| Some((it, PathBuf::from(&it.storage.as_ref()?.path))))
        .ok_or_else(|| Status::invalid_argument("the job names no replica"))?;
    let _tried_again_by_the_next_job =
        bellwether_replica::drop_stale_journal(&storage, &replica.id, replica.generation);
    let (consumer, seen) = (&replica.id, BTreeMap::new());
    let mut sender = Sender {
        job,
        consumer,
        storage,
        vmm_socket,
        inputs,
        link,
        seen,
        route: Route::new(job.direct.clone()),
    };
    loop {
        let mover_input::Kind::Frame(frame) = link.receive(&mut sender.inputs)? else { continue };
        match frame.kind {
            Some(Frame::Cut(request)) if request.survey => sender.survey(&request)?,
            Some(Frame::Cut(request)) => sender.send_point(&request)?,
            _ => {}
        }
    }
}

impl<'a> Sender<'a> {
    fn survey(&self, request: &v1::CutRequest) -> Result<()> {
        let mut sent = v1::FilesSent { complete: true, ..<_>::default() };
        if self.job.runs_here && !request.at_rest {
            sent.changed_bytes = self.link.wait(vmm::written_bytes(self.vmm_socket))?;
        }
        let measure = |source| Ok(describe(source, Source::open(path_of(source))?.bytes));
        let files = request.sources.iter().map(measure).collect::<Result<_>>()?;
        self.link.send_frame(Frame::Sent(sent))?;
        self.announce(files, String::new())
    }

    fn send_point(&mut self, request: &v1::CutRequest) -> Result<()> {
        let is_live = |source: &v1::FileSource| source.slot.is_some() && !request.at_rest;
        let mut offers = BTreeMap::new();
        // Handle the files that no VMM writes before taking the point. Hashing them can take long, and the VMM's point
        // should be short-lived.
        for source in request.sources.iter().filter(|it| !is_live(it)) {
            offers.insert(&source.name, self.offer_at_rest(request, source)?);
        }
        if request.direct {
            self.link.wait(self.route.connect().map(Ok))?;
        }
        self.wait_at(request, BackupStage::Prepared)?;
        let (mut point, mut consistency) = (None, "stopped".to_owned());
        if request.at_rest {
            self.wait_at(request, BackupStage::Frozen)?;
            self.wait_at(request, BackupStage::Cut)?;
        } else {
            let (cut, ready) = self.cut(request)?;
            (point, consistency) = (Some(cut), ready.consistency.unwrap_or_default().level);
            let mut disks = ready.disks;
            for source in request.sources.iter().filter(|it| is_live(it)) {
                let is_it = |disk: &v1::PointDisk| {
                    Some(disk.slot) == source.slot && Path::new(&disk.path) == path_of(source)
                };
                let disk = disks.swap_remove(disks.iter().position(is_it).ok_or_else(replugged)?);
                self.seen.remove(&source.name);
                offers.insert(&source.name, offer_live(source, disk, request.compare));
            }
            if !disks.is_empty() {
                return Err(replugged());
            }
        }
        pass("dr.send.cut")?;
        let offers = request.sources.iter().filter_map(|source| offers.remove(&source.name));
        let offers: Vec<Offer> = offers.collect();
        self.announce(offers.iter().map(Offer::packed).collect::<Result<_>>()?, consistency)?;

        let direct = if request.direct { self.route.connection.as_mut() } else { None };
        let mut comparison = Comparison::new(&self.job.vm_id, &mut self.inputs, self.link, direct);
        for offer in &offers {
            match (&offer.at_rest, &mut point, offer.file.slot) {
                (Some(file), ..) => comparison.send(offer, |at, into| file.read(at, into))?,
                (None, Some(point), Some(slot)) if !offer.candidates.is_empty() => {
                    let mut export = point.open(slot)?;
                    comparison.send(offer, |at, into| point.read(&mut export, at, into))?;
                }
                _ => {}
            }
        }
        point.map(Point::end).transpose()?;
        for offer in offers {
            if let Some(file) = offer.at_rest {
                self.seen.insert(offer.file.name, file.finish()?);
            }
        }
        comparison.complete()
    }

    fn cut(&mut self, request: &v1::CutRequest) -> Result<(Point<'a>, v1::PointReady)> {
        let mut cut = v1::CutPoint {
            consumer: self.consumer.into(),
            everything: request.compare,
            hold: request.in_group,
            block_bytes: BLOCK_BYTES as u32,
            scratch_directory: self.storage.join("state").display().to_string(),
            ..<_>::default()
        };
        for source in &request.sources {
            let Some((slot, base)) = source.slot.zip(base_of(request, source)) else { continue };
            cut.since.insert(slot, base.token.clone());
            if !base.also.is_empty() {
                let bytes = Source::open(path_of(source))?.bytes;
                let also = unpack_blocks(&base.also, bytes).map_err(malformed)?;
                cut.also.insert(slot, also.to_bytes(bytes));
            }
        }
        let mut point = Point::connect(self.vmm_socket, self.link)?;
        if request.freeze {
            point.freeze()?;
        }
        self.wait_at(request, BackupStage::Frozen)?;
        bellwether_failpoint::hit_error("mover-cutting")
            .map_err(|injected| Status::aborted(injected.0))?;
        point.cut(cut)?;
        self.wait_at(request, BackupStage::Cut)?;
        let ready = point.resume()?;
        Ok((point, ready))
    }

    fn wait_at(&mut self, request: &v1::CutRequest, stage: BackupStage) -> Result<()> {
        if request.in_group {
            self.link.send(mover_output::Kind::Waiting(stage.into()))?;
            while self.link.receive(&mut self.inputs)? != mover_input::Kind::Proceed(stage.into()) {
            }
        }
        Ok(())
    }

    fn announce(&self, files: Vec<v1::ReplicaFile>, consistency: String) -> Result<()> {
        let vm_id = self.job.vm_id.clone();
        let vm = v1::ReplicaVm { vm_id, files, consistency, ..<_>::default() };
        self.link.send_frame(Frame::Files(vm))
    }
}

impl Offer {
    fn packed(&self) -> Result<v1::ReplicaFile> {
        let v1::ReplicaFile { name, bytes, .. } = &self.file;
        if *bytes > FILE_BYTES_MAX {
            let text = format!("{name} is larger than 16 TiB, which is the limit for replication");
            return Err(Status::failed_precondition(text).into());
        }
        let candidates = pack_blocks(&self.candidates, *bytes).map_err(malformed)?;
        Ok(v1::ReplicaFile { candidates, ..self.file.clone() })
    }
}

fn offer_live(source: &v1::FileSource, disk: v1::PointDisk, compare: bool) -> Offer {
    let candidates = if disk.is_tracked && !compare {
        Bitmap::from_bytes(BLOCK_BYTES, &disk.changed)
    } else {
        all_blocks(disk.bytes)
    };
    let file = v1::ReplicaFile { token: disk.token, ..describe(source, disk.bytes) };
    Offer { file, candidates, data: Bitmap::from_bytes(BLOCK_BYTES, &disk.wanted), at_rest: None }
}

fn all_blocks(bytes: u64) -> Bitmap {
    let mut all = Bitmap::new(BLOCK_BYTES);
    all.set(&(0..bytes));
    all
}

fn describe(source: &v1::FileSource, bytes: u64) -> v1::ReplicaFile {
    v1::ReplicaFile { name: source.name.clone(), bytes, slot: source.slot, ..<_>::default() }
}

fn path_of(source: &v1::FileSource) -> &Path {
    Path::new(source.file.as_ref().map_or("", |file| &file.path))
}

/// The replica's current version of a file. Returns `None` unless that version has a changed-block tracking token.
fn base_of<'r>(request: &'r v1::CutRequest, source: &v1::FileSource) -> Option<&'r v1::FileBase> {
    request.base.iter().find(|base| base.name == source.name && !base.token.is_empty())
}

fn replugged() -> Failure {
    Failure(Status::aborted("the VM's disks were changed while a point was taken"))
}

fn malformed(error: io::Error) -> Failure {
    Failure(Status::invalid_argument(format!("encode or decode a frame: {error}")))
}
