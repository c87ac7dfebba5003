//! A blocking client of the QEMU Machine Protocol.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

/// The timeout for a reply or an event.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// The maximum number of unread events that are queued. The oldest are dropped.
const EVENTS_MAX: usize = 1024;

pub struct Qmp {
    stream: BufReader<UnixStream>,
    events: VecDeque<Value>,
}

impl Qmp {
    /// Reads the greeting, and enters command mode.
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(SILENCE_MAX))?;
        let mut qmp = Self { stream: BufReader::new(stream), events: VecDeque::new() };
        qmp.receive()?;
        qmp.execute("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Runs a command, and returns its result. `arguments` is an object, which may be empty.
    pub fn execute(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        self.stream.get_mut().write_all(format!("{request}\n").as_bytes())?;
        loop {
            let mut message = self.receive()?;
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
            if let Some(reason) = message["error"]["desc"].as_str() {
                return Err(io::Error::other(format!("QEMU refused {command}: {reason}")));
            }
            if self.events.len() == EVENTS_MAX {
                self.events.pop_front();
            }
            self.events.push_back(message);
        }
    }

    /// The oldest event not yet returned, with its `event`, `data` and `timestamp`. Waits if there is none.
    pub fn next_event(&mut self) -> io::Result<Value> {
        self.events.pop_front().map_or_else(|| self.receive(), Ok)
    }

    fn receive(&mut self) -> io::Result<Value> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "QEMU closed its QMP socket"));
        }
        Ok(serde_json::from_str(&line)?)
    }
}
