//! Tests managed disks, images and storages against a controller in memory.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use bellwether_proto::v1::Volume;

use super::image;
use super::mock::{Shared, serve};
use crate::support::{Lab, Ran};

struct Site {
    lab: Lab,
    state: Shared,
    scratch: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let lab = Lab::new();
        Self { state: serve(&lab), lab, scratch: tempfile::tempdir().unwrap() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.lab.command(line);
        command.env("TMPDIR", self.scratch.path()).current_dir(self.lab.base.path());
        command
    }

    /// Runs `bell`, and checks its exit code, a text in its output, and that no temporary file is left.
    fn expect(&self, line: &str, code: i32, text: &str) -> Ran {
        let ran = Ran::from(self.command(line).output().unwrap());
        let says = ran.stdout.contains(text) || ran.stderr.contains(text);
        assert!(ran.code == code && says, "{line}: {ran:?}");
        assert_eq!(self.scratch.path().read_dir().unwrap().count(), 0, "{line}");
        ran
    }

    fn contents(&self, name: &str) -> Vec<u8> {
        self.state.lock().volumes[name].1.clone()
    }

    fn names(&self) -> Vec<String> {
        self.state.lock().volumes.keys().cloned().collect()
    }
}

#[test]
fn an_image_is_uploaded_without_its_zeros_listed_and_deleted() {
    let site = Site::new();
    let (_, bytes) = image(site.lab.base.path());
    let made = site.expect("image import cloud.qcow2 --name debian", 0, "image debian created");
    for phase in ["converting cloud.qcow2: 100 %", "uploading debian: 100 %"] {
        assert!(made.stderr.contains(phase), "{made:?}");
    }
    assert!(site.contents("debian") == bytes);
    site.expect("image import missing --name debian", 4, "already exists");
    site.expect("image import missing --name other", 3, "cannot be opened");
    site.expect("image import cloud.raw --name other --storage no", 3, "no storage `no`");
    let wrong = format!("image import cloud.raw --name other --checksum {}", "0".repeat(64));
    site.expect(&wrong, 1, "was expected");
    let sparse = [vec![0; 3 << 20], vec![7; 512]].concat();
    std::fs::write(site.lab.base.path().join("sparse"), &sparse).unwrap();
    site.expect("disk import sparse --format raw --name data --size 2M", 2, "cannot be shrunk");
    site.expect("disk import sparse --format raw --name data --size 8M", 0, "8 MiB");
    assert!(site.contents("data").starts_with(&sparse));
    assert_eq!(site.state.lock().uploaded_bytes, bytes.len() + 512);
    assert_eq!(site.expect("image list -o json", 0, "").json()[0]["source"], "cloud.qcow2");
    site.expect("image show debian", 0, "Source   cloud.qcow2");
    site.expect("image show data", 3, "bell image list");
    site.expect("image delete debian", 2, "bell image delete debian --yes");
    site.expect("image delete debian --yes", 0, "image debian deleted");
    assert_eq!(site.names(), ["data"]);
}

#[test]
fn an_interrupted_upload_continues_where_it_stopped() {
    let site = Site::new();
    let bytes = Vec::from_iter((0..4 << 20).map(|at| (at % 251) as u8 + 1));
    site.lab.file("big", &bytes);
    site.state.lock().interrupt_at = Some((1 << 20) + 4096);
    site.expect("image import big --name big", 0, "retrying the upload");
    assert!(site.contents("big") == bytes);
    assert_eq!(site.state.lock().uploaded_bytes, bytes.len());
}

#[test]
fn a_full_storage_stops_the_upload() {
    let site = Site::new();
    std::fs::write(site.lab.base.path().join("big"), vec![7; 32 << 20]).unwrap();
    site.state.lock().full_at = "big".into();
    let refused = site.expect("image import big --name big", 1, "storage default is full");
    assert!(refused.stderr.contains("bell storage list") && site.names().is_empty());
}

#[test]
fn ctrl_c_ends_a_stalled_download_and_leaves_nothing() {
    let site = Site::new();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("image import http://{}/a.raw --name a", server.local_addr().unwrap());
    let mut bell = site.command(&line).stderr(Stdio::piped()).spawn().unwrap();
    let (mut connection, _) = server.accept().unwrap();
    assert!(BufReader::new(&connection).lines().any(|line| line.unwrap().is_empty()));
    connection.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1024\r\n\r\nbegun").unwrap();
    let mut lines = BufReader::new(bell.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "downloading: 0 %"));
    assert_eq!(site.scratch.path().read_dir().unwrap().count(), 1);
    let pid = rustix::process::Pid::from_child(&bell);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(lines.any(|line| line.ends_with("cancelled")));
    assert_eq!(bell.wait().unwrap().code(), Some(1));
    assert_eq!(site.scratch.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_disk_is_created_grown_and_deleted() {
    let site = Site::new();
    site.expect("disk list", 0, "no managed disks yet");
    site.expect("disk create data", 2, "--size");
    site.expect("disk create ../data --size 1M", 2, "letters, digits");
    site.expect("disk create data --size 2M", 0, "`bell vm disk add VM name=data`");
    site.expect("disk resize data 2M", 0, "disk data resized: 2 MiB");
    site.expect("disk resize data --size 3M", 0, "disk data resized: 3 MiB");
    site.expect("disk list", 0, "data  3 MiB  default");
    site.expect("disk show data", 0, "Size     3 MiB");
    let listed = site.expect("disk list -o json", 0, "").json();
    assert_eq!(site.expect("disk show data -o json", 0, "").json(), listed[0]);
    site.expect("disk show other", 3, "there is no disk `other`");
    site.expect("disk delete data --yes", 0, "disk data deleted");
    site.expect("disk delete data --yes", 3, "bell disk list");
}

#[test]
fn an_export_is_listed_with_its_vm_and_deleted() {
    let site = Site::new();
    let export = Volume {
        kind: "export".into(),
        name: "ova".into(),
        source: "VM web".into(),
        expires_ms: 1_910_000_000_000,
        ..Default::default()
    };
    site.state.lock().add(export, vec![0; 512]);
    site.expect("vm export --list", 0, "VM web");
    site.expect("vm export --list", 0, "2030-07-");
    site.expect("vm export --delete ova", 2, "bell vm export --delete ova --yes");
    site.expect("vm export --delete ova --yes", 0, "export ova deleted");
    let missing = site.expect("vm export --delete ova --yes", 3, "there is no export `ova`");
    assert!(missing.stderr.contains("`bell vm export --list`"), "{missing:?}");
    site.expect("vm export --list", 0, "no exports");
}

#[test]
fn an_interrupted_download_continues_and_never_mixes_two_versions() {
    let site = Site::new();
    // The download of `abcd` is interrupted after two bytes. Each row has the file's contents from then on, whether the
    // agent is older, and the total number of bytes that are sent.
    for (name, contents, has_older_agent, downloaded_bytes) in [
        ("unchanged", b"abcd", false, 4),
        ("changed", b"\0xyz", false, 5),
        ("older", b"\0xyz", true, 5),
    ] {
        let mut state = site.state.lock();
        let export = Volume { kind: "export".into(), name: name.into(), ..Default::default() };
        state.add(export, b"abcd".to_vec());
        state.interrupt_at = Some(2);
        state.replacement = Some(contents.to_vec());
        state.has_older_agent = has_older_agent;
        state.downloaded_bytes = 0;
        drop(state);
        let to = site.lab.base.path().join(format!("{name}.ova"));
        let line = format!("vm export --from {name} --to {}", to.display());
        site.expect(&line, 0, "retrying the download");
        assert_eq!(std::fs::read(&to).unwrap(), contents, "{name}");
        assert_eq!(site.state.lock().downloaded_bytes, downloaded_bytes, "{name}");
    }
}

#[test]
fn storage_list_shows_problems_and_only_the_default_storage_can_be_moved() {
    let site = Site::new();
    let listed = site.expect("storage list", 0, "1/2 ok  5 d");
    site.expect("storage show default", 0, "1 GiB a day; full in 5 d at this rate");
    assert!(listed.stderr.contains("only 5 GiB free") && listed.stderr.contains("n2: not mounted"));
    let shown = site.expect("storage show default -o json", 0, "").json();
    assert!(shown["checks"][0]["problem"].is_null() && shown["low_on_space"] == true);
    site.expect("storage add fast --path relative", 2, "absolute path");
    site.expect("storage move fast --to /new", 2, "default");
    let moved =
        site.expect("storage move default --to /new", 0, "old directory /m can now be deleted");
    assert!(moved.stderr.contains("copying: 50 %"), "{moved:?}");
    let broken = site.expect("storage move default --to /broken", 6, "may or may not");
    assert!(!broken.stderr.contains("deleted"));
}
