//! The gateway's threads. They have the ordinary priority, so that TLS, JSON and lists never delay the
//! controller's runtime, which renews leases.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use crate::{Api, Gateway};

pub const THREADS: usize = 2;

/// A runtime that may be dropped from a task of another runtime. Dropping it aborts its tasks.
pub struct WebRuntime(Option<Runtime>);

impl WebRuntime {
    pub fn start() -> std::io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.thread_name("web").worker_threads(THREADS).max_blocking_threads(THREADS);
        Ok(Self(Some(builder.enable_all().build()?)))
    }

    /// Serves a port until this runtime is dropped. New connections use the current value of `tls`.
    pub fn serve(
        &self,
        gateway: Arc<Gateway>,
        listener: std::net::TcpListener,
        tls: watch::Receiver<Arc<ServerConfig>>,
    ) -> std::io::Result<()> {
        let _entered = self.0.as_ref().map(Runtime::enter);
        listener.set_nonblocking(true)?;
        tokio::spawn(gateway.serve(TcpListener::from_std(listener)?, tls));
        Ok(())
    }
}

impl Drop for WebRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Wraps `api` so that its calls run on the caller's threads, but create their tasks and connections on the runtime
/// `home`. A web request may open a connection to the leader that lease renewals later reuse, and those must not depend
/// on the gateway's threads.
pub fn at_home(api: Api, home: Handle) -> Api {
    Api::new(tower::service_fn(move |request| {
        let (api, home) = (api.clone(), home.clone());
        async move {
            let mut call = pin!(api.oneshot(request));
            let response = std::future::poll_fn(|context| {
                let _entered = home.enter();
                call.as_mut().poll(context)
            });
            let Ok(response) = response.await;
            Ok(response.map(|body| Body::new(BodyAtHome { body, home })))
        }
    }))
}

struct BodyAtHome {
    body: Body,
    home: Handle,
}

impl http_body::Body for BodyAtHome {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, home } = self.get_mut();
        let _entered = home.enter();
        Pin::new(body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
