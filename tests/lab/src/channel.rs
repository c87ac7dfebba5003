//! The lab's end of a host's control channel, and the messages received on it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Condvar, Mutex};

use crate::supply::Panel;
use crate::timeline::Timeline;
use crate::watch::Watch;
use crate::wire::{FromHost, Outcome, ToHost};

/// The extra time to wait for a program's result after the program's own time limit. It is needed because emulated
/// hosts are slow.
const ANSWER_GRACE: Duration = Duration::from_secs(10);

/// The recipients of messages from hosts.
#[derive(Clone)]
pub struct Recipients {
    pub timeline: Timeline,
    pub watch: Watch,
    pub panel: Panel,
}

#[derive(Clone)]
pub struct Channel {
    shared: Arc<Shared>,
}

struct Shared {
    host: String,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    stream: Option<UnixStream>,
    /// The boot ID in the latest `Hello`.
    boot_id: Option<String>,
    next_id: u64,
    answers: BTreeMap<u64, Outcome>,
}

impl Channel {
    /// Listens on `socket` for the emulated host, which connects each time it is powered on.
    pub fn listen(host: &str, socket: &Path, recipients: Recipients) -> Result<Self> {
        let listener = UnixListener::bind(socket)
            .with_context(|| format!("listen on {}", socket.display()))?;
        let shared =
            Shared { host: host.to_owned(), state: Mutex::default(), changed: Condvar::new() };
        let channel = Self { shared: Arc::new(shared) };
        let own = channel.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                own.connected(&stream);
                own.read(stream, &recipients);
                own.disconnected();
            }
        });
        Ok(channel)
    }

    /// The host's current boot ID, if its lab agent is connected.
    pub fn boot_id(&self) -> Option<String> {
        self.shared.state.lock().boot_id.clone()
    }

    /// Forgets the previous boot. The next boot's agent sends a new `Hello`.
    pub fn forget_boot(&self) {
        self.shared.state.lock().boot_id = None;
    }

    /// Waits for the lab agent's `Hello`, and returns its boot ID.
    pub fn await_boot(&self, limit: Duration) -> Option<String> {
        let deadline = Instant::now() + limit;
        let mut state = self.shared.state.lock();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if state.boot_id.is_some() || left.is_zero() {
                return state.boot_id.clone();
            }
            self.shared.changed.wait_for(&mut state, left);
        }
    }

    /// Runs a program in the host.
    pub fn run(&self, argv: &[&str], input: &str, limit: Duration) -> Result<Outcome> {
        let id = self.send(argv, input, limit)?;
        self.answer(id, limit + ANSWER_GRACE)
            .with_context(|| format!("{} did not answer `{}`", self.shared.host, argv.join(" ")))
    }

    /// Starts a program in the host without waiting for it to exit.
    pub fn begin(&self, argv: &[&str], limit: Duration) -> Result<()> {
        self.send(argv, "", limit).map(drop)
    }

    fn send(&self, argv: &[&str], input: &str, limit: Duration) -> Result<u64> {
        let argv: Vec<String> = argv.iter().map(|&word| word.to_owned()).collect();
        let line = argv.join(" ");
        let host = &self.shared.host;
        let mut state = self.shared.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        let limit_ms = limit.as_millis() as u64;
        let request = ToHost::Run { id, argv, input: input.to_owned(), limit_ms };
        drop(state);
        self.tell(&request).with_context(|| format!("run `{line}` in {host}"))?;
        Ok(id)
    }

    fn tell(&self, message: &ToHost) -> Result<()> {
        let mut text = serde_json::to_string(message)?;
        text.push('\n');
        let stream = self.shared.state.lock().stream.as_ref().map(UnixStream::try_clone);
        let mut stream = stream.context("the host is powered off")??;
        Ok(stream.write_all(text.as_bytes())?)
    }

    /// Waits until the lab agent of the host's current boot has disconnected.
    pub fn await_end(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        let mut state = self.shared.state.lock();
        let before = state.boot_id.clone();
        while state.boot_id == before {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            self.shared.changed.wait_for(&mut state, left);
        }
        true
    }

    fn answer(&self, id: u64, limit: Duration) -> Option<Outcome> {
        let deadline = Instant::now() + limit;
        let mut state = self.shared.state.lock();
        loop {
            if let Some(outcome) = state.answers.remove(&id) {
                return Some(outcome);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || state.stream.is_none() {
                return None;
            }
            self.shared.changed.wait_for(&mut state, left);
        }
    }

    fn connected(&self, stream: &UnixStream) {
        self.shared.state.lock().stream = stream.try_clone().ok();
    }

    fn disconnected(&self) {
        let mut state = self.shared.state.lock();
        state.stream = None;
        state.boot_id = None;
        state.answers.clear();
        self.shared.changed.notify_all();
    }

    fn read(&self, stream: UnixStream, recipients: &Recipients) {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            match serde_json::from_str(&line) {
                Ok(FromHost::Guest { vm_id, epoch, line }) => {
                    let host = &self.shared.host;
                    recipients.watch.take(host, &vm_id, epoch, &line, &recipients.timeline);
                }
                Ok(FromHost::Hello { boot_id }) => self.change(|s| s.boot_id = Some(boot_id)),
                Ok(FromHost::Done { id, outcome }) => {
                    self.change(|s| drop(s.answers.insert(id, outcome)));
                }
                Ok(FromHost::Power { id, host, action }) => {
                    if let Some((code, text)) =
                        recipients.panel.ask(&host, &action, &recipients.timeline)
                    {
                        // If the host has gone down meanwhile, it needs no reply.
                        let _ = self.tell(&ToHost::Power { id, code, text });
                    }
                }
                // The host was reset in the middle of a line.
                Err(error) => {
                    recipients.timeline.note(&self.shared.host, &format!("lab channel: {error}"));
                }
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.state.lock());
        self.shared.changed.notify_all();
    }
}
