//! The mover as a process: one job, on standard input and output.
//!
//! The pipes have threads of their own, so that the process exits when its input ends, even if the job is blocked.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use bellwether_luks::DiskKey;
use bellwether_proto::v1::{self, mover_input, mover_output};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use tokio::sync::mpsc;

use crate::{Settings, pipe};

/// The hidden subcommand of `bellwether-agent` that runs a data mover.
pub const SUBCOMMAND: &str = "mover";
/// A mover exits at most this long after its input has ended.
pub const GRACE: Duration = Duration::from_secs(2);

const QUEUED_MESSAGES_MAX: usize = 4;

/// Runs the job. A failed job is reported on standard output; an `Err` means that no job could be started.
pub fn main(settings: Settings) -> io::Result<()> {
    settings.apply()?;
    let v1::MoverInput { kind: Some(mover_input::Kind::Job(job)) } = read_input()? else {
        return Err(io::Error::other("the first input of a mover must be its job"));
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (input_sender, inputs) = mpsc::channel(QUEUED_MESSAGES_MAX);
    let (outputs, output_receiver) = mpsc::channel(QUEUED_MESSAGES_MAX);
    // Bypass `Stdout`, whose line buffering would scan all data for newlines.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let writer = thread::Builder::new().spawn(|| write_outputs(output_receiver, stdout))?;
    thread::Builder::new().spawn(move || read_inputs(&input_sender))?;
    thread::Builder::new().spawn(exit_after_input)?;

    if let Err(status) = runtime.block_on(crate::run(job, inputs, outputs.clone())) {
        let failure =
            v1::MoverFailure { code: status.code().into(), message: status.message().into() };
        let kind = Some(mover_output::Kind::Failure(failure));
        let _agent_is_gone = outputs.blocking_send(v1::MoverOutput { kind });
    }
    drop(outputs);
    // Do not wait for the runtime's threads, because they may be blocked on a hung mount.
    runtime.shutdown_background();
    writer.join().map_err(|_| io::Error::other("the output thread failed"))
}

/// Reads the next input for the job, and keeps the keys that precede it.
fn read_input() -> io::Result<v1::MoverInput> {
    loop {
        let input: v1::MoverInput = pipe::read_blocking(&mut io::stdin())?;
        let Some(mover_input::Kind::Key(given)) = &input.kind else { return Ok(input) };
        DiskKey::parse(&given.key)?.add_to_keyring();
    }
}

fn read_inputs(inputs: &mpsc::Sender<v1::MoverInput>) {
    while let Ok(input) = read_input() {
        if inputs.blocking_send(input).is_err() {
            return;
        }
    }
}

fn write_outputs(mut outputs: mpsc::Receiver<v1::MoverOutput>, mut stdout: File) {
    while let Some(output) = outputs.blocking_recv() {
        if stdout.write_all(&pipe::encode(&output)).is_err() {
            return;
        }
    }
}

/// Waits until standard input is closed, gives the job `GRACE` to stop, and then exits the process. It polls for a
/// hang-up, which a pipe reports even while it still has unread data.
fn exit_after_input() {
    let stdin = io::stdin();
    if retry_on_intr(|| poll(&mut [PollFd::new(&stdin, PollFlags::HUP)], None)).is_ok() {
        thread::park_timeout(GRACE);
        tracing::warn!("the job did not stop in time; the mover exits without it");
        std::process::exit(1);
    }
}
