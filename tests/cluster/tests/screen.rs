//! A VM's screen and keyboard through the API: screenshots, keys, and VNC sessions that follow the VM.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cases, Cluster, Options, wait_for};
use bellwether_proto::v1;
use bellwether_proto::v1::screens_client::ScreensClient;
use des::cipher::{BlockCipherEncrypt, KeyInit};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::viewer::{self, DESKTOP_SIZE, GREETING, Viewer, ZRLE};

const SOON: Duration = Duration::from_secs(60);
const CONFLICT: i32 = 4;
const VM: &str = "pc";

/// Draws `>` and then each typed character into the top row of the screen, as eight black or white pixels.
const ECHO: &[&[u8]] = &[
    &[0xb8, 0x13, 0x00, 0xcd, 0x10], // mov ax, 0x13; int 0x10: 320x200 with 256 colours
    &[0x68, 0x00, 0xa0, 0x07, 0x31, 0xff], // push 0xa000; pop es; xor di, di
    &[0xb0, b'>'],                   // mov al, '>'
    &[0x88, 0xc3, 0xb9, 0x08, 0x00], // draw: mov bl, al; mov cx, 8
    &[0xd0, 0xe3, 0x18, 0xc0, 0x24, 0x0f], // bit: shl bl, 1; sbb al, al; and al, 15
    &[0xaa, 0xe2, 0xf7],             // stosb; loop bit
    &[0xb4, 0x00, 0xcd, 0x16, 0xeb, 0xec], // mov ah, 0; int 0x16; jmp draw
];

/// Writes a disk that boots [`ECHO`].
pub fn echo_disk(cluster: &Cluster) -> Result<PathBuf> {
    let (path, mut disk) = (cluster.storage().join("echo.raw"), ECHO.concat());
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(&path, disk)?;
    Ok(path)
}

/// Reads the pixels of the screen's top row, and decodes the text that [`ECHO`] has drawn there.
fn echoed(row: impl ExactSizeIterator<Item = bool>) -> String {
    let scale = (row.len() / 320).max(1);
    let bits = Vec::from_iter(row.step_by(scale));
    let codes = bits.chunks(8).map(|it| it.iter().fold(0, |code, bit| code * 2 + u8::from(*bit)));
    codes.take_while(|code| *code != 0).map(char::from).collect()
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn screen_accepts_key_input_and_a_viewer_follows_a_migration() -> Result<()> {
    let cluster = Cluster::start(Options::patient(2)).await?;
    let disk = format!("path={},format=raw", echo_disk(&cluster)?.display());
    let create = ["vm", "create", VM, "--memory", "64M", "--display", "vga", "--disk", &disk];
    cluster.bell().text(&create).await?;
    let mut cases = Cases::new();
    cases.run("refusals", refusals(&cluster)).await;
    cluster.bell().text(&["vm", "start", VM]).await?;
    cases.run("keys and screenshots", keys(&cluster)).await;
    cases.run("a real viewer", real_viewer(&cluster)).await;
    cases.run("a migration, a restart, a revocation and a stop", follows(&cluster)).await;
    cases.finish()?;
    cluster.finish()
}

async fn refusals(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    bell.refused(&["vm", "vnc", VM], CONFLICT, &["bell vm start pc"]).await?;
    bell.text(&["vm", "create", "blind", "--memory", "64M", "--machine", "pc-1"]).await?;
    bell.refused(&["vm", "vnc", "blind"], CONFLICT, &["bell vm set blind --display vga"]).await?;
    bell.text(&[
        "vm",
        "create",
        "small",
        "--memory",
        "64M",
        "--kernel",
        &cluster.binaries().guest.to_string_lossy(),
    ])
    .await?;
    bell.refused(&["vm", "send-keys", "small", "a"], CONFLICT, &["bell vm console small"]).await?;
    Ok(())
}

async fn screenshot_shows(cluster: &Cluster, text: &str) -> Result<()> {
    let path = cluster.root().join("screen.png");
    wait_for(&format!("a screenshot with `{text}`"), SOON, async || {
        let to = path.to_string_lossy();
        cluster.bell().text(&["vm", "screenshot", VM, "--to", &to, "--replace"]).await?;
        let mut png = png::Decoder::new(std::io::Cursor::new(std::fs::read(&path)?)).read_info()?;
        let row = png.next_row()?.context("the picture is empty")?;
        Ok((echoed(row.data().chunks(3).map(|rgb| rgb[0] != 0)) == text).then_some(()))
    })
    .await
}

async fn keys(cluster: &Cluster) -> Result<()> {
    let bell = cluster.bell();
    screenshot_shows(cluster, ">").await?;
    bell.text(&["vm", "send-keys", VM, "--text", "Secret~", "shift-a", "space"]).await?;
    screenshot_shows(cluster, ">Secret~A ").await?;
    let taken = cluster.root().join("screen.png");
    let again = ["vm", "screenshot", VM, "--to", &taken.to_string_lossy()];
    bell.refused(&again, CONFLICT, &["--replace"]).await?;

    let audit = bell.text(&["audit", "export"]).await?;
    ensure!(audit.contains("SendKeys") && audit.contains("Screenshot"), "{audit}");
    ensure!(!audit.contains("Secret~") && !audit.contains("shift-a"), "{audit}");
    let rest = Rest::new(cluster, 1)?.with_token(&cluster.token("camera", "operator").await?);
    let reply = rest.get("/api/v1/vms/pc/screenshot").await?;
    ensure!(reply.headers["content-type"] == "image/png" && reply.text.contains("PNG\r\n"));
    Ok(())
}

/// Takes a screenshot with `vncsnapshot`. Returns the JPEG file's contents, or `None` if the viewer was refused.
async fn vncsnapshot(
    dir: &Path,
    server: &str,
    password: &str,
    encoding: &str,
) -> Result<Option<Vec<u8>>> {
    // VNC viewers expect the password file to be encrypted with this fixed DES key.
    let mut stored: [u8; 8] = password.as_bytes().try_into()?;
    let key = [23, 82, 107, 6, 35, 78, 88, 7].map(u8::reverse_bits);
    des::Des::new(&key.into()).encrypt_block((&mut stored).into());
    std::fs::write(dir.join("passwd"), stored)?;
    let mut command = Command::new("vncsnapshot");
    command.args([
        "-passwd",
        "passwd",
        "-allowblank",
        "-encodings",
        encoding,
        server,
        "screen.jpg",
    ]);
    let output = timeout(SOON, command.current_dir(dir).kill_on_drop(true).output()).await?;
    let output = output.context("run vncsnapshot")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if stderr.contains("authentication failed") {
        return Ok(None);
    }
    ensure!(output.status.success(), "{}: {stderr}", output.status);
    Ok(Some(std::fs::read(dir.join("screen.jpg"))?))
}

async fn real_viewer(cluster: &Cluster) -> Result<()> {
    let mut command = Command::new(&cluster.binaries().bell);
    command.arg("--config").arg(cluster.bell().config());
    command.args(["-o", "json", "vm", "vnc", VM, "--port", "0"]);
    let mut bell = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(bell.stdout.take().context("no output")?).lines();
    let line = timeout(SOON, lines.next_line()).await??.context("bell has exited")?;
    let printed: serde_json::Value = line.parse()?;
    ensure!(printed["address"] == "127.0.0.1", "{printed}");
    let server = format!("127.0.0.1::{}", printed["port"]);
    let (dir, password) = (cluster.root(), printed["password"].as_str().context("no password")?);

    let before = vncsnapshot(dir, &server, password, "raw").await?.context("refused")?;
    cluster.bell().text(&["vm", "send-keys", VM, "x"]).await?;
    screenshot_shows(cluster, ">Secret~A x").await?;
    let raw = vncsnapshot(dir, &server, password, "raw").await?;
    ensure!(raw.as_ref().is_some_and(|after| *after != before), "the picture has not changed");
    ensure!(vncsnapshot(dir, &server, password, "zrle").await? == raw, "the encodings differ");

    for _ in 0..10 {
        ensure!(vncsnapshot(dir, &server, "password", "raw").await?.is_none());
    }
    ensure!(timeout(SOON, bell.wait()).await??.code() == Some(1));
    Ok(())
}

/// A VNC viewer that has its own API token, and connects to a follower's web port.
struct Vnc {
    viewer: Viewer,
    requests: mpsc::Sender<v1::VncInput>,
    replies: Streaming<v1::VncOutput>,
}

impl Vnc {
    async fn open(cluster: &Cluster, token: &str) -> Result<Self> {
        let (requests, queue) = mpsc::channel(1);
        let data = [GREETING, &viewer::set_encodings(&[ZRLE, DESKTOP_SIZE])].concat();
        requests.send(v1::VncInput { vm: VM.into(), data }).await?;
        let mut request = Request::new(ReceiverStream::new(queue));
        let bearer = format!("Bearer {}", cluster.token(token, "operator").await?);
        request.metadata_mut().insert("authorization", bearer.parse()?);
        let channel =
            Rest::new(cluster, cluster.other_than(&[cluster.leader().await?])?)?.channel();
        let replies = ScreensClient::new(channel).vnc(request).await?.into_inner();
        Ok(Self { viewer: Viewer::default(), requests, replies })
    }

    async fn send(&self, data: Vec<u8>) -> Result<()> {
        Ok(self.requests.send(v1::VncInput { vm: String::new(), data }).await?)
    }

    async fn shows(&mut self, text: &str) -> Result<()> {
        loop {
            let row = self.viewer.pixels[..self.viewer.width].iter();
            let shown = echoed(row.map(|pixel| *pixel != 0));
            if shown == text {
                return Ok(());
            }
            self.send(self.viewer.request(true)).await?;
            let reply = timeout(SOON, self.replies.message()).await;
            let reply = reply.with_context(|| format!("it shows `{shown}`, not `{text}`"))??;
            self.viewer.receive(&reply.context("the session has ended")?.data);
        }
    }

    /// Waits for the session to end, and returns its last notice.
    async fn end(mut self) -> Result<Result<String, Status>> {
        let read = async {
            let mut notice = String::new();
            while let Some(reply) = self.replies.message().await? {
                notice = reply.notice;
            }
            Ok(notice)
        };
        timeout(SOON, read).await.context("the session stays open")
    }
}

async fn follows(cluster: &Cluster) -> Result<()> {
    let (bell, mut vnc) = (cluster.bell(), Vnc::open(cluster, "first").await?);
    vnc.shows(">Secret~A x").await?;
    bell.text(&["vm", "migrate", VM]).await?;
    vnc.send(viewer::keystroke('M'.into())).await?;
    vnc.shows(">Secret~A xM").await?;
    bell.text(&["vm", "reboot", VM, "--stop", "--yes"]).await?;
    vnc.shows(">").await?;
    vnc.send(viewer::keystroke('r'.into())).await?;
    vnc.shows(">r").await?;

    let second = Vnc::open(cluster, "second").await?;
    bell.text(&["token", "revoke", "first"]).await?;
    let end = vnc.end().await?;
    ensure!(end.as_ref().is_err_and(|it| it.code() == Code::Unauthenticated), "{end:?}");
    bell.text(&["vm", "stop", VM, "--yes"]).await?;
    let notice = second.end().await??;
    ensure!(notice.contains("VM pc was stopped"), "{notice}");
    Ok(())
}
