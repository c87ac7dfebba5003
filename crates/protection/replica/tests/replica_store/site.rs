//! The two ends of a replication: a source in memory, and the storage of the replica.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use bellwether_proto::v1;
use bellwether_replica::wire::{
    BLOCK_BYTES, BLOCK_HASH_BYTES, Changes, HASH_BYTES, ZERO_HASH, pack_blocks, page_hash,
    unpack_blocks,
};
use bellwether_replica::{Points, Receiver, Result, copy_point, promote};
use bellwether_tracking::Bitmap;
use tempfile::TempDir;

pub const VM: &str = "00000000-0000-4000-8000-000000000001";
pub const ID: &str = "5e1f";
pub const PAGE: usize = 4096;
pub const BLOCK: usize = BLOCK_BYTES as usize;

/// The contents of the files, by name. Only those named `disk-SLOT` are writable.
pub type Files = BTreeMap<String, Vec<u8>>;

pub struct Site {
    pub storage: TempDir,
    pub generation: u64,
    pub journal_s: u64,
    pub journal_bytes: u64,
    pub now_ms: u64,
    pub files: Files,
    pub consistency: &'static str,
    pub original: String,
    /// The blocks that have changed since each point, by the point's token and the file's name.
    pub tracking: BTreeMap<(String, String), Bitmap>,
}

impl Site {
    pub fn new(disk_bytes: usize) -> Self {
        Self {
            storage: tempfile::tempdir().unwrap(),
            generation: 1,
            journal_s: 3600,
            journal_bytes: 1 << 30,
            now_ms: 0,
            files: Files::from([("disk-0".into(), vec![0; disk_bytes])]),
            consistency: "crash",
            original: String::new(),
            tracking: BTreeMap::new(),
        }
    }

    pub fn write(&mut self, name: &str, offset: usize, bytes: usize, value: u8) {
        let file = self.files.get_mut(name).unwrap();
        let end = offset + bytes;
        let start = offset.min(file.len());
        file.resize(file.len().max(end), 0);
        file[offset..end].fill(value);
        for (_, changed) in self.tracking.iter_mut().filter(|((_, of), _)| of == name) {
            changed.set(&(start as u64..end as u64));
        }
    }

    /// Replaces or removes a file, which ends its tracking.
    pub fn replace(&mut self, name: &str, contents: Option<Vec<u8>>) {
        self.tracking.retain(|(_, of), _| of != name);
        self.files.remove(name);
        self.files.extend(contents.map(|it| (name.to_owned(), it)));
    }

    pub fn replica(&self) -> Option<v1::ReplicaRef> {
        let storage = self.file("").storage;
        Some(v1::ReplicaRef {
            id: ID.into(),
            storage,
            generation: self.generation,
            ..<_>::default()
        })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.storage.path().join("replicas").join(ID).join(name)
    }

    pub fn file(&self, name: &str) -> v1::FileRef {
        let path = self.storage.path().display().to_string();
        let storage = Some(v1::StorageRef { path, marker: String::new() });
        v1::FileRef { storage, path: self.path(name).display().to_string() }
    }

    pub fn open(&self) -> Result<Receiver> {
        let Self { journal_s, journal_bytes, .. } = *self;
        let replica = self.replica();
        Receiver::open(&v1::ReceiveJob { replica, journal_s, journal_bytes, ..<_>::default() })
    }

    /// Creates a point, one second after the last.
    pub fn cut(&mut self, base: &v1::ReplicaBase) -> v1::ReplicaPoint {
        self.now_ms += 1000;
        let (token, mut files) = (format!("at-{}", self.now_ms), Vec::new());
        for (name, contents) in &self.files {
            let (bytes, mut candidates) = (contents.len() as u64, Bitmap::new(BLOCK_BYTES));
            let base = base.files.iter().find(|it| it.name == *name);
            let changed = base.and_then(|it| self.tracking.get(&(it.token.clone(), name.clone())));
            match base.zip(changed) {
                Some((base, changed)) => {
                    candidates = unpack_blocks(&base.also, bytes).unwrap();
                    candidates.add(changed);
                }
                None => _ = candidates.set(&(0..bytes)),
            }
            let mut file = v1::ReplicaFile {
                name: name.clone(),
                bytes,
                slot: name.strip_prefix("disk-").map(|slot| slot.parse().unwrap()),
                candidates: pack_blocks(&candidates, bytes).unwrap(),
                file: Some(self.file(name)),
                ..<_>::default()
            };
            if file.slot.is_some() {
                file.token.clone_from(&token);
                self.tracking.insert((token.clone(), name.clone()), Bitmap::new(BLOCK_BYTES));
            } else {
                file.content_hash = blake3::hash(contents).as_bytes().to_vec();
                file.original.clone_from(&self.original);
            }
            files.push(file);
        }
        let (vm_id, consistency) = (VM.into(), self.consistency.into());
        let vm = v1::ReplicaVm { vm_id, files, consistency, ..<_>::default() };
        v1::ReplicaPoint { vms: vec![vm], ..<_>::default() }
    }

    /// Begins a point on `receiver`, and returns the pages in which this site's files differ from the replica's, one
    /// frame for each block.
    pub fn offer(&self, receiver: &mut Receiver, point: &v1::ReplicaPoint) -> Vec<v1::Pages> {
        let (mut hashes, mut frames) = (BTreeMap::<String, Vec<u8>>::new(), Vec::new());
        let collect = |message: v1::PageHashes| {
            let all = hashes.entry(message.name).or_default();
            all.extend(ZERO_HASH.repeat(message.zero_blocks as usize * BLOCK / PAGE));
            all.extend(message.hashes);
            true
        };
        receiver.begin(point.clone()).unwrap().run(collect).unwrap();
        for file in &point.vms[0].files {
            let (ours, theirs) =
                (&self.files[&file.name], hashes.remove(&file.name).unwrap_or_default());
            let candidates = unpack_blocks(&file.candidates, file.bytes).unwrap();
            if file.slot.is_some() {
                assert_eq!((theirs.len() / BLOCK_HASH_BYTES * BLOCK) as u64, candidates.bytes());
            }
            for (block, theirs) in candidates.blocks_from(0).zip(theirs.chunks(BLOCK_HASH_BYTES)) {
                let mut changes = Changes::default();
                let pages = ours[block.start as usize..].chunks(PAGE).zip(block.step_by(PAGE));
                for ((page, offset), hash) in pages.zip(theirs.chunks(HASH_BYTES)) {
                    if page_hash(page) != *hash {
                        changes.push(offset, page);
                    }
                }
                if !changes.is_empty() {
                    frames.push(changes.pack(VM, &file.name).unwrap());
                }
            }
        }
        frames
    }

    /// Creates a point and sends its pages, without committing it. Returns how many blocks differed.
    pub fn stage(&mut self, receiver: &mut Receiver, attempt: u64) -> usize {
        let point = v1::ReplicaPoint { attempt, ..self.cut(&receiver.base(0)) };
        let frames = self.offer(receiver, &point);
        frames.iter().for_each(|pages| receiver.pages(pages).unwrap());
        frames.len()
    }

    pub fn commit(&self, receiver: &mut Receiver) -> v1::ReplicaPoint {
        receiver.commit(&v1::PointEnd { age_ms: 0, at_ms: self.now_ms }).unwrap()
    }

    /// Sends, commits and applies a point. Returns its number, and how many blocks differed.
    pub fn send(&mut self, receiver: &mut Receiver) -> (u64, usize) {
        let blocks = self.stage(receiver, 0);
        let number = self.commit(receiver).number;
        receiver.apply().unwrap();
        (number, blocks)
    }

    pub fn points(&self) -> Points {
        Points::read(self.replica().as_ref()).unwrap()
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.points().list().unwrap().iter().map(|it| it.number).collect()
    }

    pub fn copy_job(&self, number: u64) -> v1::CopyPointJob {
        let point = self.points().choose(&v1::PointChoice { number, ..<_>::default() }).unwrap();
        let names = point.vms[0].files.iter().map(|it| &it.name);
        let targets =
            names.map(|name| (format!("{VM}/{name}"), self.file(&format!("copy/{name}"))));
        v1::CopyPointJob { replica: self.replica(), number, targets: targets.collect() }
    }

    pub fn copy(&self, number: u64) -> Files {
        read(&copy_point(&self.copy_job(number), &|_| Ok(())).unwrap())
    }

    /// Promotes the replica for the generation that it has now.
    pub fn promote(&self, number: u64) -> Result<v1::ReplicaPoint> {
        promote(&v1::PromoteJob { replica: self.replica(), number }).map(|(point, _)| point)
    }
}

/// Reads the files of a recovery point's first VM, and returns their contents by name.
pub fn read(point: &v1::ReplicaPoint) -> Files {
    let read = |file: &v1::ReplicaFile| fs::read(&file.file.as_ref().unwrap().path).unwrap();
    point.vms[0].files.iter().map(|file| (file.name.clone(), read(file))).collect()
}
