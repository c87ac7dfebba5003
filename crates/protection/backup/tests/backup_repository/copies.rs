//! Copies between repositories with different keys.

use std::fs;

use bellwether_backup::{ErrorKind, Progress};

use crate::support::*;

#[test]
fn a_copy_reads_and_sends_only_what_is_missing() {
    let ((near, from), (far, to)) = (in_directory(), in_directory());
    let copy = |backup, shared| {
        to.copy(&from, backup, shared, None, &Progress::default())
            .and_then(|(writer, it)| writer.commit(it))
    };
    let disks = [disk(1..=16), [disk([1, 0, 20]), disk(4..=12), vec![7; 1000]].concat()];
    let [first, second] = disks.each_ref().map(|it| back_up(&from, "web", it).unwrap());
    let lost = copy(&first, None).unwrap();
    // An interrupted copy leaves only packs.
    ["backups", "index"].iter().for_each(|it| fs::remove_dir_all(far.path().join(it)).unwrap());
    let base = copy(&first, None).unwrap();
    assert_eq!((lost.stored_bytes / CHUNK, base.stored_bytes, base.origin()), (16, 0, &*first.id));

    // The shared chunks are not read, so damage to them goes unnoticed.
    let damage = || files(&near, "packs")[..4].iter().for_each(|it| flip_bit(it, 100));
    damage();
    assert_eq!(copy(&second, None).unwrap_err().kind(), ErrorKind::Damaged);
    let next = copy(&second, Some((&first, &base))).unwrap();
    assert!(next.stored_bytes < 2 * CHUNK);
    assert_restores(&to, &base, &disks[0]);
    assert_restores(&to, &next, &disks[1]);

    damage();
    files(&far, "packs")[..4].iter().for_each(|it| fs::remove_file(it).unwrap());
    assert_restores(&to, &copy(&second, Some((&first, &base))).unwrap(), &disks[1]);
}
