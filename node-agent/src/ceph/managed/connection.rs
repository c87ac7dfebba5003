//! A lasting connection to managed Ceph, because each start of `ceph` costs about a second. librados runs in a child
//! process, so that the agent does not depend on it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_ceph::host::command;
use bellwether_ceph::{Error, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::timeout;

/// Ceph's answer to a command, as `connection.py` prints it.
#[derive(Debug, Deserialize)]
enum Answer {
    #[serde(rename = "Ok")]
    Output(String),
    #[serde(rename = "Err")]
    Failed(String),
}

/// The daemons that receive a command.
#[derive(Debug)]
pub enum Recipient {
    Monitors,
    /// The MDS with this name or rank.
    Mds(String),
}

#[derive(Debug)]
struct Call {
    to: Recipient,
    json: String,
    reply: oneshot::Sender<Answer>,
}

#[derive(Debug)]
pub struct Connection {
    conf: PathBuf,
    timeout: Duration,
    calls: mpsc::Sender<Call>,
    queue: Mutex<mpsc::Receiver<Call>>,
    is_refused: AtomicBool,
}

impl Connection {
    pub fn new(conf: PathBuf, timeout: Duration) -> Self {
        let (calls, queue) = mpsc::channel(64);
        Self { conf, timeout, calls, queue: Mutex::new(queue), is_refused: AtomicBool::new(false) }
    }

    /// Whether the monitors refused the key at the last attempt to connect.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Sends a command, and returns its output.
    pub async fn send(&self, to: Recipient, json: String) -> Result<String> {
        let (reply, answer) = oneshot::channel();
        let call = async {
            self.calls.send(Call { to, json, reply }).await.ok()?;
            answer.await.ok()
        };
        let answer = timeout(self.timeout, call).await.ok().flatten();
        match answer {
            Some(Answer::Output(output)) => Ok(output),
            Some(Answer::Failed(message)) => Err(Error::CommandFailed(message)),
            None => Err(Error::NoAnswer),
        }
    }

    pub async fn order(&self, command: Value) -> Result<String> {
        self.send(Recipient::Monitors, command.to_string()).await
    }

    /// Sends a command without arguments, and parses its output.
    pub async fn ask<T: DeserializeOwned>(&self, to: Recipient, words: &str) -> Result<T> {
        let output = self.send(to, json!({"prefix": words, "format": "json"}).to_string()).await?;
        serde_json::from_str(&output)
            .map_err(|error| Error::UnreadableOutput { words: words.to_owned(), error })
    }

    /// Serves the calls until the child process exits.
    pub async fn serve(&self, user: &str) -> std::io::Result<()> {
        let mut python = Command::from(command("/usr/bin/python3"));
        python
            .args(["-I", "-c", include_str!("connection.py")])
            .arg(&self.conf)
            .arg(self.timeout.as_secs().to_string())
            .arg(user);
        python.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = tokio::task::spawn_blocking(move || python.spawn()).await??;
        let Some((mut input, output)) = child.stdin.take().zip(child.stdout.take()) else {
            return Ok(());
        };
        let (mut lines, mut queue) = (BufReader::new(output).lines(), self.queue.lock().await);
        // Wait for the connection, so that no command lies in the pipe and runs after its timeout.
        let is_refused = lines.next_line().await?.is_some_and(|it| it == "refused");
        self.is_refused.store(is_refused, Ordering::Relaxed);
        if is_refused {
            return Err(std::io::ErrorKind::PermissionDenied.into());
        }
        let (mut waiting, mut number) = (BTreeMap::<u64, oneshot::Sender<Answer>>::new(), 0);
        loop {
            waiting.retain(|_, reply| !reply.is_closed());
            tokio::select! {
                Some(call) = queue.recv() => if !call.reply.is_closed() {
                    number += 1;
                    // The child process takes an empty name for the monitors.
                    let mds = match &call.to {
                        Recipient::Monitors => "",
                        Recipient::Mds(name) => name,
                    };
                    input.write_all(format!("{}\n", json!([number, mds, call.json])).as_bytes()).await?;
                    waiting.insert(number, call.reply);
                },
                line = lines.next_line() => {
                    let Some(line) = line? else { return Ok(()) };
                    let (number, answer) = serde_json::from_str(&line)?;
                    let _or_timed_out = waiting.remove(&number).map(|reply| reply.send(answer));
                }
            }
        }
    }
}
