//! TLS configurations of the ports and of their clients. TLS 1.3 only, ALPN `h2` only.

use std::fmt;
use std::sync::Arc;

use bellwether_types::ClusterId;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use crate::ca::{CaPin, verify_issued};
use crate::csr::KeyAndCsr;
use crate::files::IdentityFiles;
use crate::identity::Role;
use crate::verify::{AnyKeyVerifier, PinVerifier, RoleVerifier};

/// The Raft port serves the other controllers.
pub const RAFT_PORT_ROLES: &[Role] = &[Role::Controller];
/// The agent's port serves controllers.
pub const AGENT_PORT_ROLES: &[Role] = &[Role::Controller];
/// The API port serves all roles; [`crate::RequireRole`] restricts each service.
pub const API_PORT_ROLES: &[Role] = &[Role::Admin, Role::Agent, Role::Controller];

/// Why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("an administrator's certificate cannot serve: use a controller's or an agent's")]
    AdminServes,
    #[error("the join port is served by controllers; the certificate says {0}")]
    JoinRole(Role),
    #[error("build the TLS configuration: {0}")]
    Rustls(#[from] rustls::Error),
    #[error("build the verifier of client certificates: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// Installs ring as the process's crypto provider. Call it first in every `main`; further calls are harmless.
pub fn install_crypto_provider() {
    // An error only means that a provider is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// A server's configuration, and whether it verifies the identities that its clients claim.
///
/// The two are kept together because of the join port. There, any client can put any identity into a self-signed
/// certificate, so a connection must never report an identity.
#[derive(Clone)]
pub struct ServerTls {
    config: Arc<ServerConfig>,
    proven: Option<ClusterId>,
    /// The CAs that client certificates are verified against; empty on the join port.
    cas: Arc<[CertificateDer<'static>]>,
}

impl ServerTls {
    /// The configuration for rustls.
    pub fn config(&self) -> &Arc<ServerConfig> {
        &self.config
    }

    /// The cluster whose CA vouches for the clients; none on the join port.
    pub fn proven_cluster(&self) -> Option<ClusterId> {
        self.proven
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").field("proven", &self.proven).finish_non_exhaustive()
    }
}

/// A value that can be replaced while it is in use, so that a renewed certificate needs no restart. New connections
/// use the new value, and established ones keep theirs.
pub struct Reloadable<T> {
    current: Arc<watch::Sender<T>>,
}

impl<T: Clone> Reloadable<T> {
    pub fn new(value: T) -> Self {
        Self { current: Arc::new(watch::Sender::new(value)) }
    }

    /// Returns the latest value, which new connections should use.
    pub fn current(&self) -> T {
        self.current.borrow().clone()
    }

    /// Replaces the value, also for all clones of this handle.
    pub fn replace(&self, value: T) {
        self.current.send_replace(value);
    }
}

impl Reloadable<ServerTls> {
    /// Waits until the CA that issued the certificate `client` is no longer trusted. `verified_by` is the configuration
    /// that was current at the client's handshake.
    pub(crate) async fn distrusted(self, verified_by: ServerTls, client: CertificateDer<'static>) {
        let is_distrusted = |tls: &ServerTls| {
            !Arc::ptr_eq(&tls.cas, &verified_by.cas)
                && tls.cas.iter().all(|ca| verify_issued(&client, ca).is_err())
        };
        // `self` holds the sender, so this cannot fail.
        let _ = self.current.subscribe().wait_for(is_distrusted).await;
    }
}

impl<T> Clone for Reloadable<T> {
    fn clone(&self) -> Self {
        Self { current: Arc::clone(&self.current) }
    }
}

impl<T: Clone> From<T> for Reloadable<T> {
    fn from(value: T) -> Self {
        Self::new(value)
    }
}

/// The configuration of a port that serves members of the cluster with one of these roles.
pub fn server_config(files: &IdentityFiles, allowed: &[Role]) -> Result<ServerTls, TlsError> {
    if files.role() == Role::Admin {
        return Err(TlsError::AdminServes);
    }
    let roots = Arc::new(roots_of(files)?);
    let chain = WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?;
    let verifier = RoleVerifier { chain, cluster: files.cluster(), allowed: allowed.into() };
    let config = build_server(files, own_chain(files), Arc::new(verifier))?;
    let cas = files.trusted().certificates().cloned().collect();
    Ok(ServerTls { config: Arc::new(config), proven: Some(files.cluster()), cas })
}

/// The configuration of the join port. It accepts any client certificate. The server's chain includes the CA's
/// certificate, so that the joining host can compare it with the key hash in its token.
pub fn join_server_config(files: &IdentityFiles) -> Result<ServerTls, TlsError> {
    if files.role() != Role::Controller {
        return Err(TlsError::JoinRole(files.role()));
    }
    let mut chain = own_chain(files);
    chain.extend(files.trusted().certificates().cloned());
    let config = build_server(files, chain, Arc::new(AnyKeyVerifier { provider: provider() }))?;
    Ok(ServerTls { config: Arc::new(config), proven: None, cas: Arc::new([]) })
}

/// The certificate chain that a server presents. During a CA rotation, a controller with a certificate from the new CA
/// adds a cross-certificate signed by the old CA. Clients that trust only the old CA need it.
fn own_chain(files: &IdentityFiles) -> Vec<CertificateDer<'static>> {
    let cas = files.trusted().oldest_signer().zip(files.ca());
    let link = cas.filter(|(old, own)| old.pin() != own.pin());
    let link = link.and_then(|(old, own)| old.cross_sign(own).ok());
    std::iter::once(files.certificate().clone()).chain(link).collect()
}

/// The configuration of a member that connects to another member.
pub fn client_config(files: &IdentityFiles) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots_of(files)?);
    let config =
        builder.with_client_auth_cert(vec![files.certificate().clone()], files.key_der())?;
    Ok(Arc::new(harden_client(config)))
}

/// The configuration of a joining host, which trusts only the pin in its token.
pub fn join_client_config(pin: CaPin, key: &KeyAndCsr) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = PinVerifier { provider: provider(), pin };
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(vec![key.self_signed()], key.key_der())?;
    Ok(Arc::new(harden_client(config)))
}

fn build_server(
    files: &IdentityFiles,
    chain: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, files.key_der())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Disable session resumption. A resumed session skips the certificate check, so session tickets would keep an
    // expired certificate usable.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

fn harden_client(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    config
}

pub(crate) fn roots_of(files: &IdentityFiles) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for ca in files.trusted().certificates() {
        roots.add(ca.clone())?;
    }
    Ok(roots)
}

/// The crypto provider for all TLS in Bellwether.
#[allow(
    deprecated,
    reason = "ring has no post-quantum algorithms, and is the only provider that we link"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
