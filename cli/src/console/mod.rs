//! The serial console of a VM, at a terminal or through pipes.
//!
//! ```text
//!  stdin --reader thread--> channel --> request stream --> controller --> agent --> guest
//!  guest --> ... --> response stream --> stdout, and the search for --until
//! ```
//!
//! End of file on standard input closes only the input. Output continues until the guest's console closes, the
//! `--until` text appears, the `--for` time passes or the operator types Ctrl-]. The controller follows the VM
//! across migrations, and sends a notice with the reason when the console closes.

mod search;
mod terminal;

use std::io::{IsTerminal, Read};
use std::time::Duration;

use bellwether_member::CallFailure;
use bellwether_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::args::ConsoleArgs;
use crate::client::{Cluster, unreachable};
use crate::commands::Session;
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;
use search::Search;
use terminal::RawTerminal;
pub use terminal::Signals;

/// Ctrl-], as in telnet and virsh.
const DETACH_KEY: u8 = 0x1d;
/// The maximum number of input chunks queued for the network.
const INPUT_MAX: usize = 16;

/// How long one controller may take to find the VM's console.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the console session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// The text of `--until` has appeared.
    Found,
    /// The time given with `--for` has passed.
    Passed,
    /// The operator typed Ctrl-].
    Left,
    /// The guest's console has ended.
    Closed,
}

/// An event from the reader of standard input.
enum Input {
    Bytes(Vec<u8>),
    Leave,
}

pub async fn run(
    session: &Session<'_>,
    cluster: &Cluster,
    args: &ConsoleArgs,
) -> Result<(), Failure> {
    let (frames, output) = open(cluster, args).await?;
    let at_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    if at_terminal {
        session
            .output
            .note(&format!("Attached to the console of VM {}; press Ctrl-] to detach.", args.vm));
    }
    let raw = if at_terminal { Some(RawTerminal::enter()?) } else { None };
    let ended = copy(session, cluster, args, frames, output, at_terminal).await;
    // Leave raw mode before printing anything, so that line feeds work normally.
    drop(raw);
    session.output.end_line()?;
    verdict(args, ended?)
}

fn verdict(args: &ConsoleArgs, end: End) -> Result<(), Failure> {
    match (end, &args.until) {
        (End::Found | End::Left, _) | (End::Passed | End::Closed, None) => Ok(()),
        (End::Passed, Some(text)) => {
            Err(Failure::new(Exit::Unknown, format!("timed out waiting for `{text}`")))
        }
        (End::Closed, Some(text)) => {
            Err(Failure::new(Exit::Refused, format!("the console closed before `{text}` appeared")))
        }
    }
}

type Frames = mpsc::Sender<v1::ConsoleInputFrame>;

/// Opens the console at the first controller that serves it. Opening a console changes nothing, so it is safe to try
/// the controllers in turn.
async fn open(
    cluster: &Cluster,
    args: &ConsoleArgs,
) -> Result<(Frames, Streaming<v1::ConsoleOutputFrame>), Failure> {
    let vm = &args.vm;
    let what = format!("open the console of VM {vm}");
    let mut reasons = Vec::new();
    for &endpoint in cluster.endpoints() {
        let (frames, requests) = mpsc::channel(INPUT_MAX);
        let first = v1::ConsoleInputFrame { vm: vm.clone(), hvc0: args.hvc0, data: Vec::new() };
        // This cannot fail: the channel is empty and its receiver is alive.
        let _ = frames.try_send(first);
        let mut client = cluster.client(endpoint);
        let answer = client.console(ReceiverStream::new(requests));
        let Ok(answer) = timeout(OPEN_TIMEOUT, answer).await else {
            reasons.push((endpoint, "no response".to_owned()));
            continue;
        };
        match answer {
            Ok(reply) => return Ok((frames, reply.into_inner())),
            Err(status) => match CallFailure::of(&status) {
                CallFailure::NotConnected(reason)
                | CallFailure::ServerRefused(reason)
                | CallFailure::ClientRefused(reason)
                | CallFailure::NotStarted(reason)
                | CallFailure::Lost(reason) => reasons.push((endpoint, reason)),
                CallFailure::Answered if status.code() == Code::Unavailable => {
                    reasons.push((endpoint, status.message().to_owned()));
                }
                CallFailure::Answered => {
                    return Err(Failure::from_status(&what, &Subject::Vm(vm.to_owned()), &status));
                }
            },
        }
    }
    Err(unreachable(&what, &reasons))
}

async fn copy(
    session: &Session<'_>,
    cluster: &Cluster,
    args: &ConsoleArgs,
    frames: Frames,
    mut output: Streaming<v1::ConsoleOutputFrame>,
    at_terminal: bool,
) -> Result<End, Failure> {
    let mut search = args.until.as_ref().map(|text| Search::new(text.as_bytes()));
    let mut input = read_stdin(at_terminal);
    let until = args.duration.map(|time| Instant::now() + time);
    let until = [until, cluster.deadline()].into_iter().flatten().min();
    let mut typing = true;
    let mut signals = Signals::new()?;
    loop {
        tokio::select! {
            frame = output.message() => match frame {
                Ok(Some(frame)) => {
                    if show(session, &frame, search.as_mut())? {
                        return Ok(End::Found);
                    }
                }
                Ok(None) => return Ok(End::Closed),
                Err(status) => return Err(broken(&args.vm, &status)),
            },
            typed = input.recv(), if typing => match typed {
                Some(Input::Bytes(data)) => {
                    // A failed send only stops the input. The response stream reports why the console ended.
                    let frame = v1::ConsoleInputFrame { data, ..Default::default() };
                    typing = frames.send(frame).await.is_ok();
                }
                Some(Input::Leave) => return Ok(End::Left),
                None => typing = false,
            },
            () = sleep_until(until) => return Ok(End::Passed),
            signal = signals.next() => return Err(signal),
        }
    }
}

/// Writes the guest's output, and returns whether the `--until` text has now appeared.
fn show(
    session: &Session<'_>,
    frame: &v1::ConsoleOutputFrame,
    search: Option<&mut Search>,
) -> Result<bool, Failure> {
    if frame.dropped > 0 {
        session.output.note(&format!("[{} bytes of console output dropped]\r", frame.dropped));
    }
    session.output.bytes(&frame.data)?;
    if !frame.notice.is_empty() {
        session.output.end_line()?;
        session.output.note(&format!("[{}]\r", escape(&frame.notice)));
    }
    Ok(search.is_some_and(|search| search.feed(&frame.data)))
}

fn broken(vm: &str, status: &Status) -> Failure {
    let reason = match CallFailure::of(status) {
        CallFailure::Answered => {
            return Failure::from_status(
                &format!("read the console of VM {vm}"),
                &Subject::Vm(vm.to_owned()),
                status,
            );
        }
        CallFailure::NotConnected(reason)
        | CallFailure::ServerRefused(reason)
        | CallFailure::ClientRefused(reason)
        | CallFailure::NotStarted(reason)
        | CallFailure::Lost(reason) => reason,
    };
    Failure::new(
        Exit::Unreachable,
        format!("lost the connection to the console of VM {vm}: {reason}"),
    )
    .remedy(format!("reconnect with `bell vm console {vm}`"))
}

pub async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// Reads standard input on a separate thread. A terminal read cannot be cancelled, and a thread outside the runtime
/// does not keep the process from exiting.
fn read_stdin(at_terminal: bool) -> mpsc::Receiver<Input> {
    let (sender, receiver) = mpsc::channel(INPUT_MAX);
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = stdin.read(&mut buffer) {
            let mut typed = &buffer[..length];
            // The detach key works only at a terminal, because a pipe may carry any byte.
            let leave = typed.iter().position(|byte| at_terminal && *byte == DETACH_KEY);
            if let Some(end) = leave {
                typed = &typed[..end];
            }
            let bytes = Input::Bytes(typed.to_vec());
            if !typed.is_empty() && sender.blocking_send(bytes).is_err() {
                return;
            }
            if leave.is_some() {
                let _ = sender.blocking_send(Input::Leave);
                return;
            }
        }
    });
    receiver
}
