//! Certificates, roles and TLS configuration of a cluster.
//!
//! A cluster has one certificate authority ([`Ca`]), or two during a rotation ([`TrustedCas`]). Each certificate
//! names its holder in its URI SAN ([`Identity`]): the cluster, the role, the ID and the name. Only the web port
//! listens without mutual TLS, and each port knows the roles it serves:
//!
//! ```text
//! port    client certificates           refused where
//! raft    controller                    in the handshake (RAFT_PORT_ROLES)
//! agent   controller                    in the handshake (AGENT_PORT_ROLES)
//! api     admin, agent, controller      in the handshake; per service by RequireRole
//! join    any self-signed certificate   nothing but possession of its key is proven
//! web     none                          callers log in or send a token
//! ```
//!
//! Certificates are not revoked here: a member that was removed still has a valid certificate
//! until it expires, so a handler compares [`Identity::id`] with the replicated membership.
#![forbid(unsafe_code)]

mod ca;
mod channel;
mod csr;
mod cutoff;
mod disk;
mod files;
mod identity;
mod require_role;
mod serve;
mod site_token;
mod succession;
mod tls;
mod token;
mod trust;
mod verify;
mod web;

pub use ca::{Ca, CaError, CaPin, IssuedCertificate, PinParseError, Validity, days_to_renewal};
pub use channel::{
    CONNECTION_WINDOW_BYTES, ChannelTimes, SITE_STREAM_WINDOW_BYTES, UPLOAD_FRAME_BYTES,
    certificate_end, connect_channel, connect_channel_with, connect_site, refusal_by_peer,
};
pub use csr::{CsrError, KeyAndCsr, VerifiedCsr};
pub use files::{FilesError, IdentityFiles};
pub use identity::{Identity, IdentityError, PeerError, Role, ServerIdentity, peer_identity};
pub use require_role::{RequireRole, RequireRoleService, caller};
pub use serve::{ConnectInfo, ServeLimits, StayLimits, TlsConnection, TlsIncoming, serve_tls};
pub use site_token::{SiteToken, SiteTokenError, check_site_addresses};
pub use succession::{identity_of, is_renewal_due, observing_client_config, serial_of};
pub use tls::{
    AGENT_PORT_ROLES, API_PORT_ROLES, RAFT_PORT_ROLES, Reloadable, ServerTls, TlsError,
    client_config, install_crypto_provider, join_client_config, join_server_config, provider,
    server_config,
};
pub use token::{JoinSecret, JoinToken, SecretHash, TokenError};
pub use trust::TrustedCas;
pub use web::{WEB_CERTIFICATE_DAYS, WebCertificate, WebCertificateError};
