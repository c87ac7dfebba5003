//! QEMU writes to an export that allows it.

use std::os::unix::net::UnixListener;
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::{io, thread};

use bellwether_nbd::{Exports, serve};

/// Writes that begin here fail.
const BAD_OFFSET: u64 = 8192;

/// Reports each request.
struct Recorder(Sender<String>);

impl Recorder {
    fn record(&self, request: String) -> io::Result<()> {
        self.0.send(request).map_err(io::Error::other)
    }
}

impl Exports for Recorder {
    fn list(&self) -> Vec<(String, u64)> {
        vec![("disk".into(), 1 << 20)]
    }

    fn read(&self, _: &str, _: u64, _: &mut [u8]) -> io::Result<()> {
        self.record("read".into())
    }

    fn is_writable(&self) -> bool {
        true
    }

    fn write(&self, _: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset == BAD_OFFSET {
            return Err(io::Error::other("a bad sector"));
        }
        self.record(format!("{offset}: {data:?}"))
    }

    fn flush(&self, _: &str) -> io::Result<()> {
        self.record("flush".into())
    }

    fn disconnect(&self) {
        let _test_has_failed = self.record("end".into());
    }
}

#[test]
fn writes_and_flushes_arrive_in_order_and_a_failed_write_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("socket");
    let (listener, (sender, requests)) = (UnixListener::bind(&socket).unwrap(), channel());
    thread::spawn(move || serve(listener.accept()?.0, &Recorder(sender)));
    let mut qemu = Command::new("qemu-io");
    qemu.args(["-f", "raw", "-t", "writeback"]);
    // A plain write, one with FUA, one that fails, and one of zeros.
    for command in ["write -P 7 1 2", "write -f -P 8 5 1", "write 8192 512", "write -z 512 1"] {
        qemu.args(["-c", command]);
    }
    let output =
        qemu.arg(format!("nbd+unix:///disk?socket={}", socket.display())).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("Input/output error"), "{output:?}");
    let mut requests = Vec::from_iter(requests);
    requests.dedup();
    assert_eq!(requests, ["1: [7, 7]", "5: [8]", "flush", "512: [0]", "flush", "end"]);
}
