//! Changes of a repository's key.

use bellwether_backup::{ErrorKind, Repository};

use crate::support::*;

pub const NEW_KEY: &[u8] = b"a key that nobody has seen";

#[test]
fn the_key_in_use_opens_the_repository_at_every_step_of_a_change() {
    const THIRD_KEY: &[u8] = b"a key after an interruption";
    let (directory, old) = in_directory();
    let backup = back_up(&old, "web", &disk(1..=3)).unwrap();
    let packs = files(&directory, "packs");
    let open = |key| Repository::open(&at(directory.path()), key, Some(old.id()));
    let working = || [KEY, NEW_KEY, THIRD_KEY].map(|key| open(key).is_ok());
    old.add_key(NEW_KEY).unwrap();
    assert_intact(&old);
    assert_eq!(working(), [true, true, false]);
    open(NEW_KEY).unwrap().add_key(THIRD_KEY).unwrap();
    assert_eq!(working(), [false, true, true]);
    open(THIRD_KEY).unwrap().remove_other_keys().unwrap();
    // A verification from before the change must not bring its own record back.
    flip_bit(&directory.path().join("config"), 40);
    assert_eq!(verify(&old).1.len(), 1);
    assert_eq!(working(), [false, false, true]);
    let probe = |key| Repository::probe(&at(directory.path()), key, old.id());
    assert_eq!(probe(KEY).unwrap_err().kind(), ErrorKind::WrongKey);
    assert!(probe(THIRD_KEY).unwrap().contains(&backup.id));
    assert_restores(&open(THIRD_KEY).unwrap(), &backup, &disk(1..=3));
    assert_eq!(files(&directory, "packs"), packs);
}
