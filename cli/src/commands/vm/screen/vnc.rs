//! `bell vm vnc`: passes the connections of local viewers on to the cluster.
//!
//! ```text
//!   viewer --handshake with the password--> bell --handshake without one, over TLS--> controller
//!   viewer <------------------ everything from ClientInit on, unchanged ------------> controller
//! ```

use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::time::Duration;

use bellwether_member::CallFailure;
use bellwether_proto::v1;
use bellwether_screen::rfb::{self, Challenge, Handshake, RfbError};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::password::Password;
use crate::args::VncArgs;
use crate::client::{Cluster, Screens};
use crate::commands::Session;
use crate::console::{Signals, sleep_until};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

const PORTS: RangeInclusive<u16> = 5900..=5999;
const WRONG_PASSWORDS_MAX: u32 = 10;
/// The maximum number of connections that have not given the password yet. Further connections have to wait.
const LOGINS_MAX: usize = 32;
/// The login timeout is long, because viewers prompt their users for the password in the middle of the handshake.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The controller's part of the handshake: its version, one security type, and the result.
const HANDSHAKE_REPLY_BYTES: usize = 12 + 2 + 4;
const READ_BYTES: usize = 4096;

pub async fn serve(session: &Session<'_>, args: &VncArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let vm = args.vm.as_str();
    let output = session.output;
    // Take a screenshot before listening, so that an error that would affect every viewer is reported at once.
    super::picture(&cluster, &opening(vm), vm).await?;
    let listener = listen(args.port).await?;
    let mut signals = Signals::new()?;
    let password = Password::random();
    announce(session, vm, &listener, &password)?;
    let mut listener = Some(listener);
    let mut logins = FuturesUnordered::new();
    let mut viewers = FuturesUnordered::new();
    let mut wrong_passwords = 0;
    while listener.is_some() || !viewers.is_empty() {
        tokio::select! {
            socket = accept(listener.as_ref()), if logins.len() < LOGINS_MAX => {
                logins.push(tokio::time::timeout(LOGIN_TIMEOUT, log_in(socket?, password.challenge())));
            }
            Some(login) = logins.next() => match login {
                Ok(Ok(Ok(socket))) => viewers.push(relay(session, &cluster, vm, socket)),
                Ok(Ok(Err(error))) => {
                    output.warning(&format!("Refused a viewer: {error}"));
                    wrong_passwords += u32::from(error == RfbError::Password);
                }
                // The viewer has disconnected or timed out.
                Ok(Err(_)) | Err(_) => {}
            },
            Some(ended) = viewers.next() => match ended {
                Ok(()) => output.note("A viewer has disconnected."),
                Err(failure) if matches!(failure.exit, Exit::Forbidden | Exit::NotFound) => return Err(failure),
                Err(failure) => output.failure(&failure),
            },
            _ = signals.next() => return Ok(()),
            () = sleep_until(cluster.deadline()) => return Ok(()),
        }
        if wrong_passwords >= WRONG_PASSWORDS_MAX && listener.take().is_some() {
            logins.clear();
            output.warning("Too many wrong passwords; no more viewers are accepted.");
        }
    }
    Err(Failure::new(Exit::Refused, format!("{WRONG_PASSWORDS_MAX} wrong passwords were given"))
        .remedy("run the command again for a new password"))
}

fn opening(vm: &str) -> String {
    format!("open the screen of VM {vm}")
}

async fn listen(port: Option<u16>) -> Result<TcpListener, Failure> {
    let mut problem = String::new();
    for port in port.map_or(PORTS, |port| port..=port) {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => problem = format!("cannot listen on 127.0.0.1:{port}: {error}"),
        }
    }
    Err(Failure::new(Exit::Refused, problem).remedy("choose another port with --port"))
}

fn announce(
    session: &Session<'_>,
    vm: &str,
    listener: &TcpListener,
    password: &Password,
) -> Result<(), Failure> {
    let address = listener.local_addr().map_err(cannot_accept)?;
    let host = address.ip();
    let port = address.port();
    let password = password.text();
    let json = json!({ "vm": vm, "address": host.to_string(), "port": port, "password": password });
    session.output.result(&json, || format!("Address:  {address}\nPassword: {password}"))?;
    session.output.note(&format!(
        "Connect a VNC viewer, such as `vncviewer {host}::{port}`; press Ctrl-C to stop."
    ));
    Ok(())
}

fn cannot_accept(error: io::Error) -> Failure {
    Failure::new(Exit::Refused, format!("cannot accept viewers: {error}"))
}

async fn accept(listener: Option<&TcpListener>) -> Result<TcpStream, Failure> {
    match listener {
        Some(listener) => listener.accept().await.map(|(socket, _)| socket).map_err(cannot_accept),
        None => std::future::pending().await,
    }
}

/// Returns the socket of a viewer that knows the password.
async fn log_in(
    mut socket: TcpStream,
    challenge: Challenge,
) -> io::Result<Result<TcpStream, RfbError>> {
    socket.set_nodelay(true)?;
    socket.write_all(rfb::VERSION).await?;
    let mut handshake = Handshake::new(Some(challenge));
    while !handshake.is_done() {
        let mut message = vec![0; handshake.expected_bytes()];
        let mut reply = Vec::new();
        socket.read_exact(&mut message).await?;
        let step = handshake.step(&message, &mut reply);
        let written = socket.write_all(&reply).await;
        // Report a wrong password even if the write failed because the viewer has disconnected.
        if let Err(error) = step {
            return Ok(Err(error));
        }
        written?;
    }
    Ok(Ok(socket))
}

async fn relay(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &str,
    mut socket: TcpStream,
) -> Result<(), Failure> {
    let (requests, mut replies) = open(cluster, vm).await?;
    session.output.note("A viewer has connected.");
    let (mut from_viewer, mut to_viewer) = socket.split();
    let send = async move {
        let mut buffer = [0; READ_BYTES];
        while let Ok(length @ 1..) = from_viewer.read(&mut buffer).await {
            let input = v1::VncInput { vm: String::new(), data: buffer[..length].to_vec() };
            let _replies_say_why = requests.send(input).await;
        }
        // Close the request stream. The controller then delivers the last keys, and ends the reply stream.
        drop(requests);
        std::future::pending().await
    };
    let receive = async {
        let mut handshake_bytes = HANDSHAKE_REPLY_BYTES;
        while let Some(reply) = replies.message().await.map_err(|status| broken(vm, &status))? {
            if !reply.notice.is_empty() {
                session.output.note(&format!("[{}]", escape(&reply.notice)));
            }
            let (skipped, data) = reply.data.split_at(handshake_bytes.min(reply.data.len()));
            handshake_bytes -= skipped.len();
            let _reading_ends_too = to_viewer.write_all(data).await;
        }
        Ok(())
    };
    tokio::select! {
        ended = receive => ended,
        ended = send => ended,
    }
}

async fn open(
    cluster: &Cluster,
    vm: &str,
) -> Result<(mpsc::Sender<v1::VncInput>, Streaming<v1::VncOutput>), Failure> {
    let call = async |mut client: Screens| {
        let (requests, queue) = mpsc::channel(1);
        let data = [&rfb::VERSION[..], &[rfb::SECURITY_NONE]].concat();
        let _has_room = requests.try_send(v1::VncInput { vm: vm.to_owned(), data });
        let response = client.vnc(ReceiverStream::new(queue)).await?;
        Ok(response.map(|replies| (requests, replies)))
    };
    cluster.query(&opening(vm), &Subject::Vm(vm.to_owned()), call).await
}

fn broken(vm: &str, status: &Status) -> Failure {
    match CallFailure::of(status) {
        CallFailure::Answered => {
            let what = format!("show the screen of VM {vm}");
            Failure::from_status(&what, &Subject::Vm(vm.to_owned()), status)
        }
        _ => {
            Failure::new(Exit::Unreachable, format!("lost the connection to the screen of VM {vm}"))
                .remedy("connect the viewer again")
        }
    }
}
