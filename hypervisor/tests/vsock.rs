//! vsock streams between a real guest and host clients such as socat.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::common::{Config, LONG, Vmm};
use tempfile::tempdir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// The size of a bulk transfer, which is several times the size of each side's stream buffer.
const BULK: usize = 300_000;

/// A guest that echoes on every port, and connects to port 5000 of its host.
fn config() -> Config {
    let mut config = Config::new();
    config.spec().cmdline = "tick_ms=1 mem_mib=1 dirty_mib_s=0 verify_mib_s=0 vsock=5000".into();
    config
}

async fn soon<T>(what: &str, it: impl Future<Output = T>) -> T {
    timeout(LONG, it).await.unwrap_or_else(|_| panic!("{what} timed out"))
}

async fn connect(vmm: &Vmm, port: u32) -> BufReader<UnixStream> {
    let mut client = UnixStream::connect(vmm.directory.join("vsock.sock")).await.unwrap();
    client.write_all(format!("CONNECT {port}\n").as_bytes()).await.unwrap();
    let mut client = BufReader::new(client);
    let mut line = String::new();
    soon("the guest's answer", client.read_line(&mut line)).await.unwrap();
    assert!(line.starts_with("OK "), "{line}");
    client
}

/// Sends `BULK` bytes and shuts down the write side. Asserts that all of them come back, followed by end of file.
async fn assert_echoes(client: BufReader<UnixStream>) {
    let sent: Vec<u8> = (0..BULK).map(|at| (at * 7 + at / 251) as u8).collect();
    let (mut from, mut to) = tokio::io::split(client);
    let mut echoed = Vec::new();
    let send = async {
        to.write_all(&sent).await.unwrap();
        to.shutdown().await.unwrap();
    };
    let both = async { tokio::join!(send, from.read_to_end(&mut echoed)).1 };
    soon("an echo", both).await.unwrap();
    assert!(echoed == sent, "{} bytes of {BULK} came back", echoed.len());
}

/// Accepts the guest's connection, and reads its first line.
async fn answer(listener: &UnixListener) -> BufReader<UnixStream> {
    let (call, _) = soon("the guest's call", listener.accept()).await.unwrap();
    let mut call = BufReader::new(call);
    let mut line = String::new();
    soon("the guest's first word", call.read_line(&mut line)).await.unwrap();
    assert_eq!(line, "hello\n");
    call
}

async fn created(directory: &Path, config: &Config) -> (Vmm, UnixListener) {
    let vmm = Vmm::created(directory, config).await;
    let listener = UnixListener::bind(vmm.directory.join("vsock.sock_5000")).unwrap();
    (vmm, listener)
}

#[tokio::test]
async fn host_and_guest_reach_each_other_also_after_a_restore() {
    let directory = tempdir().unwrap();
    let config = config();
    let (mut vmm, listener) = created(directory.path(), &config).await;
    let mode = std::fs::metadata(vmm.directory.join("vsock.sock")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    vmm.start(1).await.unwrap();
    assert_echoes(answer(&listener).await).await;
    let (first, second) = (connect(&vmm, 7).await, connect(&vmm, 8).await);
    tokio::join!(assert_echoes(first), assert_echoes(second));
    let mut left = connect(&vmm, 7).await;
    let file = vmm.save(directory.path(), 1).await.unwrap().file.unwrap();
    vmm.stop().await;
    assert_eq!(soon("the end of a connection", left.read_to_end(&mut vec![])).await.unwrap(), 0);
    let (mut next, listener) = created(directory.path(), &config).await;
    next.load(&file).await.unwrap();
    next.start(2).await.unwrap();
    next.console().await.wait_for("vsock reset").await;
    assert_echoes(answer(&listener).await).await;
    assert_echoes(connect(&next, 9).await).await;
}

#[tokio::test]
async fn invalid_and_silent_clients_are_dropped_without_blocking_others() {
    let directory = tempdir().unwrap();
    let mut vmm = Vmm::running(directory.path(), &config(), 1).await;
    vmm.console().await.number("tick").await;
    for line in ["GET / HTTP/1.1\r\n\r\n", "CONNECT nowhere\n", "\n"] {
        let mut client = UnixStream::connect(vmm.directory.join("vsock.sock")).await.unwrap();
        client.write_all(line.as_bytes()).await.unwrap();
        let ended = soon("the end", client.read_to_end(&mut vec![])).await;
        assert!(ended.map_or(true, |len| len == 0), "{line}");
    }
    // Open more idle connections than the VMM has client slots. The VMM must drop some before it can serve another
    // client.
    let path = vmm.directory.join("vsock.sock");
    let silent: Vec<_> = (0..300).map(|_| std::os::unix::net::UnixStream::connect(&path)).collect();
    assert_echoes(connect(&vmm, 7).await).await;
    drop(silent);
    // These clients disconnect in the middle of their request. If each kept its slot in the VMM until the timeout, the
    // next client would wait for minutes.
    for _ in 0..4000 {
        let mut client = std::os::unix::net::UnixStream::connect(&path).unwrap();
        std::io::Write::write_all(&mut client, b"CONNECT 7").unwrap();
    }
    assert_echoes(connect(&vmm, 7).await).await;
}
