//! The point of a running VM: one `TakePoint` call, and the NBD connections that read it.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bellwether_nbd::Client;
use bellwether_proto::v1::capture_client::CaptureClient;
use bellwether_proto::v1::point_reply::Kind as Reply;
use bellwether_proto::v1::point_request::Kind as Request;
use bellwether_proto::v1::{self, PointReply, PointRequest};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::failure::{Failure, Result, cancelled};
use crate::link::Link;
use crate::vmm;

/// The capacity of the request queue. The call has at most three requests (`Freeze`, `Cut` and `Resume`), so sending
/// never waits.
const REQUESTS_MAX: usize = 3;
/// How long the VMM may take to end the `TakePoint` call, or to say why a read has failed.
const FINAL_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of one read. A VMM that is frozen, or whose storage hangs, must not block a mover indefinitely.
const READ_MAX: Duration = Duration::from_secs(120);

/// A point-in-time view of a running VM's disks. Dropping it ends the point, which resumes and thaws the guest.
pub struct Point<'a> {
    link: &'a Link,
    client: CaptureClient<Channel>,
    requests: Option<mpsc::Sender<PointRequest>>,
    replies: Option<Streaming<PointReply>>,
    is_held: bool,
    nbd_socket: String,
}

impl<'a> Point<'a> {
    pub fn connect(socket: &str, link: &'a Link) -> Result<Self> {
        let (client, nbd_socket) = (link.wait(vmm::connect(socket))?, String::new());
        Ok(Self { link, client, requests: None, replies: None, is_held: false, nbd_socket })
    }

    pub fn freeze(&mut self) -> Result<v1::Consistency> {
        match self.ask(vec![Request::Freeze(<_>::default())])? {
            Reply::Frozen(consistency) => Ok(consistency),
            _ => Err(out_of_turn()),
        }
    }

    /// Asks the VMM to take the point. If `cut.hold` is set, the guest stays paused afterwards. Otherwise `Resume` is
    /// sent in the same batch, so that the guest resumes without waiting for the leader.
    pub fn cut(&mut self, cut: v1::CutPoint) -> Result<()> {
        self.is_held = cut.hold;
        let mut requests = vec![Request::Cut(cut)];
        if !self.is_held {
            requests.push(Request::Resume(<_>::default()));
        }
        match self.ask(requests)? {
            Reply::Cut(_) => Ok(()),
            _ => Err(out_of_turn()),
        }
    }

    pub fn resume(&mut self) -> Result<v1::PointReady> {
        let mut requests = Vec::new();
        if self.is_held {
            requests.push(Request::Resume(<_>::default()));
        }
        let Reply::Ready(ready) = self.ask(requests)? else {
            return Err(out_of_turn());
        };
        self.nbd_socket.clone_from(&ready.nbd_socket);
        Ok(ready)
    }

    pub fn open(&mut self, slot: u32) -> Result<Client<UnixStream>> {
        let opened = bellwether_broker::fs::connect(&self.nbd_socket).and_then(|stream| {
            stream.set_read_timeout(Some(READ_MAX))?;
            Client::connect(stream, &format!("disk-{slot}"))
        });
        opened.map_err(|error| self.explain(&error))
    }

    pub fn read(
        &mut self,
        export: &mut Client<UnixStream>,
        at: u64,
        into: &mut [u8],
    ) -> Result<()> {
        export.read(at, into).map_err(|error| self.explain(&error))
    }

    /// Ends the point. Fails if the VMM has abandoned it.
    pub fn end(mut self) -> Result<()> {
        self.requests = None;
        self.last_word()
    }

    /// Sends requests to the VMM, and returns its next reply. The first use starts the `TakePoint` call.
    fn ask(&mut self, requests: Vec<Request>) -> Result<Reply> {
        let mut unsent = None;
        let sender = self.requests.get_or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
            unsent = Some(ReceiverStream::new(receiver));
            sender
        });
        for request in requests {
            // Ignore a send error: if the call has ended, its reply stream says why.
            let _ = sender.try_send(PointRequest { kind: Some(request) });
        }
        self.link.wait(async {
            if let Some(stream) = unsent {
                let call = self.client.take_point(stream).await;
                self.replies = Some(call.map_err(vmm::failed)?.into_inner());
            }
            let replies = self.replies.as_mut().ok_or_else(cancelled)?;
            let reply = replies.message().await.map_err(vmm::failed)?;
            reply.ok_or_else(|| vmm::lost("it ended the point"))?.kind.ok_or_else(out_of_turn)
        })
    }

    fn last_word(&mut self) -> Result<()> {
        let Some(replies) = &mut self.replies else { return Ok(()) };
        self.link.wait(async {
            let last = timeout(FINAL_REPLY_TIMEOUT, replies.message()).await;
            last.unwrap_or(Ok(None)).map(drop).map_err(vmm::failed)
        })
    }

    /// NBD reports only error numbers, so get the reason from the gRPC call.
    fn explain(&mut self, error: &io::Error) -> Failure {
        self.last_word().err().unwrap_or_else(|| {
            Failure(Status::aborted(format!("the VMM did not deliver the disk's data ({error})")))
        })
    }
}

fn out_of_turn() -> Failure {
    Failure(Status::internal("the VMM's reply does not match the request"))
}
