//! Command lines received on the serial port.

const LINE_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    Ping,
    Stats,
    /// Change one parameter, given as `key=value`.
    Rate(&'a str),
    VerifyFill,
    /// Rewrite this percentage of the disk.
    Change(u64),
    AgentDeaf,
    AgentRevive,
    Crash,
    Panic,
    Hang,
    VmClock,
    Config,
    Reset,
    PowerOff,
    Unknown(&'a str),
}

impl<'a> Command<'a> {
    pub fn parse(line: &'a str) -> Self {
        match line.trim() {
            "ping" => Self::Ping,
            "stats" => Self::Stats,
            "verify-fill" => Self::VerifyFill,
            "agent-deaf" => Self::AgentDeaf,
            "agent-revive" => Self::AgentRevive,
            "crash" => Self::Crash,
            "panic" => Self::Panic,
            "hang" => Self::Hang,
            "vmclock" => Self::VmClock,
            "config" => Self::Config,
            "reset" => Self::Reset,
            "poweroff" => Self::PowerOff,
            other => match other.split_once(' ') {
                Some(("rate", rate)) => Self::Rate(rate.trim()),
                Some(("change", percent)) => {
                    percent.trim().parse().map_or(Self::Unknown(other), Self::Change)
                }
                _ => Self::Unknown(other),
            },
        }
    }
}

/// Collects bytes into lines. Overlong lines are truncated.
pub struct LineReader {
    bytes: [u8; LINE_BYTES_MAX],
    len: usize,
}

impl Default for LineReader {
    fn default() -> Self {
        Self { bytes: [0; LINE_BYTES_MAX], len: 0 }
    }
}

impl LineReader {
    /// Adds a byte of input. If the byte completes a line that is not blank, passes that line to the callback `line`.
    pub fn push<R>(&mut self, byte: u8, line: impl FnOnce(&str) -> R) -> Option<R> {
        if byte != b'\n' && byte != b'\r' {
            if let Some(slot) = self.bytes.get_mut(self.len) {
                *slot = byte;
                self.len += 1;
            }
            return None;
        }
        let text = core::str::from_utf8(&self.bytes[..self.len]).unwrap_or("?");
        self.len = 0;
        (!text.trim().is_empty()).then(|| line(text))
    }
}
