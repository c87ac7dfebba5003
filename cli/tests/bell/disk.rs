//! Tests that `bell disk import` creates either a complete disk or no file at all.

mod managed;
mod mock;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{Lab, Ran};

fn qemu_img(words: &[&str]) {
    let status = Command::new("qemu-img").args(words).stdout(Stdio::null()).status();
    assert!(status.expect("there is no qemu-img: run `cargo xtask setup`").success(), "{words:?}");
}

/// Writes a file that `bell` takes for a cloud image.
fn image(directory: &Path) -> (String, Vec<u8>) {
    let bytes = "a file system with much of the same, ".repeat(1 << 15).into_bytes();
    let bytes = bytes[..1 << 20].to_vec();
    let (raw, image) = (directory.join("cloud.raw"), directory.join("cloud.qcow2"));
    std::fs::write(&raw, &bytes).unwrap();
    let (raw, image) = (raw.display().to_string(), image.display().to_string());
    qemu_img(&["convert", "-c", "-f", "raw", "-O", "qcow2", &raw, &image]);
    (image, bytes)
}

#[test]
fn an_image_becomes_a_disk_on_the_storage_of_the_cluster() {
    let mut lab = Lab::new();
    lab.nobody();
    let (image, bytes) = image(lab.base.path());
    let disk = lab.base.path().join("storage/web-1.raw");
    let line = format!("disk import {image} --format qcow2 --to {} --size 64M", disk.display());
    let made = lab.bell(&line);
    assert_eq!(made.code, 0, "{made:?}");
    assert!(made.stdout.ends_with("web-1.raw: raw disk of 64 MiB, 1 MiB written\n"));
    assert!(made.stderr.contains("import: 100 %\n") && made.stderr.contains("--disk path="));
    assert!(!made.stderr.contains("on every node"), "{}", made.stderr);
    let read = std::fs::read(&disk).unwrap();
    assert!(read.len() == 64 << 20 && read[..bytes.len()] == bytes);
    let again = lab.bell(&line);
    assert_eq!(again.code, 4, "{again:?}");
    assert!(again.stderr.contains("never overwritten"), "{}", again.stderr);
}

#[test]
fn an_import_outside_the_shared_storage_succeeds_with_a_warning() {
    let mut lab = Lab::new();
    lab.nobody();
    let (image, _) = image(lab.base.path());
    let import = |name: &str, words: &str| -> Ran {
        let target = lab.base.path().join(name).display().to_string();
        lab.bell(&format!("disk import {image} --to {target} {words}"))
    };
    let made = import("here.raw", "--format qcow2 -o json");
    assert_eq!((made.code, made.json()["bytes"].as_u64()), (0, Some(1 << 20)));
    assert!(made.stderr.contains("not on any cluster's shared storage"), "{}", made.stderr);
    let storage = lab.base.path().join("storage/cluster.id");
    std::fs::write(storage, "01890a5d-ac96-774b-bcce-b302099a8057\n").unwrap();
    let made = import("storage/other.raw", "--format qcow2");
    assert!(made.stderr.contains("storage of another cluster"), "{}", made.stderr);
    for (words, code, text) in [
        ("--format raw", 1, "begins like a qcow2 image"),
        ("--format vmdk", 1, "begins like a qcow2 image"),
        ("--format qed", 2, "give raw, qcow2, vhd"),
        ("--format qcow2 --name both", 2, "cannot be used with"),
        ("", 2, "--format"),
    ] {
        let refused = import("storage/no.raw", words);
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.stderr.contains(text), "{}", refused.stderr);
    }
}

#[test]
fn only_what_the_built_in_reader_refuses_needs_qemu_img() {
    let lab = Lab::new();
    let (base, bytes) = image(lab.base.path());
    let top = lab.base.path().join("top.qcow2").display().to_string();
    qemu_img(&["create", "-f", "qcow2", "-b", "cloud.qcow2", "-F", "qcow2", &top]);
    let disk = lab.base.path().join("storage/web.raw");
    let line = |image: &str| format!("disk import {image} --format qcow2 --to {}", disk.display());
    let without = |line: &str| Ran::from(lab.command(line).env("PATH", "/none").output().unwrap());
    let missing = without(&line(&top));
    assert!(missing.code == 1 && missing.stderr.contains("qemu-utils"), "{missing:?}");
    let unlisted = lab.bell(&line(&top));
    assert!(
        unlisted.code == 1 && unlisted.stderr.contains(&format!("`--with {base}`")),
        "{unlisted:?}"
    );
    assert!(!disk.exists());
    let check = |made: Ran| {
        assert_eq!(made.code, 0, "{made:?}");
        assert!(std::fs::read(&disk).unwrap() == bytes);
        std::fs::remove_file(&disk).unwrap();
    };
    check(lab.bell(&format!("{} --with {base}", line(&top))));
    check(without(&line(&base)));
}

/// A 15 TiB image whose clusters are all marked as zero, which takes a long time to scan.
fn endless(directory: &Path) -> String {
    const CLUSTER: usize = 2 << 20;
    let mut image = vec![0; 3 * CLUSTER];
    let header: [(usize, &[u8]); 6] = [
        (0, b"QFI\xfb\0\0\0\x03"),
        (20, &[0, 0, 0, 21]),
        (24, &(15_u64 << 40).to_be_bytes()),
        (36, &[0, 0, 0, 30]),
        (40, &(CLUSTER as u64).to_be_bytes()),
        (100, &[0, 0, 0, 104]),
    ];
    for (at, field) in header {
        image[at..at + field.len()].copy_from_slice(field);
    }
    let tables = (2 * CLUSTER as u64).to_be_bytes().repeat(30);
    image[CLUSTER..CLUSTER + tables.len()].copy_from_slice(&tables);
    image[2 * CLUSTER..].copy_from_slice(&1_u64.to_be_bytes().repeat(CLUSTER / 8));
    let path = directory.join("endless.qcow2");
    std::fs::write(&path, image).unwrap();
    path.display().to_string()
}

#[test]
fn an_import_that_is_interrupted_leaves_nothing() {
    let mut lab = Lab::new();
    lab.nobody();
    let (image, storage) = (endless(lab.base.path()), lab.base.path().join("storage"));
    let files = || std::fs::read_dir(&storage).unwrap().count();
    let before = files();
    let line = format!("disk import {image} --format qcow2 --to {}/web.raw", storage.display());
    let mut bell = lab.command(&line).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(bell.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("import: ")), "it never begins");
    assert_eq!(files(), before + 1);
    let pid = rustix::process::Pid::from_child(&bell);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(lines.any(|line| line.contains("import cancelled")));
    assert_eq!((bell.wait().unwrap().code(), files()), (Some(1), before));
}
