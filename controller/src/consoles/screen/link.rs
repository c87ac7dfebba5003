//! The screen stream of one VMM, through its agent.

use std::time::Duration;

use bellwether_core::{Node, Runner};
use bellwether_proto::v1;
use bellwether_proto::v1::host_screens_client::HostScreensClient;
use bellwether_proto::v1::screen_input::Input;
use bellwether_screen::Framebuffer;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::{Needs, Screen, internal};
use crate::base::agents;
use crate::base::error::Error;
use crate::base::links::Use;
use crate::base::rpc::Incoming;

/// How many input messages may be queued for the connection.
const QUEUE: usize = 16;
/// How long an agent may take to open the stream, and to pass input on.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Link {
    pub runner: Runner,
    pub up: mpsc::Sender<v1::ScreenUp>,
    pub down: Incoming<v1::ScreenFrame>,
}

pub fn message(input: v1::ScreenInput) -> v1::ScreenUp {
    v1::ScreenUp { order: None, input: Some(input) }
}

async fn in_time<T>(work: impl Future<Output = Result<T, impl Into<Error>>>) -> Result<T, Error> {
    let late = |_| Error::unavailable("the node does not answer");
    timeout(ANSWER_TIMEOUT, work).await.map_err(late)?.map_err(Into::into)
}

fn ended() -> Error {
    Error::unavailable("the connection to the VM has ended")
}

impl Link {
    pub async fn connect(screen: &Screen, runner: Runner, node: &Node) -> Result<Self, Error> {
        let controller = &screen.controller;
        let term = controller.raft.status().term;
        let order = Some(agents::order(term, None, screen.id, runner.epoch, node)?);
        let (up, requests) = mpsc::channel(QUEUE);
        let _has_room = up.try_send(v1::ScreenUp { order, input: None });
        let channel = controller.links.host(node, Use::Bulk).map_err(Error::unavailable)?;
        let mut agent = HostScreensClient::new(channel);
        let down = in_time(agent.relay_screen(ReceiverStream::new(requests))).await?;
        Ok(Self { runner, up, down: down.into_inner().into() })
    }

    /// Connects, and fetches the whole framebuffer if the request needs the display.
    pub async fn open(
        screen: &Screen,
        runner: Runner,
        node: &Node,
    ) -> Result<(Self, Framebuffer), Error> {
        let mut link = Self::connect(screen, runner, node).await?;
        let picture = match screen.needs {
            Needs::Display => in_time(link.picture()).await?,
            Needs::Keyboard => Framebuffer::default(),
        };
        Ok((link, picture))
    }

    async fn picture(&mut self) -> Result<Framebuffer, Error> {
        let input = Some(Input::Frame(v1::FrameRequest { full: true }));
        self.send(v1::ScreenInput { input }).await?;
        let mut picture = Framebuffer::default();
        while !picture.is_whole() {
            picture.apply(&self.down.message().await?.ok_or_else(ended)?).map_err(internal)?;
        }
        Ok(picture)
    }

    pub async fn send(&self, input: v1::ScreenInput) -> Result<(), Error> {
        in_time(async { self.up.send(message(input)).await.map_err(|_| ended()) }).await
    }

    /// Ends the stream, and waits until the guest has received all input.
    pub async fn finish(self) -> Result<(), Error> {
        let Self { up, mut down, .. } = self;
        drop(up);
        in_time(async {
            while down.message().await?.is_some() {}
            Ok::<_, Error>(())
        })
        .await
    }
}
