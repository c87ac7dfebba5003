//! Everything that the command prints goes through here.
//!
//! Standard output carries only results, as tables or JSON. Standard error carries messages for the operator:
//! progress, notes, errors and their remedies.
//!
//! No control character except a line feed reaches either stream, other than through [`Output::bytes`]. Tables,
//! sheets (lists of labelled values), progress, warnings and errors also escape line feeds in their values. Code
//! that formats a result, note or prompt itself must pass each value through [`escape`].

pub mod availability;
pub mod backup;
mod cluster_recovery;
#[cfg(test)]
mod escape_tests;
pub mod import_plan;
pub mod incident;
mod json;
mod load;
mod machine;
mod measures;
mod plan;
mod progress;
pub mod recovery;
pub mod replication;
mod shutdown;
pub mod site;
pub mod standby;
mod table;
mod time;
mod versions;
mod why;

use std::io::{ErrorKind, IsTerminal, Write, stderr, stdout};
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_types::text::shorten;
use serde_json::Value;

pub use bellwether_types::text::escape;
pub use json::{ToJson, status_json};
pub use load::Listing;
pub use machine::{checkpoints, ip_addresses, protections, violation, vm, vms};
pub use measures::{copied, disk_progress};
pub use plan::migration_plan;
pub use progress::{Progress, task_title};
pub use table::{
    Sheet, Table, checkpoint_summary, cluster_status, contexts, event_line, finding_line,
    migration, node, nodes, task, tasks,
};
pub use time::{coarse, local, measured_ms, now_ms};
pub use why::{forecast, task_explanation, vm_explanation};

use crate::args::Format;
use crate::exit::Failure;

/// The maximum length of a line of an error, whatever a server or a library has put into it.
const ERROR_CHARS_MAX: usize = 4000;

/// Moves the cursor to the top left, and erases the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// The destination and format of results.
pub struct Output {
    format: Format,
    /// The width at which tables are wrapped, or `None` if the output goes to a program rather than a terminal.
    width: Option<u16>,
    stderr_is_terminal: bool,
    /// Whether standard output is in the middle of a line.
    in_line: AtomicBool,
}

impl Output {
    pub fn new(format: Format) -> Self {
        let width = rustix::termios::tcgetwinsize(stdout()).ok().map(|size| size.ws_col);
        Self {
            format,
            width: width.filter(|columns| *columns >= 20),
            stderr_is_terminal: stderr().is_terminal(),
            in_line: AtomicBool::new(false),
        }
    }

    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    pub const fn stderr_is_terminal(&self) -> bool {
        self.stderr_is_terminal
    }

    /// A result as JSON on one line, or as human-readable text.
    pub fn result(&self, json: &Value, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.line(&json.to_string()),
            Format::Table => match text().trim_end() {
                "" => Ok(()),
                text => self.line(text),
            },
        }
    }

    /// Prints a table. If it has no rows, prints the message `empty` on standard error instead.
    pub fn table(&self, json: &Value, table: &Table, empty: &str) -> Result<(), Failure> {
        if !self.is_json() && table.is_empty() {
            self.note(empty);
            return Ok(());
        }
        self.result(json, || table.render(self.width))
    }

    /// Prints a new version of a table. On a terminal, it clears the screen first. Otherwise the new version follows
    /// the earlier one.
    pub fn table_again(&self, json: &Value, table: &Table, empty: &str) -> Result<(), Failure> {
        if self.is_json() {
            return self.table(json, table, empty);
        }
        if stdout().is_terminal() {
            self.bytes(CLEAR_SCREEN)?;
            return self.table(json, table, empty);
        }
        // Print the header even if the table is empty. A program that reads the successive tables then sees when the
        // last VM has left the list.
        self.line(&format!("{}\n", table.render(None)))
    }

    /// Prints one line of a result.
    pub fn line(&self, text: &str) -> Result<(), Failure> {
        self.bytes(format!("{}\n", escape_lines(text)).as_bytes())
    }

    /// Writes bytes to standard output, without escaping them.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), Failure> {
        if let Some(last) = bytes.last() {
            self.in_line.store(*last != b'\n', Ordering::Relaxed);
        }
        let mut out = stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| match error.kind() {
            ErrorKind::BrokenPipe => Failure::output_closed(),
            _ => Failure::new(
                crate::exit::Exit::Unknown,
                format!("cannot write the result: {error}"),
            )
            .remedy("the operation may have succeeded; check before you retry"),
        })
    }

    /// Ends an unfinished line at a terminal, so that the shell prompt starts on a new one. Piped output is unchanged.
    pub fn end_line(&self) -> Result<(), Failure> {
        if self.in_line.load(Ordering::Relaxed) && stdout().is_terminal() {
            self.bytes(b"\n")
        } else {
            Ok(())
        }
    }

    /// Prints an informational message on standard error.
    pub fn note(&self, text: &str) {
        // A terminal in raw mode needs a carriage return before the line feed.
        let (text, end) = text.strip_suffix('\r').map_or((text, ""), |text| (text, "\r"));
        say(&format!("{}{end}", escape_lines(text)));
    }

    /// Prints a warning on standard error, in bold at a terminal.
    pub fn warning(&self, text: &str) {
        say(&self.bold(&escape(text)));
    }

    /// Prints an error and its remedy.
    pub fn failure(&self, failure: &Failure) {
        if failure.message.is_empty() {
            return;
        }
        say(&format!("{} {}", self.bold("error:"), shorten(&failure.message, ERROR_CHARS_MAX)));
        for detail in &failure.details {
            say(&format!("  {}", shorten(detail, ERROR_CHARS_MAX)));
        }
        if let Some(remedy) = &failure.remedy {
            say(&format!("{} {}", self.bold("remedy:"), escape(remedy)));
        }
    }

    pub fn can_ask(&self) -> bool {
        std::io::stdin().is_terminal() && self.stderr_is_terminal
    }

    /// Prompts the operator; returns `None` if there is no terminal.
    pub fn question(&self, text: &str) -> Option<String> {
        if !self.can_ask() {
            return None;
        }
        self.prompt(text);
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).ok()?;
        Some(answer.trim().to_owned())
    }

    /// Prints a prompt on standard error, without a line feed.
    pub fn prompt(&self, text: &str) {
        write_stderr(format!("{} ", escape_lines(text)).as_bytes());
    }

    fn bold(&self, text: &str) -> String {
        let plain = !self.stderr_is_terminal || std::env::var_os("NO_COLOR").is_some();
        if plain { text.to_owned() } else { format!("\x1b[1m{text}\x1b[0m") }
    }
}

/// Escapes all control characters but line feeds, so that nothing moves the cursor.
fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Prints a line on standard error.
fn say(text: &str) {
    write_stderr(format!("{text}\n").as_bytes());
}

fn write_stderr(bytes: &[u8]) {
    // If standard error is closed, the failure cannot be reported anywhere.
    let _ = stderr().lock().write_all(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_never_moves_the_cursor() {
        assert_eq!(escape_lines("a\x1b[2Jb\nc\r"), "a\\u001b[2Jb\nc\\r");
    }

    #[test]
    fn json_keeps_the_exact_value() {
        let value = Value::from("a\n\\\x7f\u{9b}\u{202e}\x1b");
        let printed = escape_lines(&value.to_string());
        assert!(printed.is_ascii(), "{printed}");
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }
}
