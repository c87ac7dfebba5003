//! Uses a file as a VMM uses a disk, without needing KVM: it waits for the file's lock, and then continues its journal.
//!
//! `bellwether-lock-writer FILE` prints the number and the Unix time in milliseconds of each record that it has flushed.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::time::{Duration, UNIX_EPOCH};

const OBJECT_BYTES: u64 = 4 << 20;
/// The records go round this many of Ceph's objects, so that the loss of any OSD stalls them at once.
const OBJECTS: u64 = 8;

#[expect(clippy::disallowed_methods, reason = "it paces a load")]
fn pause() {
    std::thread::sleep(Duration::from_millis(50));
}

fn main() -> io::Result<()> {
    let path = std::env::args().nth(1).ok_or(io::ErrorKind::InvalidInput)?;
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    while file.try_lock().is_err() {
        pause();
    }
    let mut last = 0;
    for object in 0..OBJECTS {
        let mut record = [0; 8];
        let _shorter_in_a_new_file = file.read_at(&mut record, object * OBJECT_BYTES)?;
        last = last.max(u64::from_le_bytes(record));
    }
    loop {
        last += 1;
        file.write_all_at(&last.to_le_bytes(), last % OBJECTS * OBJECT_BYTES)?;
        file.sync_data()?;
        writeln!(io::stdout(), "{last} {}", UNIX_EPOCH.elapsed().unwrap_or_default().as_millis())?;
        pause();
    }
}
