//! A frame: what all VMs, nodes and storages used in one step of time. `docs/dev/formats.md` has the layout.
//!
//! Rows have one size and are sorted, so a reader finds one VM without reading the others. Each row has its own
//! checksum, so damage costs only that row.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use bellwether_types::{NodeId, TaskId, VmId};
use prost::bytes::{Buf, BufMut};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::sample::{Mark, MarkKind, Sample};

pub const HEADER_BYTES: usize = 36;
pub const ROW_BYTES: usize = 53;
const CHECKSUM_BYTES: usize = 4;
const MAGIC: u32 = u32::from_le_bytes(*b"BWU1");

/// The place of a frame in the history. The era rises when a leader's clock is behind the newest frame, so that a later
/// frame always sorts later.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    pub era: u64,
    pub at_ms: u64,
}

/// The subject of a sample.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Subject {
    kind: u8,
    id: u128,
}

impl Subject {
    const VM: u8 = 1;
    const NODE: u8 = 2;
    const STORAGE: u8 = 3;

    pub fn vm(id: VmId) -> Self {
        Self { kind: Self::VM, id: id.uuid().as_u128() }
    }

    pub fn node(id: NodeId) -> Self {
        Self { kind: Self::NODE, id: id.0.into() }
    }

    /// A storage that moves to another path begins a new history.
    pub fn storage(path: &std::path::Path) -> Self {
        let hash = Sha256::digest(path.as_os_str().as_encoded_bytes());
        Self { kind: Self::STORAGE, id: hash.as_slice().get_u128_le() }
    }

    pub fn as_vm(self) -> Option<VmId> {
        if self.kind == Self::VM { Some(VmId::from_uuid(Uuid::from_u128(self.id))) } else { None }
    }
}

/// The rows of a frame.
#[derive(Default)]
pub struct Contents {
    pub samples: BTreeMap<Subject, Sample>,
    pub marks: Vec<Mark>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    pub position: Position,
    /// The time that the frame stands for.
    pub span_ms: u32,
    samples: u32,
    marks: u32,
}

impl Header {
    /// Decodes the header at the start of `bytes`. Returns `None` if it is incomplete or damaged.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = verified(bytes.get(..HEADER_BYTES)?)?;
        if fields.get_u32_le() != MAGIC {
            return None;
        }
        Some(Self {
            position: Position { era: fields.get_u64_le(), at_ms: fields.get_u64_le() },
            span_ms: fields.get_u32_le(),
            samples: fields.get_u32_le(),
            marks: fields.get_u32_le(),
        })
    }

    /// The length of the whole frame.
    pub fn frame_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + (u64::from(self.samples) + u64::from(self.marks)) * ROW_BYTES as u64
    }
}

pub fn encode(position: Position, span_ms: u32, contents: &Contents) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32_le(MAGIC);
    out.put_u64_le(position.era);
    out.put_u64_le(position.at_ms);
    out.put_u32_le(span_ms);
    out.put_u32_le(contents.samples.len() as u32);
    out.put_u32_le(contents.marks.len() as u32);
    append_checksum(&mut out, HEADER_BYTES);
    for (subject, sample) in &contents.samples {
        out.put_u8(subject.kind);
        out.put_u128(subject.id);
        out.put_f32_le(sample.cpu_percent);
        out.put_f32_le(sample.used_bytes);
        for rate in sample.rates {
            out.put_f32_le(rate);
        }
        out.put_u64_le(sample.started_ms);
        append_checksum(&mut out, ROW_BYTES);
    }
    for mark in &contents.marks {
        out.put_u8(mark.kind as u8);
        out.put_u128(mark.vm.uuid().as_u128());
        for number in [mark.task.0, mark.at_ms, mark.source.0, mark.destination.0] {
            out.put_u64_le(number);
        }
        append_checksum(&mut out, ROW_BYTES);
    }
    out
}

fn decode_subject(row: &mut &[u8]) -> Subject {
    Subject { kind: row.get_u8(), id: row.get_u128() }
}

fn decode_sample(row: &[u8]) -> Option<(Subject, Sample)> {
    let mut fields = verified(row)?;
    let subject = decode_subject(&mut fields);
    let sample = Sample {
        cpu_percent: fields.get_f32_le(),
        used_bytes: fields.get_f32_le(),
        rates: std::array::from_fn(|_| fields.get_f32_le()),
        started_ms: fields.get_u64_le(),
    };
    Some((subject, sample))
}

fn decode_mark(row: &[u8]) -> Option<Mark> {
    let mut fields = verified(row)?;
    let number = fields.get_u8();
    Some(Mark {
        kind: MarkKind::ALL.into_iter().find(|kind| *kind as u8 == number)?,
        vm: VmId::from_uuid(Uuid::from_u128(fields.get_u128())),
        task: TaskId(fields.get_u64_le()),
        at_ms: fields.get_u64_le(),
        source: NodeId(fields.get_u64_le()),
        destination: NodeId(fields.get_u64_le()),
    })
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

/// Completes the record at the end of `out`, which then has this length.
fn append_checksum(out: &mut Vec<u8>, record_bytes: usize) {
    let sum = checksum(&out[out.len() + CHECKSUM_BYTES - record_bytes..]);
    out.put_u32_le(sum);
}

/// The fields of a header or a row, if its checksum is right.
fn verified(record: &[u8]) -> Option<&[u8]> {
    let (fields, sum) = record.split_last_chunk::<CHECKSUM_BYTES>()?;
    if checksum(fields) == u32::from_le_bytes(*sum) { Some(fields) } else { None }
}

/// A frame in a file. Rows that are damaged or cannot be read are left out.
pub struct Frame<'a> {
    pub header: Header,
    pub file: &'a File,
    pub offset: u64,
}

impl Frame<'_> {
    fn rows(&self, first: u32, count: u32) -> Vec<u8> {
        let mut rows = vec![0; count as usize * ROW_BYTES];
        let offset = self.offset + HEADER_BYTES as u64 + u64::from(first) * ROW_BYTES as u64;
        match self.file.read_exact_at(&mut rows, offset) {
            Ok(()) => rows,
            Err(_) => Vec::new(),
        }
    }

    /// Finds one sample by a binary search.
    pub fn sample(&self, subject: Subject) -> Option<Sample> {
        let (mut low, mut high) = (0, self.header.samples);
        while low < high {
            let middle = low + (high - low) / 2;
            let row = self.rows(middle, 1);
            match decode_subject(&mut row.get(..ROW_BYTES)?).cmp(&subject) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Some(decode_sample(&row)?.1),
            }
        }
        None
    }

    pub fn samples(&self) -> Vec<(Subject, Sample)> {
        self.rows(0, self.header.samples).chunks(ROW_BYTES).filter_map(decode_sample).collect()
    }

    pub fn marks(&self) -> Vec<Mark> {
        let rows = self.rows(self.header.samples, self.header.marks);
        rows.chunks(ROW_BYTES).filter_map(decode_mark).collect()
    }
}
