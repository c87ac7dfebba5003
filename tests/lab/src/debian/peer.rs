//! The peer: the other end of the Debian guest's TCP connection, and its log. The peer runs on the storage host, so its
//! log of acknowledged records survives any fault of the guest's host.
//!
//! ```text
//! guest                    peer
//! boot BOOT_ID     ---->         once for each boot
//! found RECORD     ---->         for each record in the guest's file
//! ready            ---->
//! flushed RECORD   ---->         after fsync has returned, repeatedly
//!                  <----  ack RECORD
//! ```
//!
//! The log has each line from the guest, prefixed with its connection number, and `closed` when a connection ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result, bail, ensure};

/// The peer's address. It must match the one in `tests/lab/hosts/debian/workload/usr/local/bin/lab-workload`.
pub const ADDRESS: &str = "10.72.0.100:7000";
pub const LOG_PATH: &str = "/run/lab-peer.log";

/// Accepts connections until the listener fails.
pub fn serve(listener: &TcpListener, log: File) -> io::Result<()> {
    let log = Arc::new(log);
    for (number, stream) in (1_u32..).zip(listener.incoming()) {
        let (stream, log) = (stream?, log.clone());
        thread::spawn(move || {
            // One write for each line, so that the lines of two connections do not mix.
            let note = |line: &str| (&*log).write_all(format!("{number} {line}\n").as_bytes());
            // Log the connection as closed, whether or not it ended with an error.
            let _ = acknowledge(&stream, &note);
            note("closed")
        });
    }
    Ok(())
}

fn acknowledge(mut stream: &TcpStream, note: &dyn Fn(&str) -> io::Result<()>) -> io::Result<()> {
    for line in BufReader::new(stream).lines() {
        let line = line?;
        note(&line)?;
        if let Some(record) = line.strip_prefix("flushed ") {
            stream.write_all(format!("ack {record}\n").as_bytes())?;
        }
    }
    Ok(())
}

/// The log of the peer (the other end of the guest's TCP connections), grouped by connection, oldest first.
#[derive(Debug)]
pub struct Log {
    pub connections: Vec<Connection>,
}

#[derive(Default, Debug)]
pub struct Connection {
    boot_id: String,
    /// The records that the guest found in its file at this boot. The set is complete once `is_ready` is set.
    found: BTreeSet<String>,
    is_ready: bool,
    is_closed: bool,
    pub flushed: Vec<String>,
}

impl Log {
    pub fn parse(text: &str) -> Result<Self> {
        let mut connections: BTreeMap<u32, Connection> = BTreeMap::new();
        // The last line may still be incomplete.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let unknown = || format!("the peer's log has an unknown line: {line:?}");
            let (number, message) = line.split_once(' ').with_context(unknown)?;
            let connection = connections.entry(number.parse().with_context(unknown)?).or_default();
            match message.split_once(' ').unwrap_or((message, "")) {
                ("boot", id) => id.clone_into(&mut connection.boot_id),
                ("found", record) => connection.found.extend([record.to_owned()]),
                ("ready", "") => connection.is_ready = true,
                ("flushed", record) => connection.flushed.push(record.to_owned()),
                ("closed", "") => connection.is_closed = true,
                _ => bail!(unknown()),
            }
        }
        Ok(Self { connections: connections.into_values().collect() })
    }

    /// The guest's first connection, if it is still open and there has been no other.
    pub fn only_connection(&self) -> Result<&Connection> {
        let [only] = &self.connections[..] else {
            bail!("the guest has connected {} times, not once", self.connections.len());
        };
        ensure!(!only.is_closed, "the connection was closed after {} records", only.flushed.len());
        Ok(only)
    }

    /// Whether the guest has booted again, has reported the records that it found on its disk, and is flushing new
    /// ones.
    pub fn has_rebooted(&self) -> bool {
        let [.., before, last] = &self.connections[..] else { return false };
        before.boot_id != last.boot_id && last.is_ready && !last.flushed.is_empty()
    }

    /// Every record that the peer has acknowledged.
    pub fn acknowledged(&self) -> impl Iterator<Item = &str> {
        flushed(&self.connections)
    }

    /// Acknowledged records that a later boot of the guest did not find.
    pub fn lost_at_boots(&self) -> Option<String> {
        let mut boots = self.connections.iter().enumerate().filter(|(_, boot)| boot.is_ready);
        boots.find_map(|(at, boot)| {
            let lost = flushed(&self.connections[..at]).filter(|it| !boot.found.contains(*it));
            describe_loss(lost, &format!("at boot {} of the guest", at + 1))
        })
    }

    /// Describes the records that the peer has acknowledged but that are missing from `file`, a copy of the guest's
    /// file of records. Returns `None` if none is missing.
    pub fn lost_from(&self, file: &str) -> Option<String> {
        let present: BTreeSet<&str> = file.lines().collect();
        describe_loss(self.acknowledged().filter(|it| !present.contains(it)), "on the disk")
    }
}

fn flushed(connections: &[Connection]) -> impl Iterator<Item = &str> {
    connections.iter().flat_map(|connection| &connection.flushed).map(String::as_str)
}

fn describe_loss<'a>(mut lost: impl Iterator<Item = &'a str>, place: &str) -> Option<String> {
    let first = lost.next()?;
    Some(format!("flushed records missing {place}: {}, the first is `{first}`", lost.count() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_BOOT: &str = "1 boot A\n1 ready\n1 flushed 1 aa\n1 flushed 2 bb\n";

    fn log(rest: &str) -> Log {
        Log::parse(&format!("{FIRST_BOOT}{rest}")).unwrap()
    }

    #[test]
    fn a_reconnect_is_not_the_same_connection() {
        assert_eq!(log("1 flushed 3 c").only_connection().unwrap().flushed.len(), 2);
        assert!(log("1 closed\n").only_connection().is_err());
        let reconnected = log("2 boot A\n2 ready\n2 flushed 3 cc\n");
        assert!(reconnected.only_connection().is_err());
        assert!(!reconnected.has_rebooted());
    }

    #[test]
    fn flushed_record_missing_after_a_reboot_is_reported_as_lost() {
        let second_boot = |found: &str| log(&format!("2 boot B\n{found}2 ready\n2 flushed 4 dd\n"));
        // Record 3 reached the disk, but the power failed before it was reported.
        let whole = second_boot("2 found 1 aa\n2 found 2 bb\n2 found 3 cc\n");
        assert!(whole.has_rebooted());
        assert_eq!(whole.lost_at_boots(), None);
        for found in ["2 found 1 aa\n", "2 found 1 aa\n2 found 2 xx\n"] {
            let lost = second_boot(found).lost_at_boots().unwrap();
            assert!(lost.contains("boot 2") && lost.contains("`2 bb`"), "{lost}");
        }
        let still_reading = log("2 boot B\n2 found 1 aa\n");
        assert!(!still_reading.has_rebooted() && still_reading.lost_at_boots().is_none());
    }

    #[test]
    fn flushed_record_missing_from_the_disk_is_reported_as_lost() {
        assert_eq!(log("").lost_from("1 aa\n2 bb\n3 cc\n"), None);
        assert!(log("").lost_from("2 bb\n").unwrap().contains("`1 aa`"));
    }

    #[test]
    fn a_record_is_in_the_log_when_it_is_acknowledged() {
        let path = std::env::temp_dir().join(format!("bw-peer-{}", uuid::Uuid::new_v4()));
        let file = File::create(&path).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut guest = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        thread::spawn(move || serve(&listener, file));
        guest.write_all(b"boot A\nready\nflushed 1 aa\n").unwrap();
        let mut answer = String::new();
        BufReader::new(&guest).read_line(&mut answer).unwrap();
        assert_eq!(answer, "ack 1 aa\n");
        let log = Log::parse(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert_eq!(log.only_connection().unwrap().flushed, ["1 aa"]);
        std::fs::remove_file(path).unwrap();
    }
}
