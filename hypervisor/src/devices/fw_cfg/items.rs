//! The fw_cfg items: numbered items, named files and the file directory.

use std::collections::BTreeMap;

const SIGNATURE: u16 = 0;
const FEATURES: u16 = 1;
const DIRECTORY: u16 = 0x19;
const FIRST_FILE: u16 = 0x20;
const NAME_BYTES: usize = 56;

/// The feature bits for the traditional interface and for DMA.
const FEATURES_ALL: u32 = 0b11;

pub struct Items {
    items: BTreeMap<u16, Vec<u8>>,
    /// The file directory: the size, selector and name of each file, in the format that firmware reads.
    directory: Vec<u8>,
    next: u16,
}

impl Default for Items {
    fn default() -> Self {
        let items = BTreeMap::from([
            (SIGNATURE, b"QEMU".to_vec()),
            (FEATURES, FEATURES_ALL.to_le_bytes().to_vec()),
        ]);
        Self { items, directory: Vec::new(), next: FIRST_FILE }
    }
}

impl Items {
    /// Adds an item with a fixed selector.
    pub fn item(mut self, number: u16, bytes: &[u8]) -> Self {
        self.items.insert(number, bytes.to_vec());
        self
    }

    /// Adds a named file. The name must be shorter than 56 bytes.
    pub fn file(mut self, name: &'static str, bytes: Vec<u8>) -> Self {
        debug_assert!(name.len() < NAME_BYTES);
        self.directory.extend((bytes.len() as u32).to_be_bytes());
        self.directory.extend(self.next.to_be_bytes());
        self.directory.extend([0; 2]);
        self.directory.extend(name.as_bytes());
        self.directory.resize(self.directory.len() + NAME_BYTES - name.len(), 0);
        self.items.insert(self.next, bytes);
        self.next += 1;
        self
    }

    /// Like `file`, but does nothing for `None`.
    pub fn optional(self, name: &'static str, bytes: Option<Vec<u8>>) -> Self {
        match bytes {
            Some(bytes) => self.file(name, bytes),
            None => self,
        }
    }

    pub(super) fn finish(mut self) -> BTreeMap<u16, Vec<u8>> {
        let count = u32::from(self.next - FIRST_FILE);
        let directory = [&count.to_be_bytes()[..], &self.directory].concat();
        self.items.insert(DIRECTORY, directory);
        self.items
    }
}
