use bellwether_volume::{SeedFiles, create_seed};
use tempfile::tempdir;

use super::*;

fn files(files: &[(&str, &str)]) -> SeedFiles {
    files.iter().map(|(name, content)| (name.to_string(), content.as_bytes().into())).collect()
}

/// Checks the seed with programs that share no code with ours.
fn assert_holds(seed: &Path, expected: &SeedFiles) {
    run(Command::new("fsck.vfat").arg("-n").arg(seed));
    let found = run(Command::new("blkid").args(["--probe", "--output", "export"]).arg(seed));
    for line in ["TYPE=vfat", "LABEL=CIDATA", "LABEL_FATBOOT=CIDATA"] {
        assert!(found.lines().any(|it| it == line), "{found}");
    }
    let listed = run(Command::new("mdir").args(["-b", "-i"]).arg(seed));
    assert!(
        listed.lines().map(|line| line.trim_start_matches("::/")).eq(expected.keys()),
        "{listed}"
    );
    for (name, content) in expected {
        let read = run(Command::new("mtype").arg("-i").arg(seed).arg(format!("::{name}")));
        assert!(read.as_bytes() == content, "{name} differs");
    }
}

#[test]
fn a_seed_has_its_label_and_long_names_and_can_be_copied() {
    let dir = tempdir().unwrap();
    let (first, clone) = (target(dir.path(), "seeds/a"), target(dir.path(), "seeds/b"));
    let mut all = files(&[
        ("meta-data", "instance-id: a\n"),
        ("network-config", "version: 2\n"),
        ("user-data", &"#cloud-config\n".repeat(1000)),
        ("vendor-data", ""),
    ]);
    assert_eq!(create_seed(&first, all.clone(), None, &proceed).unwrap(), MIB);
    assert_holds(first.path(), &all);

    let _running = vm_lock(first.path(), true);
    let changed = files(&[("meta-data", "instance-id: b\n")]);
    create_seed(&clone, changed.clone(), Some(first.path()), &proceed).unwrap();
    all.extend(changed);
    assert_holds(clone.path(), &all);
}

#[test]
fn the_largest_seed_fits_and_a_larger_one_is_refused() {
    let dir = tempdir().unwrap();
    let seed = target(dir.path(), "seed");
    let mut all: SeedFiles = (0..32).map(|n| (format!("{n:064}"), vec![b'x'; 96 << 10])).collect();
    assert_eq!(create_seed(&seed, all.clone(), None, &proceed).unwrap(), 4 * MIB);
    create_seed(&seed, SeedFiles::new(), Some(seed.path()), &proceed).unwrap();
    assert_holds(seed.path(), &all);
    all.first_entry().unwrap().get_mut().push(b'x');
    assert_fails(create_seed(&seed, all, None, &proceed), "at most 32 files and 3 MiB");
}

#[test]
fn bad_names_and_changed_seeds_are_refused() {
    let dir = tempdir().unwrap();
    let (seed, clone) = (target(dir.path(), "seed"), target(dir.path(), "clone"));
    for name in ["", "..", "a/b", "a.", "ä", "USER-DATA"] {
        let result = create_seed(&seed, files(&[(name, ""), ("user-data", "")]), None, &proceed);
        assert_fails(result, "cannot be a file name");
    }
    create_seed(&seed, files(&[("user-data", "x")]), None, &proceed).unwrap();
    let file = File::options().write(true).open(seed.path()).unwrap();
    let copy = || create_seed(&clone, SeedFiles::new(), Some(seed.path()), &proceed);
    file.write_all_at(&[1; 8], 512).unwrap();
    assert_fails(copy(), "has been changed");
    file.set_len(10).unwrap();
    assert_fails(copy(), "has been changed");
    assert_eq!(names(dir.path()), ["seed"]);
}
