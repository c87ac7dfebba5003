//! Thin copies against a model, and under crashes, power loss, a full storage and outside writes.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::slice::from_ref;
use std::time::{Duration, SystemTime};

use bellwether_tracking::BLOCK_BYTES;
use bellwether_tracking::thin::{self, Invalid, LockedDisk, ThinCopies, ThinCopy};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const BYTES: u64 = (3 << 20) + 512;

/// One writer of the disk. Dropping it is a crash.
struct Writer {
    root: PathBuf,
    path: PathBuf,
    file: File,
    copies: ThinCopies,
}

impl Writer {
    fn first(root: &Path) -> Self {
        fs::create_dir_all(root.join("state/vm.thin")).unwrap();
        fs::write(root.join("disk"), vec![1; BYTES as usize]).unwrap();
        Self::next(root)
    }

    fn next(root: &Path) -> Self {
        let path = root.join("disk");
        let file = File::options().read(true).write(true).open(&path).unwrap();
        Self {
            root: root.into(),
            copies: ThinCopies::at_rest(Some(&root.join("state/vm.thin")), &path),
            path,
            file,
        }
    }

    fn copy(&self, number: usize) -> PathBuf {
        self.root.join(format!("state/vm.thin/{number}.raw"))
    }

    fn take(&self, number: usize) -> Vec<u8> {
        self.file.sync_all().unwrap();
        self.copies.load(&self.file).unwrap();
        self.copies.add(ThinCopy::create(&self.copy(number), &self.path, &self.file).unwrap());
        fs::read(&self.path).unwrap()
    }

    fn write(&self, at: u64, bytes: u64, value: u8) {
        let range = at..at + bytes;
        while !self.copies.allows(&range) {
            self.copies.preserve(&self.file, from_ref(&range)).unwrap();
        }
        self.file.write_all_at(&vec![value; bytes as usize], at).unwrap();
    }

    /// Reverts, but crashes after this many steps.
    fn revert_for(&self, number: usize, steps: i32) -> io::Result<Vec<u8>> {
        let (copy, left) =
            (ThinCopy::open(&self.copy(number), &self.path, &self.file)?, Cell::new(steps));
        copy.verify(&|_| Ok(()))?;
        self.copies.revert(&self.file, &copy, &|_| {
            if left.replace(left.get() - 1) > 0 {
                Ok(())
            } else {
                Err(io::ErrorKind::Interrupted.into())
            }
        })?;
        fs::read(&self.path)
    }

    fn reverts_to(&self, number: usize, expected: &[u8]) {
        assert!(self.revert_for(number, i32::MAX).unwrap() == expected, "checkpoint {number}");
    }

    fn is_refused(&self, why: Invalid) {
        let before = fs::read(&self.path).unwrap();
        assert_eq!(Invalid::of(&self.revert_for(0, i32::MAX).map(drop).unwrap_err()), Some(why));
        assert!(fs::read(&self.path).unwrap() == before);
        assert_eq!(Invalid::of(&thin::inspect(&self.copy(0), &self.path).unwrap_err()), Some(why));
    }
}

/// An NFS client renames an open file away before it renames another over it.
#[test]
fn a_checkpoint_survives_a_takeover_that_crashes_with_only_the_staged_map() {
    let root = tempfile::tempdir().unwrap();
    let writer = Writer::first(root.path());
    let taken = writer.take(0);
    writer.write(0, 512, 7);
    let (copy, disk) = (writer.copy(0), writer.path.clone());
    drop(writer);
    fs::rename(copy.with_added_extension("map"), copy.with_added_extension("new-map")).unwrap();
    thin::inspect(&copy, &disk).unwrap();
    let writer = Writer::next(root.path());
    writer.write(BLOCK_BYTES, 512, 8);
    writer.reverts_to(0, &taken);
}

#[test]
fn every_checkpoint_survives_writes_growth_crashes_and_reverts_to_the_others() {
    for seed in 0..8 {
        let (root, mut random) = (tempfile::tempdir().unwrap(), SmallRng::seed_from_u64(seed));
        let mut writer = Writer::first(root.path());
        let mut taken = vec![writer.take(0)];
        for _ in 0..60 {
            let (any, bytes) =
                (random.random_range(0..taken.len()), writer.file.metadata().unwrap().len());
            match random.random_range(0..12) {
                0 if taken.len() < 4 => taken.push(writer.take(taken.len())),
                1 => writer = Writer::next(root.path()),
                2 => writer.copies.tend(&writer.file, || true).unwrap(),
                3 => writer.write(bytes + 70_144, 512, 9),
                4 => writer.reverts_to(any, &taken[any]),
                5 => {
                    drop(writer.revert_for(any, random.random_range(0..3)));
                    writer = Writer::next(root.path());
                }
                6 => writer.copies.note_quiet(&writer.file, || true),
                _ => writer.write(
                    random.random_range(0..bytes / 512) * 512,
                    512 << random.random_range(0..12),
                    random.random_range(0..3),
                ),
            }
        }
        taken.iter().enumerate().for_each(|(number, it)| writer.reverts_to(number, it));
    }
}

#[test]
fn a_deleted_copy_is_released_before_the_next_checkpoint() {
    let root = tempfile::tempdir().unwrap();
    let writer = Writer::first(root.path());
    writer.take(0);
    assert!(writer.copies.load(&writer.file).unwrap());
    thin::remove(&writer.copy(0)).unwrap();
    assert!(!writer.copies.load(&writer.file).unwrap());
}

#[test]
fn space_follows_the_changes_and_a_full_copy_needs_no_disk() {
    let root = tempfile::tempdir().unwrap();
    let writer = Writer::first(root.path());
    let (then, usage) = (writer.take(0), || thin::inspect(&writer.copy(0), &writer.path).unwrap());
    assert_eq!(usage().bytes, 0);
    (2..5).for_each(|value| writer.write(512, 512, value));
    assert_eq!(usage().bytes, BLOCK_BYTES);
    writer.reverts_to(0, &then);
    assert_eq!(usage().bytes, 0);
    writer.copies.make_full(&writer.file, &|_| Ok(())).unwrap();
    fs::remove_file(&writer.path).unwrap();
    assert!(usage().is_full);
    fs::write(&writer.path, "other").unwrap();
    Writer::next(root.path()).reverts_to(0, &then);
}

#[test]
fn an_invalid_copy_is_refused_before_anything_is_written() {
    fn damage(path: PathBuf, at: u64) {
        File::options().write(true).open(path).unwrap().write_all_at(&[0xf0], at).unwrap();
    }
    fn touch(it: &Writer, after_s: u64) {
        it.file.set_modified(SystemTime::now() + Duration::from_secs(after_s)).unwrap();
    }
    type Harm = fn(&Writer);
    let cases: [(Invalid, Harm); 11] = [
        (Invalid::Damaged, |it| damage(it.copy(0), 7)),
        (Invalid::Damaged, |it| damage(it.copy(0).with_added_extension("map"), 20)),
        (Invalid::Damaged, |it| damage(it.copy(0).with_added_extension("map"), 512)),
        (Invalid::Missing, |it| fs::remove_file(it.copy(0)).unwrap()),
        (Invalid::Replaced, |it| {
            fs::remove_file(&it.path).and_then(|()| fs::write(&it.path, [2; 512])).unwrap()
        }),
        (Invalid::Modified, |it| touch(it, 60)),
        (Invalid::Modified, |it| {
            it.copies.note_quiet(&it.file, || true);
            touch(it, 1);
            it.write(0, 512, 3);
        }),
        (Invalid::Modified, |it| {
            it.copies.note_quiet(&it.file, || true);
            touch(it, 1);
            it.copies.settle(&it.file).unwrap();
        }),
        (Invalid::Modified, |it| it.file.set_len(1 << 20).unwrap()),
        (Invalid::Modified, |it| {
            it.copies.settle(&it.file).unwrap();
            touch(it, 1);
        }),
        (Invalid::Modified, |it| {
            (0..2).for_each(|_| it.copies.tend(&it.file, || true).unwrap());
            touch(it, 1);
            it.write(0, 512, 3);
        }),
    ];
    for (why, harm) in cases {
        let root = tempfile::tempdir().unwrap();
        let writer = Writer::first(root.path());
        writer.take(0);
        writer.write(0, 512, 2);
        harm(&writer);
        let next = Writer::next(root.path());
        next.is_refused(why);
        next.write(BLOCK_BYTES, 512, 3);
        next.is_refused(why);
    }
}

#[test]
fn a_fenced_writer_changes_nothing() {
    struct Fenced<'a>(&'a File);
    impl LockedDisk for Fenced<'_> {
        fn file(&self) -> &File {
            self.0
        }
        fn is_owned(&self) -> bool {
            false
        }
    }
    let root = tempfile::tempdir().unwrap();
    let old = Writer::first(root.path());
    let then = old.take(0);
    old.write(0, 512, 2);
    let old_map =
        File::options().write(true).open(old.copy(0).with_added_extension("map")).unwrap();
    let new = Writer::next(root.path());
    new.write(BLOCK_BYTES, 512, 3);
    old_map.write_all_at(&[0; 1024], 0).unwrap();
    for _ in 0..10 {
        old.copies.preserve(&Fenced(&old.file), from_ref(&(0..BYTES))).unwrap_err();
    }
    new.reverts_to(0, &then);
}

struct Mounted(PathBuf);

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

impl Mounted {
    fn new(image: &Path) -> Self {
        let at = image.with_file_name("mount");
        fs::create_dir_all(&at).unwrap();
        run(Command::new("mount").args(["-o", "loop,commit=600"]).arg(image).arg(&at));
        Self(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run(Command::new("umount").arg(&self.0));
    }
}

/// A copy of a mounted file system's device has only what a power loss would leave.
#[test]
#[ignore = "needs root and loop devices"]
fn a_checkpoint_survives_power_loss_and_gives_way_on_a_full_storage() {
    let root = tempfile::tempdir().unwrap();
    let [image, busy, idle] = ["image", "busy", "idle"].map(|it| root.path().join(it));
    run(Command::new("/sbin/mkfs.ext4")
        .args(["-q", "-b", "4096", "-I", "256"])
        .arg(&image)
        .arg("24M"));
    let then = {
        let mounted = Mounted::new(&image);
        let writer = Writer::first(&mounted.0);
        let then = writer.take(0);
        writer.write(4096, 1 << 20, 2);
        writer.file.sync_data().unwrap();
        fs::copy(&image, &busy).unwrap();
        writer.write(4096, 512, 3);
        writer.copies.settle(&writer.file).unwrap();
        fs::copy(&image, &idle).unwrap();
        fs::write(mounted.0.join("ballast"), vec![1; 24 << 20]).unwrap_err();
        writer.copies.make_full(&writer.file, &|_| Ok(())).unwrap_err();
        thin::inspect(&writer.copy(0), &writer.path).unwrap();
        writer.write(2 << 20, 1 << 20, 4);
        writer.is_refused(Invalid::StorageFull);
        then
    };
    for image in [busy, idle] {
        let mounted = Mounted::new(&image);
        Writer::next(&mounted.0).reverts_to(0, &then);
    }
}

/// An NFS client moves an open file aside before it replaces it, so a crash would lose the map.
#[test]
fn no_map_is_open_while_it_is_replaced() {
    struct Watched<'a>(&'a File, PathBuf, Cell<bool>);
    impl LockedDisk for Watched<'_> {
        fn file(&self) -> &File {
            self.0
        }

        /// A takeover asks this just before its rename.
        fn is_owned(&self) -> bool {
            let mut open = fs::read_dir("/proc/self/fd").unwrap().flatten();
            assert!(!open.any(|it| fs::read_link(it.path()).is_ok_and(|it| it == self.1)));
            self.2.set(true);
            true
        }
    }
    let root = tempfile::tempdir().unwrap();
    Writer::first(root.path()).take(0);
    let next = Writer::next(root.path());
    let _source = ThinCopy::open(&next.copy(0), &next.path, &next.file).unwrap();
    let map = next.copy(0).with_added_extension("map").canonicalize().unwrap();
    let disk = Watched(&next.file, map, Cell::default());
    assert!(next.copies.load(&disk).unwrap() && disk.2.get());
}
