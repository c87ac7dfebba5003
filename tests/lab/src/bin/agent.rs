//! The lab's agent in a host: runs commands and forwards guest output over a virtio serial port. It uses neither
//! the network nor shared storage, so it responds when both are down.
//!
//! When invoked as `fence_lab`, this program is a fence agent. It then reaches the lab's fence devices through the lab
//! agent of its own host. With the argument `peer`, it is the other end of the Debian guest's TCP connection.
#![forbid(unsafe_code)]
#![allow(clippy::print_stderr)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bellwether_demo::vmm;
use bellwether_lab::debian::peer;
use bellwether_lab::wire::{FromHost, Outcome, PORT_NAME, ToHost};
use parking_lot::Mutex;

const FENCE_AGENT: &str = "fence_lab";
const POWER: &str = "/run/lab-power";
const PORTS: &str = "/sys/class/virtio-ports";
const VMS: &str = "/run/bellwether/vms";
const LINE_BYTES: usize = 4096;
/// The interval between scans for new VMMs.
const VMM_SCAN_INTERVAL: Duration = Duration::from_millis(250);

fn main() -> Result<ExitCode> {
    let name = std::env::args().next().unwrap_or_default();
    match Path::new(&name).file_name().is_some_and(|name| name == FENCE_AGENT) {
        true => fence(),
        false if std::env::args().nth(1).is_some_and(|word| word == "peer") => serve_peer(),
        false => run_lab_agent().map(|()| ExitCode::SUCCESS),
    }
}

fn serve_peer() -> Result<ExitCode> {
    let log = File::create(peer::LOG_PATH).with_context(|| format!("create {}", peer::LOG_PATH))?;
    let listener = TcpListener::bind(peer::ADDRESS);
    peer::serve(&listener.with_context(|| format!("listen on {}", peer::ADDRESS))?, log)?;
    Ok(ExitCode::SUCCESS)
}

fn run_lab_agent() -> Result<()> {
    let path = find_port()?;
    let port = OpenOptions::new().read(true).write(true).open(&path);
    let port = port.with_context(|| format!("open {}", path.display()))?;
    let line = Line { port: Arc::new(Mutex::new(port.try_clone()?)), asked: Asked::default() };
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
    line.send(&FromHost::Hello { boot_id })?;
    let guests = line.clone();
    thread::spawn(move || watch_guests(&guests));
    let listener = UnixListener::bind(POWER)?;
    // The controller's user must be able to connect too.
    fs::set_permissions(POWER, PermissionsExt::from_mode(0o666))?;
    let switches = line.clone();
    thread::spawn(move || serve_switches(&listener, &switches));
    serve(port, &line)
}

fn find_port() -> Result<PathBuf> {
    for entry in fs::read_dir(PORTS).with_context(|| format!("read {PORTS}"))? {
        let entry = entry?;
        let name = fs::read_to_string(entry.path().join("name")).unwrap_or_default();
        if name.trim() == PORT_NAME {
            return Ok(Path::new("/dev").join(entry.file_name()));
        }
    }
    bail!("this machine has no port {PORT_NAME}: it is not a lab host")
}

/// The control channel to the lab. Messages from different threads are not interleaved.
#[derive(Clone)]
struct Line {
    port: Arc<Mutex<File>>,
    asked: Asked,
}

/// The fence agents that are waiting for a reply, by request ID.
type Asked = Arc<Mutex<BTreeMap<u64, mpsc::Sender<(i32, String)>>>>;

impl Line {
    fn send(&self, message: &FromHost) -> Result<()> {
        let mut text = serde_json::to_string(message)?;
        text.push('\n');
        let mut port = self.port.lock();
        port.write_all(text.as_bytes()).context("write to the lab")
    }
}

fn serve(port: File, line: &Line) -> Result<()> {
    for text in BufReader::new(port).lines() {
        let text = text.context("read from the lab")?;
        match serde_json::from_str(&text) {
            Ok(ToHost::Run { id, argv, input, limit_ms }) => {
                let line = line.clone();
                thread::spawn(move || {
                    let outcome = run(&argv, &input, limit_ms).unwrap_or_else(|error| Outcome {
                        code: 127,
                        stderr: format!("{error:#}"),
                        ..Outcome::default()
                    });
                    line.send(&FromHost::Done { id, outcome })
                });
            }
            Ok(ToHost::Power { id, code, text }) => {
                let asked = line.asked.lock().remove(&id);
                // The fence agent may have timed out already.
                let _ = asked.map(|asked| asked.send((code, text)));
            }
            // A line fails to parse if the lab disconnected in the middle of sending it.
            Err(error) => eprintln!("ignored: {error}"),
        }
    }
    bail!("the lab hung up")
}

fn run(argv: &[String], input: &str, limit_ms: u64) -> Result<Outcome> {
    let limit = format!("{}.{:03}", limit_ms / 1000, limit_ms % 1000);
    let mut child = Command::new("timeout")
        .args(["-k", "1", &limit])
        .args(argv)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("start timeout")?;
    if let Some(mut stdin) = child.stdin.take() {
        // The program need not read its input.
        let _ = stdin.write_all(input.as_bytes());
    }
    Ok(child.wait_with_output()?.into())
}

/// Follows the console of every VMM on this host.
fn watch_guests(line: &Line) {
    let followed = Arc::new(Mutex::new(BTreeSet::new()));
    // Nothing is ever sent, so the receive timeout acts as a timer.
    let (_never, pace) = mpsc::channel::<()>();
    while pace.recv_timeout(VMM_SCAN_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
        for socket in sockets() {
            let is_new = followed.lock().insert(socket.clone());
            if is_new {
                let (line, followed) = (line.clone(), followed.clone());
                thread::spawn(move || {
                    let _ = follow(&socket, &line);
                    followed.lock().remove(&socket);
                });
            }
        }
    }
}

fn sockets() -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(VMS) else { return Vec::new() };
    let sockets = entries.flatten().map(|entry| entry.path().join("api.sock"));
    sockets.filter(|socket| socket.exists()).collect()
}

/// Forwards a VMM's console until it closes. If the VMM still exists, the next scan for VMMs attaches to it again.
fn follow(socket: &Path, line: &Line) -> Result<()> {
    let name = socket.parent().and_then(Path::file_name).context("a socket without a directory")?;
    let name = name.to_string_lossy();
    let (vm_id, epoch) = name.split_once('.').context("a directory without an epoch")?;
    let epoch: u64 = epoch.parse()?;
    // The lab measures the guest's timing by when its lines arrive. Raise this thread's priority, so that it does not
    // wait behind a busy vCPU.
    bellwether_schedule::be_prompt();
    let send = |text| line.send(&FromHost::Guest { vm_id: vm_id.to_owned(), epoch, line: text });
    let mut pending = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        // Connect from this process, because starting a client program for each try would slow down a VMM that is still
        // starting.
        let mut output = vmm::connect(socket).await?.console(tokio_stream::pending()).await?;
        while let Some(frame) = output.get_mut().message().await? {
            for byte in frame.data {
                pending.push(byte);
                if byte == b'\n' || pending.len() == LINE_BYTES {
                    send(take_text(&mut pending))?;
                }
            }
        }
        Ok(())
    });
    if !pending.is_empty() {
        // The guest was paused in the middle of a line. This fragment is sent only when the VMM exits, so mark it: it
        // does not show that the guest is running.
        send(format!("unfinished: {}", take_text(&mut pending)))?;
    }
    ended
}

fn take_text(bytes: &mut Vec<u8>) -> String {
    String::from_utf8_lossy(&std::mem::take(bytes)).trim_end().to_owned()
}

/// Serves `fence_lab`. A request is `ACTION HOST`, and a reply is `CODE TEXT`.
fn serve_switches(listener: &UnixListener, line: &Line) {
    for (id, stream) in (1..).zip(listener.incoming().flatten()) {
        let line = line.clone();
        thread::spawn(move || serve_switch(id, stream, &line));
    }
}

fn serve_switch(id: u64, mut stream: UnixStream, line: &Line) -> Result<()> {
    let mut request = String::new();
    BufReader::new(stream.try_clone()?).read_line(&mut request)?;
    let (action, host) = request.trim().split_once(' ').context("a request without a host")?;
    let (sender, answer) = mpsc::channel();
    line.asked.lock().insert(id, sender);
    line.send(&FromHost::Power { id, host: host.to_owned(), action: action.to_owned() })?;
    let (code, text) = answer.recv()?;
    Ok(writeln!(stream, "{code} {text}")?)
}

/// Runs as a ClusterLabs fence agent, which reads `key=value` lines on standard input.
fn fence() -> Result<ExitCode> {
    let mut input = String::new();
    std::io::stdin().read_to_string(&mut input)?;
    let value =
        |key: &str| input.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    let mut out = std::io::stdout();
    match value("action").unwrap_or("reboot") {
        "metadata" => {
            out.write_all(METADATA.as_bytes())?;
            Ok(ExitCode::SUCCESS)
        }
        action => {
            let mut stream = UnixStream::connect(POWER).context("ask the lab")?;
            writeln!(stream, "{action} {}", value("plug").context("no plug was given")?)?;
            let mut answer = String::new();
            BufReader::new(stream).read_line(&mut answer)?;
            let (code, text) = answer.trim().split_once(' ').context("no answer")?;
            writeln!(out, "{text}")?;
            Ok(ExitCode::from(code.parse::<u8>()?))
        }
    }
}

const METADATA: &str = r#"<?xml version="1.0" ?>
<resource-agent name="fence_lab" shortdesc="Fence devices of the lab's hosts">
<parameters>
  <parameter name="action" required="1"><content type="string" default="reboot"/></parameter>
  <parameter name="plug" required="1"><content type="string"/><shortdesc lang="en">Host</shortdesc></parameter>
</parameters>
<actions><action name="off"/><action name="status"/><action name="monitor"/><action name="metadata"/></actions>
</resource-agent>
"#;
