//! Tests which roles each port accepts, over real connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bellwether_pki::{
    AGENT_PORT_ROLES, API_PORT_ROLES, Ca, IdentityFiles, KeyAndCsr, RAFT_PORT_ROLES, Reloadable,
    Role, ServeLimits, ServerIdentity, StayLimits, TlsError, TlsIncoming, certificate_end,
    client_config, connect_channel, join_client_config, join_server_config, server_config,
};
use http::Request;
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use rustls_pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::body::Body;
use tower::ServiceExt;

use crate::common::*;

const ANY: ServerIdentity = ServerIdentity::AnyController;

#[tokio::test]
async fn each_port_serves_its_roles_and_refuses_the_others() {
    let ca = new_ca();
    let server = member_at(&ca, Role::Controller, 1);
    for allowed in [RAFT_PORT_ROLES, AGENT_PORT_ROLES, API_PORT_ROLES] {
        let addr = serve(server_config(&server, allowed).unwrap()).await;
        for role in ROLES {
            let client = member(&ca, role);
            let answer = call(addr, client_config(&client).unwrap(), ANY).await;
            if allowed.contains(&role) {
                assert_eq!(header(&answer.unwrap(), "x-who"), client.identity().uri())
            } else {
                assert!(answer.unwrap_err().contains("refused the role"), "{role}")
            }
        }
    }
}

#[tokio::test]
async fn every_port_refuses_clients_without_a_valid_certificate() {
    // Backdate the CA, so that it was already valid ten days ago. Then only the expired client certificate is outside
    // its validity, not its CA.
    let before = validity_at(-30).0;
    let cluster = bellwether_types::ClusterId::from_uuid(uuid::Uuid::now_v7());
    let ca = Ca::create_at(cluster, "lab", before).unwrap();
    let server = member_at(&ca, Role::Controller, 1);
    for allowed in [RAFT_PORT_ROLES, AGENT_PORT_ROLES, API_PORT_ROLES] {
        let addr = serve(server_config(&server, allowed).unwrap()).await;
        for (what, config, expected) in strangers(&ca) {
            let refused = call(addr, config, ANY).await.unwrap_err();
            assert!(refused.contains(expected), "{what}: {refused}");
        }
    }
}

/// Clients that trust our CA but have no valid certificate from it.
fn strangers(ca: &Ca) -> Vec<(&'static str, Arc<ClientConfig>, &'static str)> {
    let key = KeyAndCsr::generate("node2").unwrap();
    let expired = shown_outside_its_time(ca, -10);
    let early = shown_outside_its_time(ca, 10);
    vec![
        ("foreign CA", mixed(ca, &member(&new_ca(), Role::Controller)), "another cluster"),
        ("no certificate", no_certificate(ca), "requires a client certificate"),
        ("self-signed", join_client_config(ca.pin(), &key).unwrap(), ""),
        ("expired", client_config(&expired).unwrap(), "expired"),
        ("not yet valid", client_config(&early).unwrap(), "expired"),
    ]
}

/// The identity of a controller whose certificate is valid only around `days` days from now. It is loaded with the
/// clock set to that time, so that loading succeeds.
fn shown_outside_its_time(ca: &Ca, days: i64) -> IdentityFiles {
    let dir = tempfile::tempdir().unwrap();
    let key = KeyAndCsr::generate("node2").unwrap();
    let (then, validity) = validity_at(days);
    let ca_pem = ca.certificate_pem();
    let certificate = issue(ca, &identity(ca, Role::Controller, 2), &key, validity);
    write_raw(
        dir.path(),
        &[("ca.pem", ca_pem), ("cert.pem", &certificate), ("key.pem", &key.key_pem())],
    );
    IdentityFiles::load_at(dir.path(), then).unwrap()
}

fn roots(ca: &Ca) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(ca.certificate().clone()).unwrap();
    roots
}

fn builder(ca: &Ca) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(bellwether_pki::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots(ca))
}

fn no_certificate(ca: &Ca) -> Arc<ClientConfig> {
    let mut config = builder(ca).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

/// Trusts one CA and presents a certificate of another.
fn mixed(trusted: &Ca, shown: &IdentityFiles) -> Arc<ClientConfig> {
    let mut config = builder(trusted).with_no_client_auth();
    let theirs = client_config(shown).unwrap();
    config.client_auth_cert_resolver = theirs.client_auth_cert_resolver.clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

#[tokio::test]
async fn client_accepts_only_the_expected_server() {
    let ca = new_ca();
    let client = client_config(&member(&ca, Role::Controller)).unwrap();
    let agent = serve(server_config(&member_at(&ca, Role::Agent, 2), AGENT_PORT_ROLES).unwrap());
    let agent = agent.await;
    let one = member_at(&ca, Role::Controller, 1);
    let controller = serve(server_config(&one, RAFT_PORT_ROLES).unwrap()).await;
    let foreign = member_at(&new_ca(), Role::Controller, 1);
    let foreign = serve(server_config(&foreign, RAFT_PORT_ROLES).unwrap()).await;

    use ServerIdentity::{Agent, Controller};
    for (addr, server) in [(agent, Agent(2)), (controller, Controller(1)), (controller, ANY)] {
        call(addr, client.clone(), server).await.unwrap();
    }
    let wrong = [
        (agent, Agent(3)),
        (agent, ANY),
        (agent, Controller(2)),
        (controller, Controller(2)),
        (controller, Agent(1)),
        (foreign, ANY),
        (foreign, Controller(1)),
    ];
    for (addr, server) in wrong {
        let refused = call(addr, client.clone(), server).await.unwrap_err();
        assert!(refused.contains("server's certificate was refused"), "{server:?}: {refused}");
    }
}

#[test]
fn an_admin_certificate_cannot_serve_and_an_agents_cannot_serve_the_join_port() {
    let ca = new_ca();
    let refused = server_config(&member(&ca, Role::Admin), API_PORT_ROLES);
    assert!(matches!(refused, Err(TlsError::AdminServes)));
    let refused = bellwether_pki::join_server_config(&member(&ca, Role::Agent));
    assert!(matches!(refused, Err(TlsError::JoinRole(Role::Agent))));
}

#[tokio::test]
async fn service_refuses_other_roles_with_an_explanation() {
    let ca = new_ca();
    let tls = server_config(&member_at(&ca, Role::Controller, 1), API_PORT_ROLES).unwrap();
    let addr = serve_for(tls, &[Role::Controller]).await;
    let answer = call(addr, client_config(&member(&ca, Role::Agent)).unwrap(), ANY).await.unwrap();
    assert_eq!(header(&answer, "grpc-status"), "7");
    let message = header(&answer, "grpc-message").replace("%20", " ").replace("%60", "`");
    let expected = "this port serves controllers; the certificate says agent `node2`";
    assert_eq!(message, expected);
    let ok = call(addr, client_config(&member(&ca, Role::Controller)).unwrap(), ANY).await.unwrap();
    assert_eq!(header(&ok, "grpc-status"), "0");
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_members() {
    let ca = new_ca();
    let tls = server_config(&member_at(&ca, Role::Controller, 1), RAFT_PORT_ROLES).unwrap();
    // The timeout is longer than the test, so only `handshakes_max` can close idle connections to make room for the
    // legitimate client.
    let handshake_timeout = Duration::from_secs(600);
    let limits = ServeLimits { handshakes_max: 4, handshake_timeout, ..Default::default() };
    let addr = serve_limited(tls, limits).await;
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(TcpStream::connect(addr).await.unwrap());
    }
    let client = client_config(&member(&ca, Role::Controller)).unwrap();
    call(addr, client, ANY).await.unwrap();
    // The limit is enforced by dropping the oldest handshake.
    let read = tokio::time::timeout(Duration::from_secs(20), idle[0].read(&mut [0; 16])).await;
    assert!(matches!(read.unwrap(), Ok(0) | Err(_)));
}

#[tokio::test]
async fn stalled_handshake_is_dropped() {
    let ca = new_ca();
    let tls = server_config(&member_at(&ca, Role::Controller, 1), RAFT_PORT_ROLES).unwrap();
    let limits = ServeLimits { handshake_timeout: Duration::from_millis(50), ..Default::default() };
    let addr = serve_limited(tls, limits).await;
    let mut idle = TcpStream::connect(addr).await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(20), idle.read(&mut [0; 16])).await;
    assert!(matches!(read.unwrap(), Ok(0) | Err(_)));
}

/// Connects to the join port with an unknown key, and stays idle.
async fn visit(addr: SocketAddr, ca: &Ca) -> TlsStream<TcpStream> {
    let stranger = KeyAndCsr::generate("stranger").unwrap();
    let connector = TlsConnector::from(join_client_config(ca.pin(), &stranger).unwrap());
    let stream = TcpStream::connect(addr).await.unwrap();
    connector
        .connect(ServerName::try_from("controller.bellwether.internal").unwrap(), stream)
        .await
        .unwrap()
}

/// A join port with these limits for unauthenticated peers.
async fn join_port(ca: &Ca, stay: StayLimits) -> SocketAddr {
    let tls = join_server_config(&member_at(ca, Role::Controller, 1)).unwrap();
    serve_limited(tls, ServeLimits { stay: Some(stay), ..Default::default() }).await
}

async fn until_it_ends(mut stream: TlsStream<TcpStream>) {
    let mut rest = Vec::new();
    let end = stream.read_to_end(&mut rest);
    let _closed_or_reset = tokio::time::timeout(Duration::from_secs(20), end).await.unwrap();
}

#[tokio::test]
async fn unauthenticated_connection_is_closed_after_the_time_limit() {
    let ca = new_ca();
    let stay = StayLimits { time: Duration::from_millis(50), connections_max: 4 };
    let addr = join_port(&ca, stay).await;
    until_it_ends(visit(addr, &ca).await).await;
}

#[tokio::test]
async fn known_peer_stays_connected_until_its_exemption_ends() {
    use futures::FutureExt;

    let ca = new_ca();
    let tls = join_server_config(&member_at(&ca, Role::Controller, 1)).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stay = Some(StayLimits { time: Duration::from_millis(50), connections_max: 1 });
    let (exemption, ended) = futures::channel::oneshot::channel::<()>();
    #[expect(clippy::disallowed_types, reason = "this crate does not depend on parking_lot")]
    let first_only = std::sync::Mutex::new(Some(ended.map(drop).boxed()));
    let mut incoming = TlsIncoming::new(listener, tls, ServeLimits { stay, ..Default::default() })
        .exempting(move |_| first_only.lock().unwrap().take());
    let (_peer, mut known) = tokio::join!(visit(addr, &ca), incoming.accept());
    let (_other, mut stranger) = tokio::join!(visit(addr, &ca), incoming.accept());
    assert!(known.is_exempt() && !stranger.is_exempt());

    assert!(stranger.read_u8().await.is_err());
    assert!(known.read_u8().now_or_never().is_none());
    drop(exemption);
    assert!(known.read_u8().await.is_err());
}

#[tokio::test]
async fn connection_limit_closes_the_oldest_unauthenticated_connection() {
    let ca = new_ca();
    // The time limit exceeds the test's duration, so it cannot be what closes the first connection.
    let stay = StayLimits { time: Duration::from_secs(600), connections_max: 2 };
    let addr = join_port(&ca, stay).await;
    let mut visits = Vec::new();
    for _ in 0..3 {
        let mut stream = visit(addr, &ca).await;
        // The server sends the first byte, by which time it has accepted the connection.
        stream.read_u8().await.unwrap();
        visits.push(stream);
    }
    until_it_ends(visits.remove(0)).await;
}

#[tokio::test]
async fn a_replaced_configuration_serves_the_next_connection() {
    let ca = new_ca();
    let old = server_config(&member_at(&ca, Role::Controller, 1), API_PORT_ROLES).unwrap();
    let source = Reloadable::new(old);
    let addr = serve(source.clone()).await;
    let client = client_config(&member(&ca, Role::Agent)).unwrap();
    call(addr, client.clone(), ServerIdentity::Controller(1)).await.unwrap();

    source.replace(server_config(&member_at(&ca, Role::Controller, 7), API_PORT_ROLES).unwrap());
    call(addr, client.clone(), ServerIdentity::Controller(7)).await.unwrap();
    call(addr, client, ServerIdentity::Controller(1)).await.unwrap_err();
}

#[tokio::test]
async fn server_certificates_expiry_can_be_queried() {
    let ca = new_ca();
    let server = member_at(&ca, Role::Controller, 1);
    let addr = serve(server_config(&server, API_PORT_ROLES).unwrap()).await;
    let client = client_config(&member(&ca, Role::Controller)).unwrap();
    let end = certificate_end(addr, client.clone(), ServerIdentity::Controller(1)).await.unwrap();
    assert_eq!(end, server.expires_at().unwrap());
    certificate_end(addr, client, ServerIdentity::Controller(2)).await.unwrap_err();
}

#[tokio::test]
async fn tls_sessions_are_never_resumed() {
    let ca = new_ca();
    let tls = server_config(&member_at(&ca, Role::Controller, 1), RAFT_PORT_ROLES).unwrap();
    let addr = serve(tls).await;
    // This client would resume its TLS session if the server allowed it.
    let theirs = client_config(&member(&ca, Role::Controller)).unwrap();
    let mut config = builder(&ca).with_no_client_auth();
    config.client_auth_cert_resolver = theirs.client_auth_cert_resolver.clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    for _ in 0..3 {
        let name = ServerName::try_from("controller.bellwether.internal").unwrap();
        let tcp = TcpStream::connect(addr).await.unwrap();
        let mut stream = connector.connect(name, tcp).await.unwrap();
        // The server's first HTTP/2 frame follows all its TLS messages.
        stream.read_exact(&mut [0; 9]).await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[tokio::test]
async fn a_call_does_not_inherit_the_handshake_of_one_that_was_cancelled_long_ago() {
    let ca = new_ca();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client_config(&member(&ca, Role::Agent)).unwrap();
    let channel = connect_channel(listener.local_addr().unwrap(), client, ANY);
    let call =
        || channel.clone().oneshot(Request::post("/test.Who/Who").body(Body::empty()).unwrap());
    let unanswered = tokio::select! {
        _ = call() => panic!("nobody has answered"),
        accepted = listener.accept() => accepted.unwrap(),
    };
    drop(unanswered);
    tokio::time::pause();
    tokio::time::advance(ServeLimits::default().handshake_timeout).await;
    tokio::time::resume();

    let server = server_config(&member_at(&ca, Role::Controller, 1), API_PORT_ROLES).unwrap();
    serve_on(listener, server, ServeLimits::default());
    call().await.unwrap();
}
