//! Builds VHDX files, because `qemu-img` makes no differencing ones.
//!
//! A file has 1 MiB each of headers, metadata and BAT. Its blocks have 1 MiB.

use std::path::Path;
use std::{fs, io};

use serde_json::{Value, json};

pub const MIB: usize = 1 << 20;
pub const HEADERS: [usize; 2] = [64 << 10, 128 << 10];
pub const REGION_TABLES: [usize; 2] = [192 << 10, 256 << 10];
pub const METADATA: usize = MIB;
pub const BAT: usize = 2 * MIB;
pub const ZERO: u64 = 2;
pub const UNMAPPED: u64 = 3;
const PRESENT: u64 = 6;
const PARTIALLY_PRESENT: u64 = 7;

pub struct VhdxFile {
    pub bytes: Vec<u8>,
    sector_bytes: usize,
}

/// The `DataWriteGuid` of the file with this number.
fn data_id(number: u8) -> String {
    format!("{{010203{number:02x}-0506-0708-090a-0b0c0d0e0f10}}")
}

fn guid(text: &str) -> Vec<u8> {
    let digits = text.replace(['{', '-', '}'], "");
    let mut bytes = u128::from_str_radix(&digits, 16).unwrap().to_be_bytes().to_vec();
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    bytes
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { crc >> 1 ^ 0x82f6_3b78 };
    let table = Vec::from_iter((0..256).map(|byte| (0..8).fold(byte, shift)));
    let mut crc = u32::MAX;
    for byte in bytes {
        crc = crc >> 8 ^ table[usize::from(crc.to_le_bytes()[0] ^ byte)];
    }
    !crc
}

/// Corrects the checksums of the headers and the region tables.
pub fn seal(file: &mut [u8]) {
    for (offsets, bytes) in [(HEADERS, 4 << 10), (REGION_TABLES, 64 << 10)] {
        for offset in offsets {
            if let Some(structure) = file.get_mut(offset..offset + bytes) {
                structure[4..8].fill(0);
                let sum = crc32c(structure);
                structure[4..8].copy_from_slice(&sum.to_le_bytes());
            }
        }
    }
}

impl VhdxFile {
    /// An empty dynamic disk. Children refer to it by `number`.
    pub fn new(number: u8, disk_bytes: u64, sector_bytes: usize) -> Self {
        let mut file = Self { bytes: vec![0; 3 * MIB], sector_bytes };
        file.put(0, b"vhdxfile");
        for (sequence, header) in (1..).zip(HEADERS) {
            file.put(header, b"head");
            file.put(header + 8, &[sequence]);
            file.put(header + 32, &guid(&data_id(number)));
            file.put(header + 66, &[1]);
        }
        for table in REGION_TABLES {
            file.put(table, b"regi\0\0\0\0\x02");
            for (entry, id, offset) in [
                (table + 16, "2dc27766-f623-4200-9d64-115e9bfd4a08", BAT),
                (table + 48, "8b7ca206-4790-4b9a-b8fe-575f050f886e", METADATA),
            ] {
                file.put(entry, &guid(id));
                file.put(entry + 16, &(offset as u64).to_le_bytes());
                file.put(entry + 24, &(MIB as u32).to_le_bytes());
            }
        }
        file.put(METADATA, b"metadata");
        file.add_item("caa16737-fa36-4d43-b3b6-33f0aa44e76b", &(MIB as u64).to_le_bytes());
        file.add_item("2fa54224-cd1b-4876-b211-5dbed83bf4b8", &disk_bytes.to_le_bytes());
        file.add_item("8141bf1d-a96f-4709-ba47-f233a8faab5f", &(sector_bytes as u32).to_le_bytes());
        seal(&mut file.bytes);
        file
    }

    /// Makes it a differencing disk. `key` says which kind of path `path` is.
    pub fn with_parent(mut self, number: u8, key: &str, path: &str) -> Self {
        let mut locator = guid("b04aefb7-d19e-4a81-b789-25b8e9445913");
        locator.extend([0, 0, 2, 0]);
        let mut texts = Vec::new();
        for pair in [["parent_linkage", &data_id(number)], [key, path]] {
            let mut lengths = Vec::new();
            for text in pair {
                locator.extend((44 + texts.len() as u32).to_le_bytes());
                lengths.extend((2 * text.encode_utf16().count() as u16).to_le_bytes());
                texts.extend(text.encode_utf16().flat_map(u16::to_le_bytes));
            }
            locator.extend(lengths);
        }
        self.add_item("a8d35f2d-b30b-454d-abf7-d3d84834ab0c", &[locator, texts].concat());
        self.put(METADATA + (64 << 10) + 4, &[2]);
        self
    }

    pub fn put(&mut self, at: usize, bytes: &[u8]) {
        self.bytes[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Adds a metadata item that a reader must know.
    pub fn add_item(&mut self, id: &str, data: &[u8]) {
        let count = usize::from(self.bytes[METADATA + 10]);
        self.bytes[METADATA + 10] += 1;
        let (entry, offset) = (METADATA + 32 + 32 * count, (64 << 10) + 4096 * count);
        self.put(entry, &guid(id));
        self.put(entry + 16, &(offset as u32).to_le_bytes());
        self.put(entry + 20, &(data.len() as u32).to_le_bytes());
        self.put(entry + 24, &[4]);
        self.put(METADATA + offset, data);
    }

    fn chunk_blocks(&self) -> usize {
        8 * self.sector_bytes
    }

    pub fn set_state(&mut self, block: usize, state: u64) {
        self.put(BAT + 8 * (block + block / self.chunk_blocks()), &state.to_le_bytes());
    }

    /// The file offset in a BAT entry. If it has none yet, it gets this state and a new MiB that is filled with `stale`.
    fn allocate(&mut self, index: usize, state: u64, stale: u8) -> usize {
        let entry = u64::from_le_bytes(*self.bytes[BAT + 8 * index..].first_chunk().unwrap());
        if entry != 0 {
            return entry as usize / MIB * MIB;
        }
        let place = self.bytes.len();
        self.bytes.resize(place + MIB, stale);
        self.put(BAT + 8 * index, &(place as u64 | state).to_le_bytes());
        place
    }

    /// Writes within a block that is fully present.
    pub fn write(&mut self, offset: usize, data: &[u8]) {
        let block = offset / MIB;
        let place = self.allocate(block + block / self.chunk_blocks(), PRESENT, 0);
        self.put(place + offset % MIB, data);
    }

    /// Writes whole sectors within a block that is partially present. Its other sectors hold `stale` in the file.
    pub fn write_sectors(&mut self, offset: usize, data: &[u8], stale: u8) {
        let (block, chunk_blocks) = (offset / MIB, self.chunk_blocks());
        let chunk = block / chunk_blocks;
        let bitmap = self.allocate(chunk * (chunk_blocks + 1) + chunk_blocks, PRESENT, 0);
        let place = self.allocate(block + chunk, PARTIALLY_PRESENT, stale);
        self.put(place + offset % MIB, data);
        let first = (offset - chunk * chunk_blocks * MIB) / self.sector_bytes;
        for sector in first..first + data.len() / self.sector_bytes {
            self.bytes[bitmap + sector / 8] |= 1 << (sector % 8);
        }
    }
}

/// Writes the description of a Hyper-V VM `sql` with one disk.
pub fn export_hyperv(directory: &Path, state: &str, top: &str, frozen: &str) -> io::Result<()> {
    let mut vm: Value =
        serde_json::from_str(include_str!("../../../powershell/tests/hyperv.json"))?;
    let disk = json!({
        "label": "IDE0:0", "path": top, "frozen_path": frozen,
        "pass_through": false, "shared": false, "maximum_iops": 0,
    });
    let changes = json!({
        "name": "sql", "state": state, "generation": 1, "secure_boot": false, "tpm": false, "guest_os": "",
        "processor_count": 1, "memory_startup_bytes": 64 << 20, "boot_disk": "", "disks": [disk], "nics": [],
    });
    for (key, value) in changes.as_object().into_iter().flatten() {
        vm[key] = value.clone();
    }
    fs::write(directory.join("sql.json"), vm.to_string())
}
