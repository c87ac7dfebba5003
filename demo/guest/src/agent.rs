//! A minimal guest agent: the subset of the qemu-guest-agent protocol that the host uses.

use crate::virtio::port::{BUFFER_BYTES, Port};
use crate::{power, println};
use core::fmt::Write;

/// The byte that resets the parser, discarding any partial request.
const SENTINEL: u8 = 0xff;

/// A text buffer that silently truncates.
struct Text {
    bytes: [u8; BUFFER_BYTES],
    len: usize,
}

impl Text {
    const fn new() -> Self {
        Self { bytes: [0; BUFFER_BYTES], len: 0 }
    }

    fn push(&mut self, byte: u8) {
        if let Some(place) = self.bytes.get_mut(self.len) {
            *place = byte;
            self.len += 1;
        }
    }

    fn get(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Write for Text {
    fn write_str(&mut self, text: &str) -> core::fmt::Result {
        text.bytes().for_each(|byte| self.push(byte));
        Ok(())
    }
}

/// The freeze state of the guest's disk, which the agent treats as its only file system.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freeze {
    Thawed,
    /// A freeze was requested. The reply is delayed until the journal record in flight is on the disk.
    Freezing,
    Frozen,
}

pub struct Agent {
    port: Port,
    question: Text,
    answer: Text,
    freeze: Freeze,
    is_deaf: bool,
}

impl Agent {
    pub fn start() -> Option<Self> {
        match Port::find() {
            Some(Ok(port)) => {
                let (question, answer) = (Text::new(), Text::new());
                Some(Self { port, question, answer, freeze: Freeze::Thawed, is_deaf: false })
            }
            Some(Err(reason)) => {
                println!("warn agent {reason}");
                None
            }
            None => {
                println!("agent none");
                None
            }
        }
    }

    /// Simulates a hung agent, which drops all requests and so never thaws a frozen disk.
    pub fn set_deaf(&mut self, is_deaf: bool) {
        self.is_deaf = is_deaf;
        self.question.len = 0;
        println!("agent {}", if is_deaf { "deaf" } else { "revived" });
    }

    pub fn forbids_writes(&self) -> bool {
        self.freeze != Freeze::Thawed
    }

    /// Reads requests from the host. Called on each tick. Like `qemu-guest-agent`, this agent reads nothing while it
    /// waits for a freeze to complete.
    pub fn receive(&mut self) {
        if self.freeze == Freeze::Freezing {
            return;
        }
        let was_open = self.port.is_open;
        let Self { port, question, answer, freeze, is_deaf } = self;
        port.drive(|bytes| {
            if !*is_deaf {
                bytes.iter().for_each(|byte| take(*byte, question, answer, freeze));
            }
        });
        if port.is_open && !was_open {
            println!("agent open");
        }
    }

    /// Sends the pending reply. Called each tick, after [`Agent::forbids_writes`] has been applied to the disk.
    pub fn answer(&mut self, is_disk_quiet: bool) {
        if self.freeze == Freeze::Freezing {
            if !is_disk_quiet {
                return;
            }
            self.freeze = Freeze::Frozen;
            println!("frozen");
        }
        if self.answer.len > 0 && self.port.send(self.answer.get()) {
            self.answer.len = 0;
        }
    }
}

fn take(byte: u8, question: &mut Text, answer: &mut Text, freeze: &mut Freeze) {
    match byte {
        SENTINEL => question.len = 0,
        b'\n' => {
            obey(question.get(), answer, freeze);
            question.len = 0;
        }
        _ => question.push(byte),
    }
}

fn obey(question: &[u8], answer: &mut Text, freeze: &mut Freeze) {
    let question = core::str::from_utf8(question).unwrap_or_default();
    let asks = |command: &str| question.contains(command);
    let is_frozen = *freeze != Freeze::Thawed;
    // Writing to a `Text` never fails.
    let _written = if asks("\"guest-sync-delimited\"") {
        answer.push(SENTINEL);
        writeln!(answer, "{{\"return\": {}}}", number_after(question, "\"id\":"))
    } else if asks("\"guest-info\"") {
        writeln!(
            answer,
            "{{\"return\": {{\"version\": \"{}\", \"supported_commands\": [{{\"enabled\": true, \
             \"name\": \"guest-shutdown\", \"success-response\": false}}]}}}}",
            crate::VERSION
        )
    } else if asks("\"guest-fsfreeze-status\"") {
        writeln!(answer, "{{\"return\": \"{}\"}}", if is_frozen { "frozen" } else { "thawed" })
    } else if asks("\"guest-fsfreeze-thaw\"") {
        if core::mem::replace(freeze, Freeze::Thawed) == Freeze::Frozen {
            println!("thawed");
        }
        writeln!(answer, "{{\"return\": {}}}", u8::from(is_frozen))
    } else if is_frozen {
        refuse(answer, "the command has been disabled: the agent is in frozen state")
    } else if asks("\"guest-fsfreeze-freeze\"") {
        *freeze = Freeze::Freezing;
        writeln!(answer, "{{\"return\": 1}}")
    } else if asks("\"guest-shutdown\"") {
        power::off("agent")
    } else {
        refuse(answer, "unknown")
    };
}

fn refuse(answer: &mut Text, why: &str) -> core::fmt::Result {
    writeln!(answer, "{{\"error\": {{\"class\": \"CommandNotFound\", \"desc\": \"{why}\"}}}}")
}

fn number_after(text: &str, key: &str) -> u64 {
    let rest = text.split_once(key).map_or("", |(_, rest)| rest.trim_start());
    let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    rest[..end].parse().unwrap_or(0)
}
