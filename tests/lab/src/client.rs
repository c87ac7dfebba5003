//! Commands that talk to a lab running in another process.

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::listener::{Client, ClientRequest};
use crate::wire::Outcome;

/// Ctrl-], as in telnet.
const LEAVE: u8 = 0x1d;
/// The polling interval while another process starts the lab.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts this program again, in the background and without a terminal, and waits until the new process has its lab up.
/// Meanwhile, copies that process's output to the screen.
pub fn start(directory: &Path, arguments: &[&str]) -> Result<()> {
    std::fs::create_dir_all(directory)?;
    let log = directory.join("up.log");
    let file = File::create(&log).with_context(|| format!("create {}", log.display()))?;
    let own = std::env::current_exe().context("find this program")?;
    let mut lab = Command::new("setsid")
        .arg(own)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .spawn()
        .context("start setsid")?;
    let mut log_file = File::open(&log)?;
    await_listener(directory, &mut lab, &mut log_file)
}

fn await_listener(directory: &Path, lab: &mut Child, log_file: &mut File) -> Result<()> {
    // Nothing is ever sent, so the receive timeout acts as a timer.
    let (_never, pace) = mpsc::channel::<()>();
    loop {
        let ended = lab.try_wait()?;
        let mut text = String::new();
        log_file.read_to_string(&mut text)?;
        std::io::stderr().write_all(text.as_bytes())?;
        if let Some(status) = ended {
            bail!("the lab did not come up ({status})");
        }
        if Client::find(directory)?.is_some_and(|client| client.notice.pid == lab.id()) {
            return Ok(());
        }
        let _ = pace.recv_timeout(POLL_INTERVAL);
    }
}

/// Sends a command to the running lab, and prints its output.
pub fn command(directory: &Path, line: &str) -> Result<i32> {
    let line = line.to_owned();
    show(&Client::expect(directory)?.ask(&ClientRequest::Command { line })?)
}

/// Runs a program in a host, and returns its exit status.
pub fn exec(directory: &Path, host: &str, words: &[String]) -> Result<i32> {
    let argv = ["sh", "-c", &words.join(" ")].map(str::to_owned).to_vec();
    show(&Client::expect(directory)?.ask(&ClientRequest::Exec { host: host.to_owned(), argv })?)
}

pub fn show(outcome: &Outcome) -> Result<i32> {
    std::io::stdout().write_all(outcome.stdout.as_bytes())?;
    std::io::stderr().write_all(outcome.stderr.as_bytes())?;
    Ok(outcome.code)
}

/// Opens a root shell on a host's serial console, which works without the host's network.
pub fn shell(directory: &Path, host: &str) -> Result<i32> {
    let client = Client::expect(directory)?;
    let argv = ["systemctl", "restart", "--no-block", "lab-shell"].map(str::to_owned).to_vec();
    let started = client.ask(&ClientRequest::Exec { host: host.to_owned(), argv })?;
    match started.code {
        0 => console(directory, host),
        _ => show(&started),
    }
}

/// Attaches to a host's serial console, until Ctrl-] or the end of the input.
pub fn console(directory: &Path, host: &str) -> Result<i32> {
    let mut reader = Client::expect(directory)?.console(host)?;
    let typed = reader.get_ref().try_clone()?;
    eprintln_line(&format!("console of {host}; Ctrl-] detaches"));
    let _raw = RawTerminal::enter()?;
    thread::spawn(move || {
        // At the end of the input, `type_on` shuts the socket down. That also ends the read loop below.
        let _ = type_on(typed);
    });
    let mut screen = std::io::stdout();
    let mut piece = [0; 4096];
    while let Ok(count @ 1..) = reader.read(&mut piece) {
        screen.write_all(&piece[..count])?;
        screen.flush()?;
    }
    Ok(0)
}

fn eprintln_line(text: &str) {
    // A failed write is harmless.
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn type_on(mut console: UnixStream) -> Result<()> {
    let mut keys = std::io::stdin();
    let mut piece = [0; 1024];
    while let count @ 1.. = keys.read(&mut piece)? {
        let end = piece[..count].iter().position(|&key| key == LEAVE);
        console.write_all(&piece[..end.unwrap_or(count)])?;
        if end.is_some() {
            break;
        }
    }
    Ok(console.shutdown(std::net::Shutdown::Both)?)
}

/// Keeps the terminal in raw mode until dropped, so that every key is passed on, including Ctrl-C.
struct RawTerminal(Option<Termios>);

impl RawTerminal {
    fn enter() -> Result<Self> {
        let input = std::io::stdin();
        if !input.is_terminal() {
            return Ok(Self(None));
        }
        let before = tcgetattr(&input)?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(&input, OptionalActions::Flush, &raw)?;
        Ok(Self(Some(before)))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            // The program is exiting, and a terminal that is gone need not be restored.
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Flush, before);
        }
    }
}
