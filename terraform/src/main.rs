//! The provider for OpenTofu and Terraform: a thin client of the REST API (ADR 0062).
//!
//! ```text
//! tofu --gRPC--> server --> lifecycle --> kinds --> api --REST--> controller
//! ```
#![forbid(unsafe_code)]

mod api;
mod kinds;
mod lifecycle;
mod schema;
mod server;
mod value;
mod vm;

mod plugin {
    tonic::include_proto!("tfplugin6");
}

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::parent_id;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::StreamExt;
use tonic::transport::{Identity, Server, ServerTlsConfig};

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
    let (listener, own) =
        (UnixListener::bind(&socket)?, rcgen::generate_simple_self_signed(["localhost".into()])?);
    let certificate = data_encoding::BASE64_NOPAD.encode(own.cert.der());
    writeln!(std::io::stdout(), "1|6|unix|{}|grpc|{certificate}", socket.display())?;

    let serve = async {
        let connection = listener.accept().await.map(|it| it.0);
        drop((listener, directory));
        let identity = Identity::from_pem(own.cert.pem(), own.signing_key.serialize_pem());
        let service = plugin::provider_server::ProviderServer::new(server::Provider::default());
        let server = Server::builder()
            .tls_config(ServerTlsConfig::new().identity(identity))?
            .add_service(service);
        Ok(server
            .serve_with_incoming(tokio_stream::once(connection).chain(tokio_stream::pending()))
            .await?)
    };
    let orphaned = async {
        while parent_id() == parent {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        result = serve => result,
        () = orphaned => std::process::exit(1),
    }
}
