//! The fencer's log: lines on standard error with a priority prefix for systemd's journal, written without
//! allocating. A line that cannot be written is dropped, because the fencer must never wait.

use std::fmt;

use bellwether_types::text::Escaped;

use crate::text::Text;

/// The syslog priorities.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// An operator must act.
    Error = 3,
    /// The fencer keeps working, in a degraded mode.
    Warn = 4,
    /// A change of state.
    Info = 6,
}

/// Writes one line.
pub fn log(level: Level, arguments: fmt::Arguments<'_>) {
    let line = Text::<600>::new(format_args!("<{}>{}\n", level as u8, Escaped(arguments)));
    let _lost = rustix::io::write(rustix::stdio::stderr(), line.as_bytes());
}
