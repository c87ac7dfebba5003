//! The socket on which a running lab accepts requests from other processes. They find its path in `lab.json`.
//!
//! ```text
//! Command  --> run in order by the thread that owns the lab
//! Exec     --> sent at once to the host's control channel
//! Console  --> bytes in both directions until one side disconnects
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::channel::Channel;
use crate::console::Console;
use crate::wire::Outcome;

/// The file in the lab's directory that holds the socket's path.
const NOTICE: &str = "lab.json";
/// How long a command in a host may take.
const EXEC_MAX: Duration = Duration::from_secs(3600);

/// The contents of `lab.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notice {
    pub pid: u32,
    #[serde(rename = "door")]
    pub socket: PathBuf,
}

/// A client's request, sent as one line of JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientRequest {
    /// Runs a command line as if it were typed into the lab's own shell.
    Command { line: String },
    /// Runs a program in one of the lab's hosts.
    Exec { host: String, argv: Vec<String> },
    /// Attaches to a host's serial console. The socket carries the reply first, and then the console's bytes.
    Console { host: String },
}

/// A command for the thread that owns the lab, and the channel for its result.
pub struct Request {
    pub line: String,
    pub answer: Sender<Outcome>,
}

/// The channels that a client can use without involving the thread that owns the lab.
pub type HostChannels = BTreeMap<String, (Channel, Console)>;

/// Listens on the socket until the process exits.
pub fn open(socket: &Path, channels: HostChannels, requests: Sender<Request>) -> Result<()> {
    let listener =
        UnixListener::bind(socket).with_context(|| format!("listen on {}", socket.display()))?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (channels, requests) = (channels.clone(), requests.clone());
            // A client that disconnects early does not affect the lab.
            thread::spawn(move || serve(client, &channels, &requests));
        }
    });
    Ok(())
}

/// Writes the socket's path to `lab.json` atomically.
pub fn announce(directory: &Path, socket: &Path) -> Result<()> {
    let notice = Notice { pid: std::process::id(), socket: socket.to_owned() };
    let new = directory.join(format!(".{NOTICE}.tmp"));
    fs::write(&new, serde_json::to_vec(&notice)?)?;
    fs::rename(&new, notice_path(directory))
        .with_context(|| format!("write {}", notice_path(directory).display()))
}

pub fn notice_path(directory: &Path) -> PathBuf {
    directory.join(NOTICE)
}

fn serve(client: UnixStream, channels: &HostChannels, requests: &Sender<Request>) -> Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    match serde_json::from_str(&line)? {
        ClientRequest::Command { line } => {
            let (answer, answers) = channel();
            requests.send(Request { line, answer })?;
            reply(&client, &answers.recv()?)
        }
        ClientRequest::Exec { host, argv } => {
            let words: Vec<&str> = argv.iter().map(String::as_str).collect();
            let outcome = find_host(channels, &host)
                .and_then(|(channel, _)| channel.run(&words, "", EXEC_MAX))
                .unwrap_or_else(|error| refused(&error));
            reply(&client, &outcome)
        }
        ClientRequest::Console { host } => match find_host(channels, &host) {
            Ok((_, console)) => {
                reply(&client, &Outcome::default())?;
                connect(reader, client, console)
            }
            Err(error) => reply(&client, &refused(&error)),
        },
    }
}

fn find_host<'a>(channels: &'a HostChannels, host: &str) -> Result<&'a (Channel, Console)> {
    channels
        .get(host)
        .with_context(|| format!("the lab has no host `{host}`; `lab list` shows them"))
}

/// Converts an error into the outcome of a failed command.
pub fn refused(error: &anyhow::Error) -> Outcome {
    Outcome { code: 1, stderr: format!("error: {error:#}\n"), ..Outcome::default() }
}

fn reply(mut client: &UnixStream, outcome: &Outcome) -> Result<()> {
    let mut text = serde_json::to_string(outcome)?;
    text.push('\n');
    client.write_all(text.as_bytes()).context("reply to a client")
}

fn connect(mut typed: impl Read, mut screen: UnixStream, console: &Console) -> Result<()> {
    let output = console.subscribe();
    thread::spawn(move || {
        while let Ok(piece) = output.recv() {
            if screen.write_all(&piece).is_err() {
                break;
            }
        }
    });
    let mut piece = [0; 1024];
    while let Ok(count @ 1..) = typed.read(&mut piece) {
        console.type_in(&piece[..count])?;
    }
    Ok(())
}

/// A client of a running lab.
pub struct Client {
    directory: PathBuf,
    pub notice: Notice,
}

impl Client {
    /// Connects to the lab of a directory. Returns `None` if none is running there.
    pub fn find(directory: &Path) -> Result<Option<Self>> {
        let path = notice_path(directory);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let notice: Notice =
            serde_json::from_slice(&text).with_context(|| format!("read {}", path.display()))?;
        // A killed lab leaves `lab.json` behind, but nothing listens on its socket.
        let answers = UnixStream::connect(&notice.socket).is_ok();
        Ok(answers.then(|| Self { directory: directory.to_owned(), notice }))
    }

    /// Like [`Self::find`], but fails if no lab is running.
    pub fn expect(directory: &Path) -> Result<Self> {
        Self::find(directory)?
            .context("no lab is running; start one with `cargo xtask lab up --keep`")
    }

    /// Sends a request, and waits for the reply.
    pub fn ask(&self, request: &ClientRequest) -> Result<Outcome> {
        Ok(self.send(request)?.1)
    }

    /// Attaches to a host's console, and returns the stream that carries it.
    pub fn console(&self, host: &str) -> Result<BufReader<UnixStream>> {
        let (stream, outcome) = self.send(&ClientRequest::Console { host: host.to_owned() })?;
        match outcome.code {
            0 => Ok(stream),
            _ => bail!("{}", outcome.stderr.trim().trim_start_matches("error: ")),
        }
    }

    fn send(&self, request: &ClientRequest) -> Result<(BufReader<UnixStream>, Outcome)> {
        let socket = &self.notice.socket;
        let lab = || format!("talk to the lab of {}", self.directory.display());
        let mut stream = UnixStream::connect(socket).with_context(lab)?;
        let mut text = serde_json::to_string(request)?;
        text.push('\n');
        stream.write_all(text.as_bytes()).with_context(lab)?;
        let mut reader = BufReader::new(stream);
        let mut answer = String::new();
        reader.read_line(&mut answer).with_context(lab)?;
        let outcome = serde_json::from_str(&answer).context("the lab exited before it replied")?;
        Ok((reader, outcome))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_reaches_the_lab_and_its_reply_the_client() {
        let directory = std::env::temp_dir().join(format!("bw-listener-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&directory).unwrap();
        assert!(Client::find(&directory).unwrap().is_none());
        let socket = directory.join("door");
        let (requests, received) = channel();
        open(&socket, HostChannels::new(), requests).unwrap();
        announce(&directory, &socket).unwrap();
        let owner = thread::spawn(move || {
            let request: Request = received.recv().unwrap();
            let stdout = format!("did {}", request.line);
            request.answer.send(Outcome { stdout, ..Outcome::default() }).unwrap();
        });
        let client = Client::expect(&directory).unwrap();
        let request = ClientRequest::Command { line: "power off node2".to_owned() };
        assert_eq!(client.ask(&request).unwrap().stdout, "did power off node2");
        owner.join().unwrap();
        let nobody = ClientRequest::Exec { host: "node9".to_owned(), argv: vec![] };
        assert!(client.ask(&nobody).unwrap().stderr.contains("no host `node9`"));
        assert!(client.console("node9").unwrap_err().to_string().contains("node9"));
        fs::remove_dir_all(directory).unwrap();
    }
}
