//! Verifies the audit log's hash chain, one entry at a time.

use std::fmt::Display;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use bellwether_types::audit::{Break, Entry, Hash};

use crate::exit::{Exit, Failure};

const LINE_BYTES_MAX: u64 = 1 << 20;
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const UTF16_BOMS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

#[derive(Default)]
pub struct Chain {
    pub first_seq: u64,
    /// The number and the hash of the last entry so far.
    pub head: Option<(u64, Hash)>,
}

pub fn broken(place: impl Display) -> Failure {
    Failure::new(Exit::Refused, format!("the audit chain is broken: {place}"))
        .remedy("compare with an earlier export, or with the directory `audit` of each controller")
}

impl Chain {
    pub fn add(&mut self, entry: &Entry) -> Result<(), Break> {
        entry.verify(self.head)?;
        if self.head.replace((entry.seq, entry.hash)).is_none() {
            self.first_seq = entry.seq;
        }
        Ok(())
    }

    /// An export can be larger than the memory, so it is read line by line.
    pub fn add_file(&mut self, path: &Path) -> Result<(), Failure> {
        let file = File::open(path).map_err(|error| unreadable(path, error))?;
        self.add_lines(path, BufReader::new(file))
    }

    fn add_lines(&mut self, path: &Path, mut lines: impl BufRead) -> Result<(), Failure> {
        let mut line = Vec::new();
        for number in 1_u64.. {
            line.clear();
            let read = lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
            if read.map_err(|error| unreadable(path, error))? == 0 {
                break;
            }
            if UTF16_BOMS.iter().any(|bom| line.starts_with(bom)) {
                return Err(unreadable(path, "it is in UTF-16")
                    .remedy("save it as UTF-8, or export it with `bell audit export --to FILE`"));
            }
            let text = line.strip_prefix(UTF8_BOM).unwrap_or(&line).trim_ascii();
            if text.is_empty() {
                continue;
            }
            let at = |what: String| broken(format!("{}, line {number}: {what}", path.display()));
            let entry: Entry = serde_json::from_slice(text)
                .map_err(|error| at(format!("not an entry: {error}")))?;
            self.add(&entry).map_err(|broken| at(broken.to_string()))?;
        }
        Ok(())
    }
}

fn unreadable(path: &Path, reason: impl Display) -> Failure {
    Failure::usage(format!("cannot read {}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines() -> Vec<String> {
        let mut head = Default::default();
        let line = |user: &str| {
            let entry = Entry { user: user.into(), ..Entry::default() }.chained_to(head);
            head = (entry.seq, entry.hash);
            serde_json::to_string(&entry).unwrap()
        };
        ["ann", "bob", "cy"].map(line).into()
    }

    fn verify(text: &str) -> Result<(u64, u64), String> {
        let mut chain = Chain::default();
        chain.add_lines(Path::new("f"), text.as_bytes()).map_err(|failure| failure.message)?;
        Ok((chain.first_seq, chain.head.unwrap().0))
    }

    #[test]
    fn windows_file_and_partial_chain_verify() {
        assert_eq!(verify(&format!("\u{feff}{}\r\n\r\n", lines().join("\r\n"))), Ok((1, 3)));
        assert_eq!(verify(&lines()[1..].join("\n")), Ok((2, 3)));
    }

    #[test]
    fn broken_chain_is_reported_with_its_line() {
        let lines = lines();
        for (text, words) in [
            (lines.join("\n").replace("bob", "eve"), "line 2: entry 2 was altered"),
            (format!("{}\n{}", lines[0], lines[2]), "line 2: entry 3 follows entry 1"),
            (format!("{}\n{{", lines[0]), "line 2: not an entry"),
        ] {
            let error = verify(&text).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
