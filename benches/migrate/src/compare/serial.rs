//! Reads the guest's serial port from one VMM process, Bellwether's or QEMU's, and records when each line arrives.
//!
//! Each port has its own thread, at real-time priority where that is allowed, so that busy CPUs do not delay it.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::{vmm, wait_for};
use bellwether_proto::v1;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::silence::Sample;
use crate::workload::{
    ANSWER_TIME, FILL_TIME, Rewritten, VERIFY_AT_LAST_MIB_S, Workload, rewritten,
};

/// Bellwether's VMM batches console output for this long. QEMU's output is read in the same batches, so that QEMU does
/// not have to wake a reader for each byte.
const BATCH_DELAY: Duration = Duration::from_millis(2);

pub enum Channel {
    /// The API socket of Bellwether's VMM.
    Vmm(PathBuf),
    Qemu(ChildStdin, ChildStdout),
}

#[derive(Clone, Debug)]
pub struct Received {
    pub at: Instant,
    pub line: Line,
}

/// A serial port that a thread reads. The thread ends when the VMM process exits.
pub struct Serial {
    pub attached_at: Instant,
    lines: watch::Receiver<Vec<Received>>,
    input: mpsc::Sender<Vec<u8>>,
}

impl Serial {
    /// Starts the thread that reads the serial port, and returns once that thread has attached to the port.
    pub async fn attach(channel: Channel) -> Result<Self> {
        let (input, commands) = mpsc::channel(1);
        let (output, lines) = watch::channel(Vec::new());
        let (attached, is_attached) = oneshot::channel();
        let reader = Reader { output, partial: Vec::new(), attached: Some(attached) };
        let thread = std::thread::spawn(move || reader.run(channel, commands));
        match is_attached.await {
            Ok(attached_at) => Ok(Self { attached_at, lines, input }),
            Err(_) => match thread.join() {
                Ok(Err(error)) => Err(error.context("attach to the serial port")),
                _ => bail!("the thread that reads the serial port has died"),
            },
        }
    }

    /// The number of lines received so far. Other methods take it as `mark`, to look only at later lines.
    pub fn mark(&self) -> usize {
        self.lines.borrow().len()
    }

    /// Skips the first `mark` lines of the output, and returns the rest with their arrival times counted from `origin`.
    pub fn samples(&self, mark: usize, origin: Instant) -> Vec<Sample> {
        let sample = |received: &Received| Sample {
            arrived_ms: received.at.duration_since(origin).as_secs_f64() * 1e3,
            guest_ms: match received.line {
                Line::Tick { ns, .. } => Some(ns as f64 / 1e6),
                _ => None,
            },
        };
        self.lines.borrow()[mark..].iter().map(sample).collect()
    }

    /// Waits for the `count`th matching line, skipping the first `mark` lines of the output. Fails if the guest reports
    /// a failed check instead.
    async fn wait(
        &self,
        mark: usize,
        count: usize,
        what: &str,
        limit: Duration,
        matches: impl Fn(&Line) -> bool,
    ) -> Result<Received> {
        let (mut lines, mut next, mut found) = (self.lines.clone(), mark, 0);
        let search = async {
            loop {
                for received in &lines.borrow_and_update()[next..] {
                    if let Line::Fatal(text) = &received.line {
                        bail!("the guest printed FATAL {text}");
                    }
                    next += 1;
                    found += usize::from(matches(&received.line));
                    if found == count {
                        return Ok(received.clone());
                    }
                }
                lines.changed().await.context("the VMM has closed the serial port")?;
            }
        };
        let outcome = tokio::time::timeout(limit, search).await.unwrap_or_else(|_| {
            bail!("timed out after {limit:?}; the last line: {:?}", self.lines.borrow().last())
        });
        outcome.with_context(|| format!("wait for {what}"))
    }

    /// When the first line arrived.
    pub async fn first_line(&self, limit: Duration) -> Result<Instant> {
        Ok(self.wait(0, 1, "the guest's first line", limit, |_| true).await?.at)
    }

    pub async fn ready(&self, workload: &Workload) -> Result<()> {
        let is_ready = |line: &Line| workload.is_ready(line);
        self.wait(0, 1, "the guest to fill its memory", FILL_TIME, is_ready).await.map(drop)
    }

    /// Waits until the guest has printed `count` more ticks (lines with its own time).
    pub async fn ticks(&self, count: usize) -> Result<()> {
        let is_tick = |line: &Line| matches!(line, Line::Tick { .. });
        self.wait(self.mark(), count, "the guest's ticks", ANSWER_TIME, is_tick).await.map(drop)
    }

    async fn ask(
        &self,
        command: &str,
        limit: Duration,
        is_reply: fn(&Line) -> bool,
    ) -> Result<Line> {
        let mark = self.mark();
        let sent = self.input.send(format!("{command}\n").into_bytes()).await;
        sent.context("the VMM has closed the serial port")?;
        let what = format!("the guest's reply to `{command}`");
        Ok(self.wait(mark, 1, &what, limit, is_reply).await?.line)
    }

    pub async fn set_rate(&self, name: &str, mib_s: u64) -> Result<()> {
        let command = format!("rate {name}={mib_s}");
        self.ask(&command, ANSWER_TIME, |line| *line == Line::Rate).await.map(drop)
    }

    pub async fn rewritten(&self) -> Result<Rewritten> {
        rewritten(self.stats().await?)
    }

    pub async fn stats(&self) -> Result<Line> {
        self.ask("stats", ANSWER_TIME, |line| matches!(line, Line::Stats { .. })).await
    }

    /// Has the guest check every page that it has written.
    pub async fn verify(&self, workload: &Workload) -> Result<()> {
        self.set_rate("verify_mib_s", VERIFY_AT_LAST_MIB_S).await?;
        let mark = self.mark();
        if workload.in_use_mib.is_none() {
            self.ask("verify-fill", FILL_TIME, |line| *line == Line::FillVerified).await?;
        }
        self.whole_pass_since(mark).await
    }

    /// Waits until the guest has checked all the memory that it rewrites.
    pub async fn whole_pass_since(&self, mark: usize) -> Result<()> {
        // Wait for two passes, because the first may have begun before the mark.
        let is_pass = |line: &Line| matches!(line, Line::Pattern { .. });
        self.wait(mark, 2, "the guest to verify its memory", FILL_TIME, is_pass).await.map(drop)
    }
}

struct Reader {
    output: watch::Sender<Vec<Received>>,
    partial: Vec<u8>,
    attached: Option<oneshot::Sender<Instant>>,
}

impl Reader {
    fn run(mut self, channel: Channel, input: mpsc::Receiver<Vec<u8>>) -> Result<()> {
        bellwether_schedule::be_prompt();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        match channel {
            Channel::Vmm(path) => runtime.block_on(self.read_vmm(&path, input)),
            Channel::Qemu(stdin, stdout) => runtime.block_on(self.read_qemu(stdin, stdout, input)),
        }
    }

    async fn read_vmm(&mut self, path: &Path, input: mpsc::Receiver<Vec<u8>>) -> Result<()> {
        // A VMM has no console until its machine is created.
        let mut client = wait_for("the VMM to create its machine", ANSWER_TIME, async || {
            let mut client = None;
            let status = vmm::status_over(path, &mut client).await?;
            Ok(client.filter(|_| status.state != "empty"))
        })
        .await?;
        let input = ReceiverStream::new(input).map(|data| v1::ConsoleInput { data });
        let mut output = client.console(input).await?.into_inner();
        self.announce();
        while let Some(batch) = output.message().await? {
            self.take(&batch.data);
        }
        Ok(())
    }

    async fn read_qemu(
        &mut self,
        mut stdin: ChildStdin,
        stdout: ChildStdout,
        mut input: mpsc::Receiver<Vec<u8>>,
    ) -> Result<()> {
        let mut output = pipe::Receiver::from_owned_fd(stdout.into())?;
        self.announce();
        let mut buffer = vec![0; 16 << 10];
        loop {
            tokio::select! {
                Some(command) = input.recv() => stdin.write_all(&command)?,
                first = output.read_u8() => {
                    buffer[0] = first?;
                    // Unregister the pipe from Tokio during the sleep. Otherwise each byte would wake this thread.
                    let mut unwatched = File::from(output.into_nonblocking_fd()?);
                    tokio::time::sleep(BATCH_DELAY).await;
                    let more = Read::read(&mut unwatched, &mut buffer[1..]).unwrap_or(0);
                    self.take(&buffer[..=more]);
                    output = pipe::Receiver::from_file_unchecked(unwatched)?;
                }
            }
        }
    }

    fn announce(&mut self) {
        if let Some(attached) = self.attached.take() {
            let _nobody_waits = attached.send(Instant::now());
        }
    }

    fn take(&mut self, batch: &[u8]) {
        let at = Instant::now();
        self.partial.extend(batch);
        let Some(end) = self.partial.iter().rposition(|byte| *byte == b'\n') else { return };
        let whole: Vec<u8> = self.partial.drain(..=end).collect();
        let text = String::from_utf8_lossy(&whole);
        let received = text.lines().map(|line| Received { at, line: Line::parse(line) });
        self.output.send_modify(|lines| lines.extend(received));
    }
}
