//! A VNC session. The controller itself speaks the VNC protocol (RFB), so the viewer stays connected while the VM
//! changes its runner.
//!
//! ```text
//!   linked --the stream ends, or the VM leaves its runner--> unlinked --it runs again--> linked
//!                                                                \--it stays stopped--> a notice, and the end
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use bellwether_core::Runner;
use bellwether_proto::v1;
use bellwether_screen::rfb::Server;
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;

use super::link::{Link, message};
use super::{Next, RETRY_PAUSE, Screen, internal};
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::rpc::Incoming;

type Output = Result<v1::VncOutput, Error>;

/// How many parts of screen updates may be queued for a slow viewer.
const QUEUE: usize = 2;
/// The most input events that are queued for the guest. While the queue is full, nothing is read from the viewer.
const INPUTS_MAX: usize = 1024;
/// How long a session stays open after its VM has stopped, because a reboot is a stop followed by a separate start.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// Starts a VNC session. `data` is the payload of the viewer's first message.
pub async fn attach(
    screen: Screen,
    data: Vec<u8>,
    viewer: Incoming<v1::VncInput>,
) -> Result<BoxStream<v1::VncOutput>, Error> {
    let (link, picture) = screen.open(None).await?;
    let server = Server::new(&screen.name, picture);
    let (output, replies) = mpsc::channel(QUEUE);
    let session = Session {
        screen,
        viewer: Some(viewer),
        output: output.clone(),
        last: link.runner.clone(),
        link: Some(link),
        inputs: VecDeque::new(),
        frame_request: None,
        retry_at: Instant::now(),
        stopped_at: None,
    };
    tokio::spawn(async move {
        let ended = tokio::select! {
            () = output.closed() => return,
            ended = session.run(server, data) => ended,
        };
        if let Err(error) = ended {
            let _viewer_gone = output.send(Err(error)).await;
        }
    });
    Ok(Box::pin(ReceiverStream::new(replies)))
}

struct Session {
    screen: Screen,
    /// The viewer's input stream; `None` once it has ended.
    viewer: Option<Incoming<v1::VncInput>>,
    output: mpsc::Sender<Output>,
    link: Option<Link>,
    /// The runner that the session is connected to, or was last connected to.
    last: Runner,
    /// Keys and pointer events that have not been passed on.
    inputs: VecDeque<v1::ScreenInput>,
    frame_request: Option<v1::ScreenInput>,
    retry_at: Instant,
    /// When the session first saw that the VM had stopped and that there was no runner to reconnect to.
    stopped_at: Option<Instant>,
}

enum Event {
    FromViewer(Option<v1::VncInput>),
    RoomForViewer(OwnedPermit<Output>),
    /// A frame from the VMM; `None` if the link has ended.
    FromVmm(Option<v1::ScreenFrame>),
    RoomForVmm(OwnedPermit<v1::ScreenUp>),
    Retry,
}

impl Session {
    async fn run(mut self, mut server: Server, data: Vec<u8>) -> Result<(), Error> {
        let mut states = self.screen.controller.raft.watch_state();
        self.receive(&mut server, &data).await?;
        while self.viewer.is_some() || !self.inputs.is_empty() {
            let takes_input = self.check_link();
            if self.link.is_some() && self.frame_request.is_none() {
                self.frame_request = server.frame_request();
            }
            let can_pass = self.frame_request.is_some() || (takes_input && !self.inputs.is_empty());
            let event = tokio::select! {
                input = read(&mut self.viewer), if self.inputs.len() < INPUTS_MAX => Event::FromViewer(input?),
                Ok(room) = self.output.clone().reserve_owned(), if server.has_output() => Event::RoomForViewer(room),
                event = link_event(&mut self.link, can_pass, self.retry_at) => event,
                Ok(()) = states.changed() => continue,
            };
            match event {
                Event::FromViewer(Some(input)) => self.receive(&mut server, &input.data).await?,
                Event::FromViewer(None) => self.viewer = None,
                Event::RoomForViewer(room) => server = encode(server, room).await?,
                Event::FromVmm(Some(part)) => server.apply(&part).map_err(internal)?,
                Event::FromVmm(None) => self.link = None,
                Event::RoomForVmm(room) => {
                    if let Some(input) =
                        self.frame_request.take().or_else(|| self.inputs.pop_front())
                    {
                        room.send(message(input));
                    }
                }
                Event::Retry => {
                    if !self.reconnect(&mut server).await {
                        break;
                    }
                }
            }
        }
        if let Some(link) = self.link.take() {
            // Wait until the guest has received all input, because a script may close its connection right after its
            // last key.
            let _finished = link.finish().await;
        }
        Ok(())
    }

    async fn receive(&mut self, server: &mut Server, data: &[u8]) -> Result<(), Error> {
        match server.receive(data) {
            Ok(inputs) => {
                self.inputs.extend(inputs);
                Ok(())
            }
            Err(error) => {
                // Send the viewer the reply that explains the failed handshake.
                self.send(v1::VncOutput { data: server.output(), notice: String::new() }).await;
                Err(Error::invalid(error.to_string()))
            }
        }
    }

    /// Drops the connection to the VM's runner if the VM has left that runner, and discards queued input if the guest
    /// has ended. Returns whether input can be sent.
    fn check_link(&mut self) -> bool {
        let takes_input = self.screen.takes_input(&self.last);
        if takes_input.is_none() {
            self.link = None;
            if matches!(self.screen.next(Some(&self.last)), Next::End(_)) {
                self.inputs.clear();
            }
        }
        takes_input == Some(true)
    }

    /// Tries once to link to the VM's runner. Returns whether the session continues.
    async fn reconnect(&mut self, server: &mut Server) -> bool {
        match self.screen.next(None) {
            Next::End(reason) => {
                if self.stopped_at.get_or_insert_with(Instant::now).elapsed() >= STOP_GRACE {
                    self.notify(&reason).await;
                    return false;
                }
            }
            Next::Wait => self.stopped_at = None,
            Next::Connect(runner, node) => {
                if let Ok(link) = Link::connect(&self.screen, runner, &node).await {
                    if link.runner.node != self.last.node {
                        self.notify(&format!("VM {} now runs on {}", self.screen.name, node.name))
                            .await;
                    }
                    server.restart_frames();
                    (self.last, self.frame_request, self.stopped_at) =
                        (link.runner.clone(), None, None);
                    self.link = Some(link);
                }
            }
        }
        self.retry_at = Instant::now() + RETRY_PAUSE;
        true
    }

    async fn notify(&self, notice: &str) {
        let Screen { controller, scope, name, .. } = &self.screen;
        let notice = scope.censor(&controller.state(), notice, name);
        self.send(v1::VncOutput { data: Vec::new(), notice }).await;
    }

    async fn send(&self, output: v1::VncOutput) {
        let _viewer_gone = self.output.send(Ok(output)).await;
    }
}

/// Waits for the viewer's next message. If `viewer` is `None`, its stream has already ended, and this function waits
/// forever.
async fn read(viewer: &mut Option<Incoming<v1::VncInput>>) -> Result<Option<v1::VncInput>, Error> {
    match viewer {
        Some(stream) => stream.message().await,
        None => std::future::pending().await,
    }
}

async fn link_event(link: &mut Option<Link>, wants_room: bool, retry_at: Instant) -> Event {
    let Some(Link { up, down, .. }) = link else {
        sleep_until(retry_at).await;
        return Event::Retry;
    };
    tokio::select! {
        part = down.message() => Event::FromVmm(part.ok().flatten()),
        Ok(room) = up.clone().reserve_owned(), if wants_room => Event::RoomForVmm(room),
    }
}

/// Compresses on another thread, so that viewers cannot delay Raft or the renewal of leases.
async fn encode(mut server: Server, room: OwnedPermit<Output>) -> Result<Server, Error> {
    let work = move || {
        room.send(Ok(v1::VncOutput { data: server.output(), notice: String::new() }));
        server
    };
    tokio::task::spawn_blocking(work).await.map_err(internal)
}
