//! Sends a state file to the other site. The pieces of a pre-copy are sent as soon as the VMM announces them, and the
//! rest once the file is sealed.

use std::ops::Range;
use std::path::Path;

use bellwether_proto::v1::memory_piece::Piece;
use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input};
use bellwether_replica::wire::is_zero;
use bellwether_statefile::{
    AlignedBuf, Expect, Export, Known, PAGE_SIZE, SegmentRef, StateFile, StateKey,
};
use bellwether_tracking::Bitmap;
use bellwether_types::Epoch;
use tonic::Status;

use crate::failure::Result;
use crate::link::{Inputs, Link};

/// The size of a frame of memory. It is small, so that the frames with disk data never wait long behind one.
const FRAME_BYTES: u64 = 256 << 10;

struct Mirror<'a> {
    vm_id: &'a str,
    link: &'a Link,
    file: Option<Export>,
    sent: Bitmap,
    buffer: AlignedBuf,
}

pub fn run(job: &v1::MirrorJob, mut inputs: Inputs, link: &Link) -> Result<v1::BackupProgress> {
    let (sent, buffer) = (Bitmap::new(PAGE_SIZE), AlignedBuf::new(FRAME_BYTES as usize));
    let mut mirror = Mirror { vm_id: &job.vm_id, link, file: None, sent, buffer };
    let key = super::state_key(&job.state_key)?;
    loop {
        let mover_input::Kind::Frame(frame) = link.receive(&mut inputs)? else { continue };
        match frame.kind {
            Some(Frame::Pieces(pieces)) => mirror.send_pieces(&pieces)?,
            Some(Frame::MirrorRest(file)) => {
                return mirror.send_rest(&file, &key).map(|()| <_>::default());
            }
            _ => {}
        }
    }
}

impl Mirror<'_> {
    fn send_pieces(&mut self, announced: &v1::MirrorPieces) -> Result<()> {
        if !announced.pieces.is_empty() {
            let file = self.open(&announced.path)?;
            for piece in announced.pieces.iter().filter_map(|it| it.piece.as_ref()) {
                match piece {
                    Piece::Chunks(chunks) => {
                        let chunks = (chunks.first..).zip(&chunks.present);
                        for (chunk, _) in chunks.filter(|(_, present)| **present != 0) {
                            self.send_chunk(&file, chunk)?;
                        }
                    }
                    &Piece::Segment(v1::SegmentPiece { offset, round, pages, checksum }) => {
                        let range = file.segment(&SegmentRef { round, offset, pages, checksum })?;
                        self.send(&file, range)?;
                    }
                }
            }
            self.file = Some(file);
        }
        let mark = v1::MemoryMark { vm_id: self.vm_id.into(), count: announced.count };
        self.link.send_frame(Frame::Mark(mark))
    }

    fn send_rest(&mut self, sealed: &v1::StateFile, key: &StateKey) -> Result<()> {
        let invalid = || Status::invalid_argument("the state file is not described properly");
        let expect = Expect {
            vm_id: self.vm_id.parse().map_err(|_| invalid())?,
            epoch: Epoch(sealed.epoch),
            generation: None,
            hash: sealed.hash.as_slice().try_into().map_err(|_| invalid())?,
        };
        let (file, path) = (self.open(&sealed.path)?, Path::new(&sealed.path));
        let tables = StateFile::open_knowing(path, &expect, Some(key), Known::default())?;
        let layout = file.layout();
        for chunk in 0..layout.chunk_count() {
            if tables.chunk(chunk).is_some_and(|entry| entry.present != 0) {
                self.send_chunk(&file, chunk)?;
            }
        }
        self.send(&file, 0..layout.data_offset())?;
        self.send(&file, layout.data_end()..sealed.bytes)?;
        self.link.send_frame(Frame::Sealed(v1::MemorySealed {
            vm_id: self.vm_id.into(),
            file: Some(v1::StateFile { path: String::new(), ..sealed.clone() }),
            key: file.key(key)?.map(|key| key.0.to_vec()).unwrap_or_default(),
        }))
    }

    fn open(&mut self, path: &str) -> Result<Export> {
        match self.file.take() {
            Some(file) if file.is_at(Path::new(path)) => Ok(file),
            Some(_) => Err(Status::aborted("the VM's save has begun again").into()),
            None => Ok(Export::open(Path::new(path))?),
        }
    }

    fn send_chunk(&mut self, file: &Export, chunk: u64) -> Result<()> {
        let place = file.layout().place(chunk);
        let place = place.ok_or_else(|| Status::invalid_argument("a piece is out of range"))?;
        self.send(file, place.file_offset..place.file_offset + place.length)
    }

    /// Sends a range of the file. Pages of zeros, and parts that were already sent, are skipped.
    fn send(&mut self, file: &Export, range: Range<u64>) -> Result<()> {
        const PAGE: usize = PAGE_SIZE as usize;
        for start in range.clone().step_by(FRAME_BYTES as usize) {
            let part = start..range.end.min(start + FRAME_BYTES);
            if self.sent.all(&part) {
                continue;
            }
            let data = &mut self.buffer.as_mut_slice()[..(part.end - start) as usize];
            file.read(start, data)?;
            let mut runs: Vec<v1::MemoryRange> = Vec::new();
            for (offset, page) in (start..).step_by(PAGE).zip(data.chunks(PAGE)) {
                if !self.sent.set(&(offset..offset + 1)) || is_zero(page) {
                    continue;
                }
                match runs.last_mut().filter(|run| run.offset + run.data.len() as u64 == offset) {
                    Some(run) => run.data.extend_from_slice(page),
                    None => {
                        let (vm_id, data) = (self.vm_id.into(), page.to_vec());
                        runs.push(v1::MemoryRange { vm_id, offset, data });
                    }
                }
            }
            runs.into_iter().try_for_each(|run| self.link.send_frame(Frame::Memory(run)))?;
        }
        Ok(())
    }
}
