//! The jailer's side of the broker. Every request is treated as hostile.

use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::wire::{self, WireError};
use crate::{Grants, Service};

/// The most channels that one child may have. Each channel costs the jailer a thread.
pub(crate) const CHANNELS_MAX: usize = 256;

/// The server half of a service. It is called on several threads.
pub trait Serve: Send + Sync {
    /// The service's request. Requests and replies are encoded by position: add variants only at the end, and change
    /// none.
    type Request: DeserializeOwned;
    type Reply: Serialize;

    fn serve(
        &self,
        grants: &Grants,
        request: Self::Request,
        fds: Vec<OwnedFd>,
    ) -> io::Result<(Self::Reply, Vec<OwnedFd>)>;
}

/// The error for a request that the grants do not cover.
pub fn refused(what: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, format!("the jail does not allow {what}"))
}

type Encoded = io::Result<(Vec<u8>, Vec<OwnedFd>)>;
type Handler = Box<dyn Fn(&Grants, &[u8], Vec<OwnedFd>) -> Encoded + Send + Sync>;

/// The services of one jailer.
pub struct Server {
    grants: PathBuf,
    handlers: Vec<(Service, Handler)>,
    prepare_thread: fn(),
}

impl Server {
    /// The grants are read from this file for every request, so the agent can change them at any time. Each
    /// channel's thread calls `prepare_thread` first.
    pub fn new(grants: PathBuf, prepare_thread: fn()) -> Self {
        Self { grants, handlers: Vec::new(), prepare_thread }
    }

    #[must_use]
    pub fn with<S: Serve + 'static>(mut self, service: Service, half: Arc<S>) -> Self {
        let handler = move |grants: &Grants, request: &[u8], fds| {
            let (reply, fds) = half.serve(grants, wire::decode(request)?, fds)?;
            Ok((wire::encode(&Ok::<_, WireError>(reply))?, fds))
        };
        self.handlers.push((service, Box::new(handler)));
        self
    }

    /// Hands out channels (sockets that each carry one call at a time) until the jailed process closes `root`.
    pub fn run(self: Arc<Self>, root: &UnixStream) -> io::Result<()> {
        loop {
            wire::receive_bytes(root, 0)?;
            match self.open_channel() {
                Ok(theirs) => wire::send(root, &Ok::<_, WireError>(()), &[theirs.as_fd()])?,
                Err(error) => wire::send(root, &Err::<(), _>(WireError::from(error)), &[])?,
            }
        }
    }

    fn open_channel(self: &Arc<Self>) -> io::Result<UnixStream> {
        // Each channel's thread holds one reference to the server, so the reference count limits the channels.
        if Arc::strong_count(self) > CHANNELS_MAX {
            return Err(refused("more channels"));
        }
        let ((ours, theirs), server) = (UnixStream::pair()?, Arc::clone(self));
        thread::Builder::new().name("broker".into()).spawn(move || server.answer_all(&ours))?;
        Ok(theirs)
    }

    fn answer_all(&self, channel: &UnixStream) -> io::Result<()> {
        (self.prepare_thread)();
        loop {
            let (request, fds) = wire::receive_bytes(channel, wire::REQUEST_BYTES_MAX)?;
            match self.answer(&request, fds) {
                Ok((reply, fds)) => {
                    let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
                    wire::send_bytes(channel, &reply, &fds)?;
                }
                Err(error) => wire::send(channel, &Err::<(), _>(WireError::from(error)), &[])?,
            }
        }
    }

    fn answer(&self, request: &[u8], fds: Vec<OwnedFd>) -> Encoded {
        let (service, request) =
            postcard::take_from_bytes::<Service>(request).map_err(io::Error::other)?;
        let found = self.handlers.iter().find(|(served, _)| *served == service);
        let (_, handler) = found.ok_or_else(|| refused(format_args!("the service {service:?}")))?;
        handler(&Grants::load(&self.grants)?, request, fds)
    }
}
