//! The provider's process: the handshake with the `tofu` or `terraform` that starts it, and its end.
#![forbid(unsafe_code)]

mod shutdown {
    tonic::include_proto!("plugin");
}

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::parent_id;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use terraform_provider_bellwether::plugin::provider_server::ProviderServer;
use terraform_provider_bellwether::server::Provider;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use self::shutdown::Nothing;
use self::shutdown::grpc_controller_server::{GrpcController, GrpcControllerServer};

struct Shutdown(Arc<Notify>);

#[tonic::async_trait]
impl GrpcController for Shutdown {
    async fn shutdown(&self, _: Request<Nothing>) -> Result<Response<Nothing>, Status> {
        self.0.notify_one();
        Ok(Response::new(Nothing {}))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    ensure!(
        std::env::var_os("TF_PLUGIN_MAGIC_COOKIE").is_some(),
        "this is a plugin, which `tofu` or `terraform` starts; see howto/terraform.md in the manual"
    );
    // After Ctrl-C, the parent waits for the results of the changes under way, and records them.
    let (_ignored, parent) = (signal(SignalKind::interrupt())?, parent_id());
    // The parent's certificate has a curve that ring lacks, so a private directory keeps other users out instead.
    let directory =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
    let socket = directory.path().join("plugin");
    // The parent closes a connection that has been idle for 30 minutes, and connects again for its next call.
    let connections = UnixListenerStream::new(UnixListener::bind(&socket)?);
    let own = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let certificate = data_encoding::BASE64_NOPAD.encode(own.cert.der());
    writeln!(std::io::stdout(), "1|6|unix|{}|grpc|{certificate}", socket.display())?;

    let identity = Identity::from_pem(own.cert.pem(), own.signing_key.serialize_pem());
    let dismissal = Arc::new(Notify::new());
    let server = Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity))?
        .add_service(ProviderServer::new(Provider::default()))
        .add_service(GrpcControllerServer::new(Shutdown(Arc::clone(&dismissal))));
    let orphaned = async {
        while parent_id() == parent {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        result = server.serve_with_incoming_shutdown(connections, dismissal.notified()) => return Ok(result?),
        () = orphaned => {}
    }
    // A return would wait for the changes under way, whose results nobody can record.
    drop(directory);
    std::process::exit(1)
}
