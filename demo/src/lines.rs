//! Parses the lines that the test guest prints on its serial port.

use std::fmt;

/// One line of the guest's output.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Line {
    Boot,
    Disk {
        records: u64,
        last: u64,
        bad: u64,
    },
    NoDisk,
    Tick {
        number: u64,
        ns: u64,
    },
    /// The guest did not tick between these two times on its own clock.
    Pause {
        from_ns: u64,
        to_ns: u64,
    },
    /// The record is on the disk: its flush was acknowledged.
    Journal(u64),
    Pattern {
        verified: u64,
    },
    /// The number of pages that the guest has rewritten by this time on its own clock.
    Stats {
        ns: u64,
        written: u64,
        /// The number of pages that it has checked.
        verified: u64,
        /// The last journal record.
        journal: u64,
        /// The number of completed random disk writes, whose rate the guest's `load_iops` option sets.
        load_writes: u64,
    },
    /// The guest's agent has stopped all writes.
    Frozen,
    Thawed,
    /// A `change` command has rewritten and flushed this many bytes of the disk.
    Changed(u64),
    /// The guest has applied a `rate` command.
    Rate,
    Filled,
    FillVerified,
    IoError(String),
    Fatal(String),
    Exit(String),
    Other(String),
}

/// Damage that the guest has found in its memory or on its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage<'a> {
    Fatal(&'a str),
    BadRecords(u64),
}

impl fmt::Display for Damage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fatal(text) => write!(f, "FATAL {text}"),
            Self::BadRecords(count) => write!(f, "the guest found {count} bad records"),
        }
    }
}

impl Line {
    pub fn parse(text: &str) -> Self {
        Self::recognise(text).unwrap_or_else(|| Self::Other(text.to_owned()))
    }

    /// The damage that this line reports. Any such line fails a run of the demo, a cluster test or the lab.
    pub fn damage(&self) -> Option<Damage<'_>> {
        match self {
            Self::Fatal(text) => Some(Damage::Fatal(text)),
            Self::Disk { bad, .. } if *bad > 0 => Some(Damage::BadRecords(*bad)),
            _ => None,
        }
    }

    fn recognise(text: &str) -> Option<Self> {
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        Some(match word {
            "boot" => Self::Boot,
            "disk" if rest == "none" => Self::NoDisk,
            "disk" => Self::Disk {
                records: value(rest, "records")?.parse().ok()?,
                last: value(rest, "last")?.parse().unwrap_or(0),
                bad: value(rest, "bad")?.parse().ok()?,
            },
            "tick" => {
                let mut numbers = rest.split(' ');
                let number = numbers.next()?.parse().ok()?;
                let ns = numbers.next()?.parse().ok()?;
                // The test guest ends every tick line with the field `1`. A line without it was cut short, so it is not
                // parsed as a tick.
                if numbers.next()? != "1" {
                    return None;
                }
                Self::Tick { number, ns }
            }
            "pause" => {
                let (from, to) = rest.split_once(' ')?;
                Self::Pause { from_ns: from.parse().ok()?, to_ns: to.parse().ok()? }
            }
            "journal" => Self::Journal(rest.parse().ok()?),
            "pattern" => Self::Pattern { verified: value(rest, "verified")?.parse().ok()? },
            "stats" => Self::Stats {
                ns: value(rest, "ns")?.parse().ok()?,
                written: value(rest, "written")?.parse().ok()?,
                verified: value(rest, "verified")?.parse().ok()?,
                journal: value(rest, "journal")?.parse().ok()?,
                load_writes: value(rest, "load_writes")?.parse().ok()?,
            },
            "frozen" => Self::Frozen,
            "thawed" => Self::Thawed,
            "changed" => Self::Changed(value(rest, "bytes")?.parse().ok()?),
            "rate" => Self::Rate,
            "filled" => Self::Filled,
            "verified" => Self::FillVerified,
            "ioerror" => Self::IoError(rest.to_owned()),
            "FATAL" => Self::Fatal(rest.to_owned()),
            "exit" => Self::Exit(rest.to_owned()),
            _ => return None,
        })
    }
}

/// The value of a word `key=value` in a line.
pub fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_console_lines_are_parsed() {
        for (text, line) in [
            ("boot bellwether-guest 0.1.0 mem_mib=64 clock=kvm cmdline=", Line::Boot),
            (
                "disk sectors=2048 ro=0 records=7 last=7 bad=0",
                Line::Disk { records: 7, last: 7, bad: 0 },
            ),
            (
                "disk sectors=2048 ro=0 records=0 last=none bad=1",
                Line::Disk { records: 0, last: 0, bad: 1 },
            ),
            ("disk none", Line::NoDisk),
            ("tick 12 3456 1", Line::Tick { number: 12, ns: 3456 }),
            ("tick 12 3456", Line::Other("tick 12 3456".into())),
            ("pause 12 3456", Line::Pause { from_ns: 12, to_ns: 3456 }),
            (
                "stats ns=5 late_ns_max=1 written=7 verified=3 journal=4 load_writes=2",
                Line::Stats { ns: 5, written: 7, verified: 3, journal: 4, load_writes: 2 },
            ),
            ("changed bytes=8", Line::Changed(8)),
            ("journal 9", Line::Journal(9)),
            ("pattern pages=2048 generation=3 verified=4096", Line::Pattern { verified: 4096 }),
            ("FATAL memory address=0x1", Line::Fatal("memory address=0x1".into())),
            ("exit poweroff", Line::Exit("poweroff".into())),
        ] {
            assert_eq!(Line::parse(text), line, "{text}");
        }
    }
}
