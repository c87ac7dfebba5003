//! The server and the client against each other, against QEMU's, and against bad input.
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Output};
use std::{fs, thread};

use bellwether_nbd::{
    ALLOCATION_CONTEXT, Client, Exports, Extent, REQUEST_BYTES_MAX, STATE_ZERO, serve,
};

const FIRST_BYTES: u64 = (3 << 20) + 512;
const HUGE_BYTES: u64 = 1 << 40;
/// Reads that begin here fail.
const BAD_OFFSET: u64 = 1 << 39;

struct Disks;

fn pattern(offset: u64, length: usize) -> Vec<u8> {
    (offset..).take(length).map(|at| (at % 251) as u8).collect()
}

impl Exports for Disks {
    fn list(&self) -> Vec<(String, u64)> {
        vec![("first".into(), FIRST_BYTES), ("huge".into(), HUGE_BYTES)]
    }

    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let (_, bytes) = self.list().into_iter().find(|(name, _)| name == export).unwrap();
        assert!(!into.is_empty() && offset + into.len() as u64 <= bytes);
        if offset == BAD_OFFSET {
            return Err(io::Error::other("a bad sector"));
        }
        into.copy_from_slice(&pattern(offset, into.len()));
        Ok(())
    }
}

fn connect(export: &str) -> io::Result<Client<UnixStream>> {
    let (ours, theirs) = UnixStream::pair()?;
    thread::spawn(move || serve(theirs, &Disks));
    Client::connect(ours, export)
}

fn read(client: &mut Client<UnixStream>, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut data = vec![0; length];
    client.read(offset, &mut data).map(|()| data)
}

/// A peer that sends fixed bytes, and records what it receives.
struct Script<'a> {
    says: &'a [u8],
    received: Vec<u8>,
}

impl Read for Script<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.says.read(into)
    }
}

impl Write for Script<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.received.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The server's output for these bytes from a client, without its greeting.
fn answer(says: &[u8]) -> io::Result<Vec<u8>> {
    let mut client = Script { says, received: Vec::new() };
    serve(&mut client, &Disks).map(|()| client.received.split_off(18))
}

fn option(number: u32, data: &[u8]) -> Vec<u8> {
    [b"IHAVEOPT", &number.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat()
}

fn request(command: u8, offset: u64, length: u32) -> Vec<u8> {
    let start = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, command];
    [&start, b"a cookie", &offset.to_be_bytes(), &length.to_be_bytes()[..]].concat()
}

fn reply(error: u8) -> Vec<u8> {
    [[0x67, 0x44, 0x66, 0x98, 0, 0, 0, error], *b"a cookie"].concat()
}

#[test]
fn an_export_is_read_by_its_name_or_as_the_default() {
    let mut client = connect("").unwrap();
    assert_eq!(client.bytes(), FIRST_BYTES);
    assert_eq!(read(&mut client, FIRST_BYTES - 7, 7).unwrap(), pattern(FIRST_BYTES - 7, 7));
    client.disconnect().unwrap();
    assert_eq!(connect("huge").unwrap().bytes(), HUGE_BYTES);
    assert_eq!(connect("other").unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn a_failed_read_leaves_the_connection_usable() {
    let mut client = connect("huge").unwrap();
    for offset in [BAD_OFFSET, HUGE_BYTES - 1, u64::MAX] {
        assert_eq!(read(&mut client, offset, 2).unwrap_err().kind(), ErrorKind::Other);
    }
    assert_eq!(read(&mut client, 5, 9).unwrap(), pattern(5, 9));
}

#[test]
fn an_old_client_can_read_but_not_write() {
    let says = [
        vec![0, 0, 0, 1],
        option(1, b"huge"),
        request(1, 0, 3),
        b"new".to_vec(),
        request(4, 0, 512),
        request(0, 0, REQUEST_BYTES_MAX + 1),
        request(99, 0, 1),
        request(0, 1, 2),
        request(2, 0, 0),
        request(0, 1, 2),
    ];
    let export = [&HUGE_BYTES.to_be_bytes()[..], &[0, 3], &[0; 124]].concat();
    let expected = [export, reply(1), reply(1), reply(22), reply(22), reply(0), vec![1, 2]];
    assert_eq!(answer(&says.concat()).unwrap(), expected.concat());
}

#[test]
fn a_client_that_breaks_the_protocol_is_disconnected() {
    let flags = [0, 0, 0, 3];
    let cases: [&[&[u8]]; 6] = [
        &[&[0, 0, 0, 4]],
        &[&flags, b"GET / HT"],
        &[&flags, b"IHAVEOPT", &[0xff; 8]],
        &[&flags, &option(1, b"other")],
        &[&flags, &option(1, b""), &[0; 28]],
        &[&flags, &option(99, b"").repeat(5000)],
    ];
    for (index, case) in cases.iter().enumerate() {
        assert_eq!(answer(&case.concat()).unwrap_err().kind(), ErrorKind::InvalidData, "{index}");
    }
}

#[test]
fn corrupt_or_truncated_messages_never_panic_the_client_or_the_server() {
    let go = option(7, b"\0\0\0\x05first\0\0");
    let mut read = request(0, 0, 4);
    read[8..16].copy_from_slice(&1_u64.to_be_bytes());
    let of_client = [vec![0, 0, 0, 1], go, read].concat();
    let mut client = Script { says: &of_client, received: Vec::new() };
    serve(&mut client, &Disks).unwrap();
    let listen = |says: &[u8]| {
        Client::connect(Script { says, received: Vec::new() }, "first")?.read(0, &mut [0; 4])
    };
    listen(&client.received).unwrap();
    let failures = |whole: &[u8], hear: &dyn Fn(&[u8]) -> bool| {
        let fails = |at: &usize| {
            let mut damaged = whole.to_vec();
            damaged[*at] ^= 0xff;
            hear(&whole[..*at]);
            !hear(&damaged)
        };
        (0..whole.len()).filter(fails).count()
    };
    assert!(failures(&of_client, &|says| answer(says).is_ok()) >= 16);
    assert!(failures(&client.received, &|says| listen(says).is_ok()) >= 32);
}

/// Runs one of QEMU's tools, which `cargo xtask setup` installs.
fn qemu(program: &str, words: &[&str]) -> Output {
    Command::new(program).args(words).output().expect("run `cargo xtask setup`")
}

#[test]
fn qemu_lists_and_copies_the_exports_and_cannot_write() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let (socket, copy) = (path("socket"), path("copy"));
    let listener = UnixListener::bind(&socket).unwrap();
    thread::spawn(move || listener.incoming().try_for_each(|stream| serve(stream?, &Disks)));

    let listed = String::from_utf8(qemu("qemu-nbd", &["--list", "-k", &socket]).stdout).unwrap();
    for words in ["'first'", "'huge'", &HUGE_BYTES.to_string(), "readonly"] {
        assert!(listed.contains(words), "{listed}");
    }
    let url = format!("nbd+unix:///first?socket={socket}");
    let copied = qemu("qemu-img", &["convert", "-f", "raw", "-O", "raw", &url, &copy]);
    assert!(copied.status.success(), "{copied:?}");
    assert!(fs::read(&copy).unwrap() == pattern(0, FIRST_BYTES as usize));
    let written = qemu("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", &copy, &url]);
    assert!(!written.status.success(), "{written:?}");
}

/// Starts `qemu-nbd` as systemd would, with a socket that already listens.
fn qemu_nbd(socket: &Path, disk: &Path) -> std::process::Child {
    let listener = OwnedFd::from(UnixListener::bind(socket).unwrap());
    let script = "LISTEN_FDS=1 LISTEN_PID=$$ exec qemu-nbd -r -f raw -x disk \"$0\" 3<&0 0<&1";
    Command::new("sh").args(["-c", script]).arg(disk).stdin(listener).spawn().unwrap()
}

#[test]
fn the_client_reads_from_qemu() {
    let dir = tempfile::tempdir().unwrap();
    let (socket, disk) = (dir.path().join("socket"), dir.path().join("disk"));
    let data = pattern(0, 1 << 20).repeat(33);
    fs::write(&disk, &data).unwrap();
    let mut server = qemu_nbd(&socket, &disk);
    let mut client = Client::connect(UnixStream::connect(&socket).unwrap(), "disk").unwrap();
    assert_eq!(client.bytes(), data.len() as u64);
    assert!(read(&mut client, 0, data.len()).unwrap() == data);
    client.disconnect().unwrap();
    assert!(server.wait().unwrap().success());
}

#[test]
fn the_client_gets_holes_and_their_status_from_qemu() {
    let dir = tempfile::tempdir().unwrap();
    let (socket, disk) = (dir.path().join("socket"), dir.path().join("disk"));
    let file = fs::File::create(&disk).unwrap();
    file.write_all_at(&pattern(0, 1 << 20), 1 << 20).unwrap();
    let mut server = qemu_nbd(&socket, &disk);
    let stream = UnixStream::connect(&socket).unwrap();
    let mut client = Client::with_context(stream, "disk", ALLOCATION_CONTEXT).unwrap();
    let extents = client.block_status(512, u32::MAX).unwrap();
    let zeros =
        Vec::from_iter(extents.into_iter().map(|it| (it.range, it.flags & STATE_ZERO != 0)));
    assert_eq!(zeros, [(512..1 << 20, true), (1 << 20..2 << 20, false)]);
    assert_eq!(read(&mut client, 2 << 20, 1).unwrap_err().kind(), ErrorKind::Other);
    let mut data = vec![1; 2 << 20];
    client.read(0, &mut data).unwrap();
    assert!(data == fs::read(&disk).unwrap());
    client.disconnect().unwrap();
    assert!(server.wait().unwrap().success());
}

#[test]
fn a_server_without_metadata_contexts_is_reported() {
    let (ours, theirs) = UnixStream::pair().unwrap();
    thread::spawn(move || serve(theirs, &Disks));
    let error = Client::with_context(ours, "", ALLOCATION_CONTEXT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

/// A chunk of the reply to the first request, with a payload of these numbers.
fn chunk(is_last: bool, kind: u16, payload: &[u32]) -> Vec<u8> {
    let start = [0x668e_33ef, u32::from(is_last) << 16 | u32::from(kind), 0, 1];
    let words = [&start, &[payload.len() as u32 * 4][..], payload].concat();
    words.into_iter().flat_map(u32::to_be_bytes).collect()
}

/// A client of an export of 64 bytes with the context 9, whose server then sends `chunks`.
fn scripted(chunks: &[Vec<u8>]) -> Client<Script<'static>> {
    let reply = |option: u32, kind: u32, data: &[u8]| {
        let header = [0x0003_e889, 0x0455_65a9, option, kind, data.len() as u32];
        [&header.map(u32::to_be_bytes).concat(), data].concat()
    };
    let says = [
        b"NBDMAGICIHAVEOPT\0\x01".to_vec(),
        reply(8, 1, b""),
        reply(10, 4, b"\0\0\0\x09c"),
        reply(10, 1, b""),
        reply(7, 3, b"\0\0\0\0\0\0\0\0\0\x40\0\0"),
        reply(7, 1, b""),
        chunks.concat(),
    ];
    Client::with_context(Script { says: says.concat().leak(), received: Vec::new() }, "", "c")
        .unwrap()
}

#[test]
fn the_chunks_of_a_read_must_cover_it_exactly_once() {
    let (data, hole) =
        (|at| chunk(false, 1, &[0, at, 7]), |at, bytes| chunk(false, 2, &[0, at, bytes]));
    let end = || chunk(true, 0, &[]);
    let mut into = [1; 8];
    scripted(&[data(12), hole(8, 4), end()]).read(8, &mut into).unwrap();
    assert_eq!(into, [0, 0, 0, 0, 0, 0, 0, 7]);
    for (index, chunks) in [
        vec![data(8), end()],
        vec![data(8), data(8), end()],
        vec![data(4)],
        vec![data(13)],
        vec![hole(8, u32::MAX)],
        vec![chunk(true, 5, &[9, 8, 0])],
        vec![chunk(true, 0x8001, &[5, 3 << 16])],
        vec![chunk(false, 0, &[]).repeat(70_000)],
    ]
    .iter()
    .enumerate()
    {
        let error = scripted(chunks).read(8, &mut into).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{index}");
    }
    let shutdown = scripted(&[chunk(false, 0x8001, &[108, 0]), end()]).read(8, &mut into);
    assert_eq!(shutdown.unwrap_err().kind(), ErrorKind::ConnectionAborted);
}

#[test]
fn a_block_status_stays_within_its_request() {
    let status = |payload: &[u32]| scripted(&[chunk(true, 5, payload)]).block_status(8, 100);
    let expected = [Extent { range: 8..24, flags: 1 }, Extent { range: 24..64, flags: 0 }];
    assert_eq!(status(&[9, 16, 1, u32::MAX, 0]).unwrap(), expected);
    let too_many = [vec![9], vec![1; (2 << 20) + 2]].concat();
    for payload in [&[9][..], &[9, 16], &[8, 16, 0], &[9, 0, 0], &[9, 56, 0, 1, 0], &too_many] {
        assert_eq!(status(payload).unwrap_err().kind(), ErrorKind::InvalidData);
    }
    let nothing = scripted(&[chunk(true, 0, &[])]).block_status(8, 100);
    assert_eq!(nothing.unwrap_err().kind(), ErrorKind::InvalidData);
}
