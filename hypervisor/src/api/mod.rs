//! The control service of one VMM, on a unix socket of mode 0600.

mod capture;
mod console;
mod convert;
mod fill;
mod guest;
mod keys;
mod point;
mod pre_copy;
mod screen;
mod seats;
mod service;
mod socket;
mod standby;
mod usage;

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_proto::v1::capture_server::CaptureServer;
use bellwether_proto::v1::guest_server::GuestServer;
use bellwether_proto::v1::vmm_keys_server::VmmKeysServer;
use bellwether_proto::v1::vmm_server::VmmServer;
use bellwether_proto::v1::vmm_standby_server::VmmStandbyServer;
use bellwether_proto::v1::vmm_usage_server::VmmUsageServer;
use tokio::sync::oneshot;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use crate::driver::Handle;
pub use pre_copy::to_pieces;
pub use socket::{SocketError, bind, connect, remove};

/// How long an open connection may delay the end of the process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// A bound socket. Its file is removed on drop.
pub struct Listener {
    listener: tokio::net::UnixListener,
    path: SocketFile,
    /// A second socket that serves only `Capture`, so that a data mover cannot control the VM.
    for_movers: Option<tokio::net::UnixListener>,
}

struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        socket::remove(&self.0);
    }
}

impl Listener {
    /// Binds the socket on which a backup point is served, at `path`. Must be called inside a tokio runtime.
    fn bind(path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { operation: "bind", path: path.into(), source };
        let socket = if bellwether_broker::is_jailed() {
            bellwether_broker::host::listen(path).map_err(failed)?
        } else {
            socket::bind(path)?
        };
        Self::new(socket, path)
    }

    /// Wraps a socket that is bound to `path`. Must be called inside a tokio runtime.
    pub fn new(socket: UnixListener, path: &Path) -> Result<Self, SocketError> {
        let listener = tokio::net::UnixListener::from_std(socket);
        let failed = |source| SocketError::Io { operation: "serve", path: path.into(), source };
        let listener = listener.map_err(failed)?;
        Ok(Self { listener, path: SocketFile(path.to_path_buf()), for_movers: None })
    }

    /// Adds the socket for data movers, if there is one. Must be called inside a tokio runtime.
    pub fn with_movers(self, socket: Option<UnixListener>) -> std::io::Result<Self> {
        let for_movers = socket.map(tokio::net::UnixListener::from_std).transpose()?;
        Ok(Self { for_movers, ..self })
    }

    /// Serves until `ended` fires and the pending replies have been sent, then removes the socket.
    pub async fn serve(
        self,
        handle: Handle,
        ended: oneshot::Receiver<String>,
    ) -> Result<(), tonic::transport::Error> {
        let service = service::Service::new(handle, self.path.0.with_extension("nbd"));
        let (finish, mut finished) = oneshot::channel();
        let until = async move {
            let _driver_gone = ended.await;
            let _server_gone = finish.send(());
        };
        let capture = CaptureServer::new(service.clone())
            .max_decoding_message_size(capture::REQUEST_BYTES_MAX);
        if let Some(listener) = self.for_movers {
            // This server is never stopped; it runs until the process exits.
            let incoming = UnixListenerStream::new(listener);
            tokio::spawn(
                Server::builder().add_service(capture.clone()).serve_with_incoming(incoming),
            );
        }
        let server = Server::builder()
            .add_service(VmmServer::new(service.clone()))
            .add_service(capture)
            .add_service(VmmStandbyServer::new(service.clone()))
            .add_service(GuestServer::new(service))
            .add_service(VmmKeysServer::new(keys::KeysService))
            .add_service(VmmUsageServer::new(usage::UsageService))
            .serve_with_incoming_shutdown(UnixListenerStream::new(self.listener), until);
        tokio::pin!(server);
        tokio::select! {
            outcome = &mut server => outcome,
            _ = &mut finished => {
                // A console that stays open does not keep the process alive.
                tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await.unwrap_or(Ok(()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1::capture_client::CaptureClient;
    use bellwether_proto::v1::vmm_client::VmmClient;
    use bellwether_proto::v1::{CountWritesRequest, StatusRequest};
    use tonic::Code;

    use super::*;
    use crate::driver::Driver;

    #[tokio::test]
    async fn the_socket_for_movers_serves_only_capture() {
        let directory = tempfile::tempdir().unwrap();
        let [api, movers] = ["api.sock", "api.cap"].map(|name| directory.path().join(name));
        let listener = Listener::new(bind(&api).unwrap(), &api).unwrap();
        let listener = listener.with_movers(Some(bind(&movers).unwrap())).unwrap();
        let (_, _, handle) = Driver::new(None);
        let (_running, ended) = oneshot::channel();
        tokio::spawn(listener.serve(handle, ended));

        let channel = connect(&movers).await.unwrap();
        let status = VmmClient::new(channel.clone()).status(StatusRequest::default()).await;
        assert_eq!(status.unwrap_err().code(), Code::Unimplemented);
        let counted = CaptureClient::new(channel).count_writes(CountWritesRequest {}).await;
        assert_ne!(counted.err().map(|it| it.code()), Some(Code::Unimplemented));
    }
}
