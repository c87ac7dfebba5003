//! Fuzzes the map of a thin copy, which a VMM writes and an agent reads.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::slice::from_ref;

use bellwether_tracking::thin::{self, ThinCopies, ThinCopy};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Target;

pub struct Maps;

impl Target for Maps {
    fn seeds(&self) -> Vec<Vec<u8>> {
        vec![vec![0; 3], vec![200, 0, 1]]
    }

    /// Each three bytes are an offset in the map, and the bits to flip there.
    fn run(&mut self, input: &[u8]) -> bool {
        let home = crate::scratch();
        let [path, copy, map] = ["disk", "copy", "copy.map"].map(|it| home.path().join(it));
        fs::write(&path, vec![1; 200 << 10]).unwrap();
        let disk = File::options().read(true).write(true).open(&path).unwrap();
        let copies = || ThinCopies::at_rest(Some(home.path()), &path);
        ThinCopy::create(&copy, &path, &disk).unwrap();
        copies().preserve(&disk, from_ref(&(0..1))).unwrap();
        disk.write_all_at(&[2], 0).unwrap();
        let (mut bytes, before) = (fs::read(&map).unwrap(), fs::read(&path).unwrap());
        for [low, high, bits] in input.as_chunks().0 {
            bytes[usize::from(u16::from_le_bytes([*low, *high])) % 1024] ^= bits;
        }
        for (number, sector) in (0..).zip(bytes.chunks_mut(512)) {
            let checksum = xxh3_64_with_seed(&sector[..504], number);
            sector[504..].copy_from_slice(&checksum.to_le_bytes());
        }
        fs::write(&map, bytes).unwrap();
        drop(thin::inspect(&copy, &path));
        let verified =
            ThinCopy::open(&copy, &path, &disk).and_then(|it| it.verify(&|_| Ok(())).map(|()| it));
        match &verified {
            Ok(to) => copies().revert(&disk, to, &|_| Ok(())).unwrap(),
            Err(_) => {
                copies().preserve(&disk, from_ref(&(0..u64::MAX))).unwrap();
                assert!(fs::read(&path).unwrap() == before);
            }
        }
        verified.is_ok()
    }
}
