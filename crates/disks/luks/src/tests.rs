use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_types::encryption::KeyId;

use crate::{Codec, DiskKey, KeyError, key_file};

const BYTES: usize = 64 << 10;

fn disk(directory: &Path, id: u64) -> (DiskKey, PathBuf, File, Codec) {
    let key = DiskKey::new(KeyId::new(id), [id as u8; 32]);
    key.add_to_keyring();
    let path = directory.join(key.id().name("disk"));
    let (file, codec) = (File::create_new(&path).unwrap(), Codec::of(&path).unwrap());
    file.set_len(codec.file_bytes(BYTES as u64)).unwrap();
    codec.write_header(&file).unwrap();
    (key, path, file, codec)
}

fn pattern() -> Vec<u8> {
    (0..BYTES).map(|at| (at % 251) as u8).collect()
}

#[test]
fn qemu_reads_what_was_written_also_beyond_two_tebibytes() {
    let directory = tempfile::tempdir().unwrap();
    let (key, path, file, codec) = disk(directory.path(), 1);
    for offset in [0, (2 << 40) - 1536] {
        codec.content(&file).write_all_at(&pattern(), offset).unwrap();
        let (path, plain) = (path.display(), directory.path().join("plain"));
        let converted = Command::new("qemu-img")
            .args(["convert", "--object", &format!("secret,id=k,data={}", key.passphrase()), "--image-opts"])
            .arg(format!(
                "driver=raw,offset={offset},size={BYTES},file.driver=luks,file.key-secret=k,file.file.filename={path}"
            ))
            .arg(&plain)
            .status();
        assert!(converted.unwrap().success());
        assert!(fs::read(plain).unwrap() == pattern());
    }
}

#[test]
fn holes_read_as_zeros_and_any_range_can_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let (_, path, file, codec) = disk(directory.path(), 2);
    let (content, mut expected) = (codec.content(&file), vec![0; BYTES]);
    for range in [3..7, 7..519, 1024..1536, 5000..40_000, BYTES - 1..BYTES] {
        expected[range.clone()].fill(b'x');
        content.write_all_at(&expected[range.clone()], range.start as u64).unwrap();
    }
    for range in [0..BYTES, 1..513, 39_999..40_001] {
        let mut found = vec![1; range.len()];
        content.read_exact_at(&mut found, range.start as u64).unwrap();
        assert!(found == expected[range]);
    }
    assert!(!fs::read(path).unwrap().windows(8).any(|it| it == b"xxxxxxxx"));
}

#[test]
fn a_damaged_or_foreign_header_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let ((_, path, file, codec), (_, _, other, _)) =
        (disk(directory.path(), 3), disk(directory.path(), 4));
    let problem =
        |path: &Path, file| Codec::open(path, file).unwrap_err().downcast::<KeyError>().unwrap();
    assert_eq!(problem(&path, &other), KeyError::Header);
    assert_eq!(problem(KeyId::new(99).name("a").as_ref(), &file), KeyError::NotGiven);
    for offset in [0, 104, 200_000] {
        file.write_all_at(b"damage", offset).unwrap();
        assert_eq!(problem(&path, &file), KeyError::Header);
        codec.write_header(&file).unwrap();
        Codec::open(&path, &file).unwrap();
    }
    file.set_len(100).unwrap();
    assert_eq!(problem(&path, &file), KeyError::Header);
}

#[test]
fn a_wrapped_key_opens_only_for_its_disk_and_recovery_key() {
    let key = DiskKey::generate(KeyId::new(5)).unwrap();
    let (wrapped, text) = (key.wrap(b"right").unwrap(), key.passphrase());
    let open = |id, content: &[u8], with| {
        DiskKey::from_wrapped(KeyId::new(id), content, with).map(|it| it.passphrase())
    };
    assert_eq!(open(5, &wrapped, b"right"), Ok(text.clone()));
    assert_eq!(open(5, &wrapped, b"wrong"), Err(KeyError::OtherRecoveryKey));
    assert_eq!(open(6, &wrapped, b"right"), Err(KeyError::Damaged));
    assert_eq!(open(5, &[], b"right"), Err(KeyError::Missing));
    for at in 1..wrapped.len() {
        assert_eq!(open(5, &wrapped[..at], b"right"), Err(KeyError::Damaged));
    }
    assert_eq!(DiskKey::parse(&text).unwrap().passphrase(), text);
    assert!(DiskKey::parse(&text.replacen('5', "6", 1)).is_err());
    assert_eq!(format!("{key:?}"), "DiskKey(0000000000000005)");
}

#[test]
fn a_key_file_survives_a_second_creation_and_the_removal_of_a_temporary_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(KeyId::new(7).name("a"));
    key_file::create(&path, b"first").unwrap();
    key_file::create(&path, b"second").unwrap();
    key_file::remove(&path.with_added_extension("revert")).unwrap();
    assert_eq!(key_file::read(&path).unwrap(), b"first");
    key_file::remove(&path).unwrap();
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

/// Existing disks open only while every derivation stays the same.
#[test]
fn the_formats_do_not_change() {
    let directory = tempfile::tempdir().unwrap();
    let (key, path, file, codec) = disk(directory.path(), 8);
    codec.content(&file).write_all_at(&pattern(), 0).unwrap();
    assert_eq!(
        blake3::hash(&fs::read(path).unwrap()).to_string(),
        "bac1c48bb57411aea8f1f30cf2752bab058cffd259a98404ed8f1035cb6f30a1"
    );
    let wrapped = bellwether_types::hex::decode(
        "425744534b455931843445351018acf08b13612320a6f0117add7b8c871cfa6534962d1760b3fb\
         afb2b9649ad41e37cd0ca9115c930a7dc6210f71adc05736a7cd27d8c76658561c63bde0b6",
    );
    let opened = DiskKey::from_wrapped(key.id(), &wrapped.unwrap(), &[9; 32]).unwrap();
    assert_eq!(opened.passphrase(), key.passphrase());
}

#[test]
fn a_copy_does_not_replace_a_file_with_another_key_of_the_same_id() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (key, path, file, _) = disk(first.path(), 9);
    key_file::create(&path, b"wrapped").unwrap();
    let (other, target) =
        (DiskKey::generate(key.id()).unwrap(), second.path().join(key.id().name("a")));
    assert!(other.is_foreign_to(&file) && !key.is_foreign_to(&file));
    for (header, is_allowed) in [(other.header(), false), (key.header(), true)] {
        fs::write(&target, header).unwrap();
        assert_eq!(
            key_file::copy(&path, &target.with_added_extension("revert")).is_ok(),
            is_allowed
        );
    }
}
