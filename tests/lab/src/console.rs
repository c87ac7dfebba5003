//! A host's serial console. Its output goes to the lab's log, the [`Timeline`], and to any attached viewers.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::timeline::Timeline;

/// The number of chunks queued for a slow viewer. Further ones are dropped.
const WAITING_MAX: usize = 1024;
/// Longer lines are truncated.
const LINE_BYTES_MAX: usize = 4096;

/// Both directions of one console. It persists across power cycles of its machine.
#[derive(Clone, Default)]
pub struct Console {
    ends: Arc<Mutex<Ends>>,
}

#[derive(Default)]
struct Ends {
    machine: Option<UnixStream>,
    onlookers: Vec<SyncSender<Vec<u8>>>,
}

impl Console {
    /// Listens on `socket` for the console of an emulated host. The host connects whenever it is powered on.
    pub fn listen(host: &str, socket: &Path, timeline: &Timeline) -> Result<Self> {
        let listener = UnixListener::bind(socket)
            .with_context(|| format!("listen on {}", socket.display()))?;
        let console = Self::default();
        let (own, host, timeline) = (console.clone(), host.to_owned(), timeline.clone());
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                own.ends.lock().machine = stream.try_clone().ok();
                own.follow(stream, &host, &timeline);
                own.ends.lock().machine = None;
            }
        });
        Ok(console)
    }

    /// Subscribes to the host's output from now on.
    pub fn subscribe(&self) -> Receiver<Vec<u8>> {
        let (sender, receiver) = sync_channel(WAITING_MAX);
        self.ends.lock().onlookers.push(sender);
        receiver
    }

    /// Sends input to the console. Fails while the machine is off.
    pub fn type_in(&self, bytes: &[u8]) -> Result<()> {
        let machine = self.ends.lock().machine.as_ref().map(UnixStream::try_clone);
        let mut machine = machine.context("the machine is off")??;
        machine.write_all(bytes).context("write to the console")
    }

    fn follow(&self, mut stream: UnixStream, host: &str, timeline: &Timeline) {
        let mut line = Vec::new();
        let mut piece = [0; 4096];
        while let Ok(count @ 1..) = stream.read(&mut piece) {
            let piece = &piece[..count];
            // A viewer that has disconnected or is slow must not affect the host.
            self.ends.lock().onlookers.retain(|onlooker| !is_gone(onlooker, piece));
            for &byte in piece {
                match byte {
                    b'\n' => note_line(&mut line, host, timeline),
                    byte if line.len() < LINE_BYTES_MAX => line.push(byte),
                    _ => {}
                }
            }
        }
        note_line(&mut line, host, timeline);
    }
}

fn is_gone(onlooker: &SyncSender<Vec<u8>>, piece: &[u8]) -> bool {
    matches!(onlooker.try_send(piece.to_vec()), Err(std::sync::mpsc::TrySendError::Disconnected(_)))
}

fn note_line(line: &mut Vec<u8>, host: &str, timeline: &Timeline) {
    let text = String::from_utf8_lossy(line);
    let text = text.trim_end();
    if !text.is_empty() {
        timeline.note(host, text);
    }
    line.clear();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_output_is_logged_by_line_and_streamed_to_viewers() {
        let directory = std::env::temp_dir().join(format!("bw-console-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&directory).unwrap();
        let timeline = Timeline::create(&directory.join("timeline")).unwrap();
        let socket = directory.join("console");
        let console = Console::listen("node1", &socket, &timeline).unwrap();
        let viewer = console.subscribe();
        let mut machine = UnixStream::connect(&socket).unwrap();
        machine.write_all(b"login: ").unwrap();
        assert_eq!(viewer.recv().unwrap(), b"login: ");
        machine.write_all(b"root\r\nbye").unwrap();
        while console.type_in(b"ls\n").is_err() {}
        let mut typed = [0; 3];
        machine.read_exact(&mut typed).unwrap();
        assert_eq!(&typed, b"ls\n");
        drop(machine);
        let text = loop {
            let text = std::fs::read_to_string(timeline.path()).unwrap();
            if text.lines().count() == 2 {
                break text;
            }
        };
        assert!(text.contains("login: root\n") && text.ends_with("bye\n"), "{text}");
        std::fs::remove_dir_all(directory).unwrap();
    }
}
