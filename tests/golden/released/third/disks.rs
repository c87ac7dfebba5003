//! Encrypted disks, their keys, and thin copies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_luks::{Codec, DiskKey, key_file};
use bellwether_tracking::thin::{self, Invalid, ThinCopies, ThinCopy};
use bellwether_types::encryption::{KeyId, disk_bytes};
use bellwether_types::thin::{directory, name};
use prost::encoding::decode_varint;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Stored;
use crate::with_file_version;

const MAP_MAGIC_BYTES: usize = 8;
const MAP_CHECKSUM_AT: usize = 504;

/// The only disk of a VM.
struct Disk {
    /// Its path in the released cluster, by which its thin copies recognise it.
    original: PathBuf,
    path: PathBuf,
    file: File,
    thin_directory: PathBuf,
}

fn shown(stored: &Stored, vm: &str) -> serde_json::Value {
    let vms = stored.json("vms.json");
    vms.as_array().unwrap().iter().find(|it| it["spec"]["name"] == vm).unwrap().clone()
}

impl Disk {
    fn open(stored: &Stored, vm: &str) -> Self {
        let vm = shown(stored, vm);
        let original = PathBuf::from(vm["spec"]["disks"][0]["path"].as_str().unwrap());
        let path = stored.path("storage/disks").join(original.file_name().unwrap());
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let id = vm["id"].as_str().unwrap().parse().unwrap();
        Self { original, path, file, thin_directory: directory(&stored.path("storage"), id) }
    }

    fn contents(&self) -> Vec<u8> {
        let bytes = disk_bytes(&self.path, self.file.metadata().unwrap().len());
        let mut contents = vec![0; bytes.try_into().unwrap()];
        let codec = Codec::open(&self.path, &self.file).unwrap();
        codec.content(&self.file).read_exact_at(&mut contents, 0).unwrap();
        contents
    }

    /// Puts the unpacked disk's inode and modification time into the maps, which would otherwise report it as replaced.
    fn adapt_maps(&self) {
        for copy in thin::list(&self.thin_directory).unwrap() {
            let path = copy.with_added_extension("map");
            let map = fs::read(&path).unwrap();
            // The file's version follows the disk's length and the hash of its path.
            let mut rest = &map[MAP_MAGIC_BYTES..];
            decode_varint(&mut rest).unwrap();
            decode_varint(&mut rest).unwrap();
            let version_at = map.len() - rest.len();
            let metadata = self.file.metadata().unwrap();
            let mut header = with_file_version(&map[..MAP_CHECKSUM_AT], version_at, &metadata);
            header.resize(MAP_CHECKSUM_AT, 0);
            header.extend(xxh3_64_with_seed(&header, 0).to_le_bytes());
            fs::write(path, [&header, &map[header.len()..]].concat()).unwrap();
        }
    }
}

/// The file name of a checkpoint's thin copy.
fn copy_name(stored: &Stored, vm: &str, checkpoint: &str) -> PathBuf {
    let shown = shown(stored, vm);
    let all = shown["checkpoints"].as_array().unwrap();
    let shown = all.iter().find(|it| it["name"] == checkpoint).unwrap();
    if shown["disks_only"] == false {
        return name(&shown["task"], 0, None).into();
    }
    let state = stored.state("east/snapshot");
    let all = &state.find_vm(vm).unwrap().profile.checkpoints;
    let copies = &all.iter().find(|it| it.name == checkpoint).unwrap().copies;
    Path::new(copies.values().next().unwrap()).file_name().unwrap().into()
}

fn recovery_key(stored: &Stored, file: &str) -> Vec<u8> {
    let digits = stored.text(file).strip_prefix("bwrk1-").unwrap().to_uppercase();
    data_encoding::BASE32_NOPAD.decode(digits.as_bytes()).unwrap()
}

#[test]
fn the_recovery_key_decrypts_the_whole_disk() {
    let stored = Stored::unpack();
    let disk = Disk::open(&stored, "secret");
    let (id, wrapped) = (KeyId::of(&disk.path).unwrap(), key_file::read(&disk.path).unwrap());
    let key = DiskKey::from_wrapped(id, &wrapped, &recovery_key(&stored, "recovery.key")).unwrap();
    assert_eq!(key.passphrase(), stored.text("disk.key"));
    key.add_to_keyring();
    assert!(disk.contents() == stored.read("expected/secret.last.raw"));

    let former = recovery_key(&stored, "former-recovery.key");
    assert!(DiskKey::from_wrapped(id, &wrapped, &former).is_err());
    let earlier = DiskKey::from_wrapped(id, &stored.read("former-disk.luks.key"), &former).unwrap();
    assert_eq!(earlier.passphrase(), key.passphrase());
}

#[test]
fn the_exported_key_rebuilds_the_released_header() {
    let stored = Stored::unpack();
    let disk = Disk::open(&stored, "secret");
    DiskKey::parse(&stored.text("disk.key")).unwrap().add_to_keyring();
    let released = fs::read(&disk.path).unwrap();
    disk.file.write_all_at(&[0; 8192], 0).unwrap();
    Codec::of(&disk.path).unwrap().write_header(&disk.file).unwrap();
    assert!(fs::read(&disk.path).unwrap() == released);
}

#[test]
fn plain_and_encrypted_disks_revert_to_each_thin_copy() {
    let stored = Stored::unpack();
    DiskKey::parse(&stored.text("disk.key")).unwrap().add_to_keyring();
    for (vm, checkpoints) in
        [("web", &["first", "warm", "second"][..]), ("secret", &["first", "second"])]
    {
        let disk = Disk::open(&stored, vm);
        assert!(disk.contents() == stored.read(&format!("expected/{vm}.last.raw")), "{vm}");
        disk.adapt_maps();
        for checkpoint in checkpoints {
            let expected = stored.read(&format!("expected/{vm}.{checkpoint}.raw"));
            let path = disk.thin_directory.join(copy_name(&stored, vm, checkpoint));
            let copy = ThinCopy::open(&path, &disk.original, &disk.file).unwrap();
            assert!(!copy.is_full() && disk.contents() != expected, "{vm} {checkpoint}");
            copy.verify(&|_| Ok(())).unwrap();
            let copies = ThinCopies::at_rest(Some(&disk.thin_directory), &disk.original);
            copies.revert(&disk.file, &copy, &|_| Ok(())).unwrap();
            assert!(disk.contents() == expected, "{vm} {checkpoint}");
        }
    }
}

#[test]
fn an_invalid_thin_copy_keeps_its_reason() {
    let stored = Stored::unpack();
    let disk = Disk::open(&stored, "spoiled");
    let path = disk.thin_directory.join(copy_name(&stored, "spoiled", "first"));
    let error = ThinCopy::open(&path, &disk.original, &disk.file).err().unwrap();
    assert_eq!(Invalid::of(&error), Some(Invalid::Modified));
}
