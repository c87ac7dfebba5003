//! Streams a console: first the buffered output, then live output. Input is forwarded to the guest.

use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::{ConsoleInput, ConsoleOutput};
use bellwether_types::backoff::Backoff;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::devices::console::Console;

/// The most output in one message.
const CHUNK_BYTES: usize = 16 * 1024;
/// Number of messages queued for a slow reader. Further output waits in the console's ring, and is dropped when
/// that overflows.
const QUEUE: usize = 4;
/// How long to wait for more output before sending. A guest writes to a serial port byte by byte, and each message
/// costs CPU time that this guest or another could use.
const OUTPUT_BATCH_DELAY: Duration = Duration::from_millis(2);
/// The maximum number of waits for the rest of a line that the guest writes slowly. Each wait is twice as long as the
/// previous one.
const LINE_WAITS_MAX: u32 = 5;
/// The interval and the maximum number of retries for input that the guest has not accepted.
const INPUT_RETRY: Duration = Duration::from_millis(10);
const INPUT_RETRIES_MAX: u32 = 500;

pub type Outputs = ReceiverStream<Result<ConsoleOutput, Status>>;

/// Attaches to a console. `type_in` passes input to the guest, and returns how many bytes it accepted.
pub fn attach(
    console: &Arc<Console>,
    type_in: impl Fn(&[u8]) -> usize + Send + Sync + 'static,
    input: Streaming<ConsoleInput>,
) -> Outputs {
    let (to, output) = mpsc::channel(QUEUE);
    // Each of the two tasks ends when its gRPC stream ends.
    tokio::spawn(take_input(type_in, input));
    tokio::spawn(send_output(Arc::clone(console), to));
    ReceiverStream::new(output)
}

/// Sends output until the reader goes away, or until the console is closed and all its output has been sent.
async fn send_output(console: Arc<Console>, to: mpsc::Sender<Result<ConsoleOutput, Status>>) {
    let mut written = console.watch();
    let mut position = 0;
    loop {
        written.mark_unchanged();
        let is_closed = console.is_closed();
        let chunk = console.read(position, CHUNK_BYTES);
        position = chunk.next;
        if chunk.bytes.is_empty() {
            if is_closed {
                return;
            }
            tokio::select! {
                changed = written.changed() => if changed.is_err() { return },
                () = to.closed() => return,
            }
            await_batch(&console, &mut written, position).await;
            continue;
        }
        let output = ConsoleOutput { data: chunk.bytes, dropped: chunk.dropped };
        if to.send(Ok(output)).await.is_err() {
            return;
        }
    }
}

/// Waits until the output after `position` contains a complete line, or has stopped growing.
async fn await_batch(console: &Console, written: &mut watch::Receiver<u64>, position: u64) {
    let backoff = Backoff::new(OUTPUT_BATCH_DELAY, Duration::MAX);
    for wait in 0..LINE_WAITS_MAX {
        written.mark_unchanged();
        tokio::time::sleep(backoff.after(wait)).await;
        let is_growing = written.has_changed().unwrap_or(false);
        if !is_growing || console.read(position, CHUNK_BYTES).bytes.contains(&b'\n') {
            return;
        }
    }
}

/// Passes input to the guest until the stream ends. Input that the guest does not accept in time is dropped.
async fn take_input(type_in: impl Fn(&[u8]) -> usize, mut from: Streaming<ConsoleInput>) {
    while let Ok(Some(input)) = from.message().await {
        let mut rest = &input.data[..];
        for _ in 0..INPUT_RETRIES_MAX {
            rest = &rest[type_in(rest)..];
            if rest.is_empty() {
                break;
            }
            tokio::time::sleep(INPUT_RETRY).await;
        }
        if !rest.is_empty() {
            tracing::warn!(
                bytes = rest.len(),
                "dropped console input: the guest is not reading it"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn single_bytes_of_output_are_batched() {
        const BYTES: usize = 1000;
        let console = Arc::new(Console::new(None));
        let (to, mut output) = mpsc::channel(QUEUE);
        tokio::spawn(send_output(Arc::clone(&console), to));
        tokio::spawn(async move {
            for _ in 0..BYTES {
                console.push(b"x");
                tokio::task::yield_now().await;
            }
            std::future::pending::<()>().await;
        });
        let (mut bytes, mut messages) = (0, 0);
        while bytes < BYTES {
            bytes += output.recv().await.unwrap().unwrap().data.len();
            messages += 1;
        }
        assert!(messages < BYTES / 10, "{messages} messages");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slowly_written_line_is_batched_and_a_prompt_is_sent_without_a_newline() {
        let console = Arc::new(Console::new(None));
        let (to, mut output) = mpsc::channel(QUEUE);
        tokio::spawn(send_output(Arc::clone(&console), to));
        for text in ["a slow line\n", "login: "] {
            for byte in text.bytes() {
                tokio::time::sleep(Duration::from_millis(1)).await;
                console.push(&[byte]);
            }
            assert_eq!(output.recv().await.unwrap().unwrap().data, text.as_bytes());
        }
    }
}
