//! One task per incarnation, which reads its console and polls its status.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use bellwether_proto::v1;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::StreamExt;

use super::Shared;
use crate::vmm::{self, Incarnation};

/// The interval between scans for new incarnations. It is short compared with a VMM's startup time.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between status queries.
const SAMPLE: Duration = Duration::from_millis(40);
/// The delay between attempts to attach to a console that does not exist yet.
const ATTACH: Duration = Duration::from_millis(10);

pub async fn follow(runtime_dirs: Vec<(usize, PathBuf)>, vm_id: String, record: Shared) {
    let mut followers = JoinSet::new();
    let mut look = interval(SCAN_INTERVAL);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        for incarnation in vmm::incarnations(&runtime_dirs, &vm_id) {
            let (who, new) = record.lock().enter(&incarnation);
            if new {
                followers.spawn(follow_one(incarnation, who, record.clone()));
            }
        }
        while followers.try_join_next().is_some() {}
    }
}

async fn follow_one(incarnation: Incarnation, who: usize, record: Shared) {
    tokio::join!(
        read_console(&incarnation.socket, who, &record),
        sample_status(&incarnation.socket, who, &record),
    );
}

/// Whether the VMM may still start or respond again. That is possible as long as the directory of its socket exists.
fn may_answer(socket: &Path) -> bool {
    socket.parent().is_some_and(Path::exists)
}

async fn read_console(socket: &Path, who: usize, record: &Shared) {
    let mut reader = Reader { who, position: 0, line: Vec::new() };
    let mut pace = interval(ATTACH);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while may_answer(socket) {
        pace.tick().await;
        // An error means that the VMM has not started yet or has exited. Keep trying until the directory of its socket
        // is removed.
        let _ = attach(socket, &mut reader, record).await;
    }
}

async fn attach(socket: &Path, reader: &mut Reader, record: &Shared) -> Result<()> {
    let mut client = vmm::connect(socket).await?;
    // Keep the input's sender alive, because dropping it would close the console.
    let (_input, receiver) = tokio::sync::mpsc::channel::<v1::ConsoleInput>(1);
    let input = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut output = client.console(input).await?.into_inner();
    // A newly attached console first replays the earlier output that is in the VMM's ring buffer.
    let mut position = 0;
    while let Some(frame) = output.next().await {
        let frame = frame?;
        position += frame.dropped;
        let skip = reader.position.saturating_sub(position).min(frame.data.len() as u64);
        reader.take(&frame.data[skip as usize..], record);
        position += frame.data.len() as u64;
        reader.position = reader.position.max(position);
    }
    Ok(())
}

/// Splits console output into lines.
struct Reader {
    who: usize,
    /// The number of bytes of console output that have been consumed, over all connections.
    position: u64,
    line: Vec<u8>,
}

impl Reader {
    fn take(&mut self, bytes: &[u8], record: &Shared) {
        for &byte in bytes {
            match byte {
                b'\n' => {
                    let text = String::from_utf8_lossy(&self.line);
                    record.lock().record_line(self.who, text.trim_end_matches('\r'));
                    self.line.clear();
                }
                byte => self.line.push(byte),
            }
        }
    }
}

async fn sample_status(socket: &Path, who: usize, record: &Shared) {
    let (mut pace, mut kept) = (interval(SAMPLE), None);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while may_answer(socket) {
        pace.tick().await;
        let asked = Instant::now();
        if vmm::status_over(socket, &mut kept).await.is_ok_and(|status| status.state == "running") {
            record.lock().saw_running(who, asked, Instant::now());
        }
    }
}
