//! Judges the console output of the built-in guest (`demo/guest/README.md`).

use bellwether_proto::v1;

use crate::base::error::Error;

/// The guest's disk holds a little more than this many records, and then overwrites the oldest.
const RECORDS_KEPT_MIN: u64 = 8000;

/// Returns how many records the guest has written, or the first sign of lost or damaged data.
pub fn check(log: &v1::ConsoleLog) -> Result<u64, Error> {
    let mut acknowledged = 0;
    for part in &log.parts {
        let text = String::from_utf8_lossy(&part.data);
        for line in text.split_inclusive('\n').filter(|it| it.ends_with('\n')).map(str::trim) {
            let value = |key| {
                line.split(' ').find_map(|it| it.strip_prefix(key)?.parse().ok()).unwrap_or(0)
            };
            match line.split_once(' ') {
                Some(("journal", number)) => acknowledged = number.parse().unwrap_or(acknowledged),
                Some(("FATAL" | "ioerror", _)) => {
                    return Err(Error::damaged(format!("the guest reports `{line}`")));
                }
                Some(("disk", _)) => {
                    let last = value("last=");
                    if last < acknowledged
                        || value("records=") < last.min(RECORDS_KEPT_MIN)
                        || value("bad=") > 0
                    {
                        return Err(Error::damaged(format!(
                            "the storage has lost data: {acknowledged} writes were acknowledged, and the guest then \
                             found `{line}`; check the storage's mount options on all nodes"
                        )));
                    }
                }
                _ => {}
            }
        }
    }
    Ok(acknowledged)
}

/// Whether the guest has completed a write under this epoch. The first line may be left over from the last one.
pub fn has_written(log: &v1::ConsoleLog, epoch: u64) -> bool {
    let mut parts = log.parts.iter().filter(|part| part.epoch == epoch);
    parts.any(|part| String::from_utf8_lossy(&part.data).matches("\njournal ").count() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_missing_and_damaged_records_are_found() {
        let after = |line: &str| {
            let parts = ["disk records=0 last=none bad=0\njournal 9\r\njournal 1", line];
            check(&v1::ConsoleLog {
                parts: parts.map(|it| v1::ConsoleLogPart { epoch: 1, data: it.into() }).into(),
            })
        };
        assert_eq!(after("disk records=10 last=10 bad=0\njournal 11\n").unwrap(), 11);
        for line in [
            "disk records=8 last=8 bad=0\n",
            "disk records=8 last=9 bad=0\n",
            "disk records=9 last=9 bad=1\n",
            "FATAL memory\n",
        ] {
            assert!(after(line).is_err(), "{line}");
        }
    }
}
