//! Parses a few fields of `incarnation.json`, the agent's record of a VMM, without allocating.
//!
//! The agent writes the file with one serializer, in compact form, without nested objects or externally supplied
//! text. A field can therefore be found by its quoted name and colon, which no value can contain.

/// The fields of an incarnation that the fencer needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// The VMM's PID and start time, which together identify one process; `None` before it is started.
    pub process: Option<(u32, u64)>,
    /// The jailer's PID and start time; `None` unless the VMM is jailed.
    pub jailer: Option<(u32, u64)>,
    /// Whether the VM uses the lease arbiter.
    pub lease: bool,
    /// Whether a start has been sent to the VMM.
    pub may_have_run: bool,
}

/// Parses a record. Returns `None` if it is malformed.
pub fn parse(json: &[u8]) -> Option<Record> {
    if json.first() != Some(&b'{') || json.last() != Some(&b'}') {
        return None;
    }
    let identify = |pid: &[u8], start_ticks: &[u8]| match (pid, start_ticks) {
        (b"null", _) | (_, b"null") => Some(None),
        _ => Some(Some((u32::try_from(number(pid)?).ok()?, number(start_ticks)?))),
    };
    let process = identify(value(json, b"\"pid\":")?, value(json, b"\"start_ticks\":")?)?;
    // Records written by earlier releases have no jailer fields.
    let optional = |name: &[u8]| value(json, name).unwrap_or(b"null");
    let jailer = identify(optional(b"\"jailer_pid\":"), optional(b"\"jailer_start_ticks\":"))?;
    let lease = match value(json, b"\"arbiter\":")? {
        b"\"lease\"" => true,
        b"\"storage\"" => false,
        _ => return None,
    };
    let may_have_run = match value(json, b"\"may_have_run\":")? {
        b"true" => true,
        b"false" => false,
        _ => return None,
    };
    Some(Record { process, jailer, lease, may_have_run })
}

/// Finds the key `name` in the JSON text, and returns its value: the text up to the next comma or closing brace.
fn value<'a>(json: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let at = json.windows(name.len()).position(|window| window == name)?;
    let rest = &json[at + name.len()..];
    let end = rest.iter().position(|byte| matches!(byte, b',' | b'}'))?;
    Some(&rest[..end])
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// A process's start time: field 22 of `/proc/<pid>/stat`. Fields are counted from the end of the command name, which
/// may contain any character.
pub fn start_ticks(stat: &[u8]) -> Option<u64> {
    let behind = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = stat[behind + 1..].split(u8::is_ascii_whitespace).filter(|f| !f.is_empty());
    number(fields.nth(19)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellwether_agent::runtime_dir::{IncarnationRecord, RuntimeDir};
    use bellwether_types::{Arbiter, BootId, Epoch, VmId};
    use proptest::prelude::*;
    use uuid::Uuid;

    fn incarnation(arbiter: Arbiter, pid: Option<u32>) -> IncarnationRecord {
        IncarnationRecord {
            vm_id: VmId::from_uuid(Uuid::from_u128(9)),
            home: Epoch(3),
            epoch: Epoch(4),
            arbiter,
            boot_id: BootId::from_uuid(Uuid::from_u128(1)),
            pid,
            start_ticks: pid.map(|_| 987_654),
            jailer_pid: pid.map(|_| 4710),
            jailer_start_ticks: pid.map(|_| 987_653),
            loaded: Some([255; 32]),
            loading: Some([1; 32]),
            loaded_file: Some("/s/state/a.state".into()),
            load_us: 6,
            may_have_run: true,
            claiming: None,
            claimed_from: None,
            prepare_us: 5,
            sealed: None,
        }
    }

    /// Serialises a record with the agent's own code, so that these tests notice a change of the format.
    fn written(record: &IncarnationRecord) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let runtime = RuntimeDir::open(dir.path()).unwrap();
        let home = runtime.home(record.vm_id, record.home);
        home.create().unwrap();
        home.write_record(record).unwrap();
        std::fs::read(home.dir().join("incarnation.json")).unwrap()
    }

    #[test]
    fn record_written_by_the_agent_is_parsed() {
        let json = written(&incarnation(Arbiter::Lease, Some(4711)));
        let (process, jailer) = (Some((4711, 987_654)), Some((4710, 987_653)));
        assert_eq!(parse(&json), Some(Record { process, jailer, lease: true, may_have_run: true }));
        let json = written(&incarnation(Arbiter::Storage, None));
        let expected = Record { process: None, jailer: None, lease: false, may_have_run: true };
        assert_eq!(parse(&json), Some(expected));
    }

    #[test]
    fn malformed_record_is_rejected() {
        let json = written(&incarnation(Arbiter::Lease, Some(1)));
        let text = String::from_utf8(json.clone()).unwrap();
        for broken in [
            text.replace("\"lease\"", "\"other\""),
            text.replace("987654", "-1"),
            text.replace("\"pid\"", "\"qid\""),
            String::new(),
        ] {
            assert_eq!(parse(broken.as_bytes()), None, "{broken}");
        }
        assert_eq!(parse(&json[..json.len() - 1]), None, "cut off");
    }

    #[test]
    fn start_time_of_this_process_is_parsed() {
        let stat = std::fs::read("/proc/self/stat").unwrap();
        assert!(start_ticks(&stat).unwrap() > 0);
        assert_eq!(start_ticks(b"1 (a) b) S 1 2"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = (parse(&bytes), start_ticks(&bytes));
        }
    }
}
