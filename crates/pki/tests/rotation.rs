//! Tests which clients can connect during and after a controller's change to a new CA.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bellwether_pki::{
    API_PORT_ROLES, Ca, IdentityFiles, KeyAndCsr, Reloadable, Role, ServeLimits, ServerIdentity,
    TlsIncoming, TrustedCas, Validity, client_config, is_renewal_due, join_client_config,
    join_server_config, observing_client_config, serial_of, server_config,
};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::common::*;

const ANY: ServerIdentity = ServerIdentity::AnyController;

fn old_and_new() -> (Ca, Ca) {
    let old = new_ca();
    let new = old.successor(SystemTime::now()).unwrap();
    (old, new)
}

/// A controller with a certificate of the last of these CAs.
fn controller(cas: &[&Ca]) -> IdentityFiles {
    let pem: String = cas.iter().map(|ca| [ca.certificate_pem(), &ca.key_pem()].concat()).collect();
    let (issuer, key) = (cas[cas.len() - 1], KeyAndCsr::generate("host").unwrap());
    let issued = issue(issuer, &identity(issuer, Role::Controller, 1), &key, validity_at(0).1);
    IdentityFiles::from_trusted(&TrustedCas::from_pem(&pem).unwrap(), &issued, &key.key_pem())
        .unwrap()
}

#[tokio::test]
async fn clients_of_either_ca_connect_during_a_rotation() {
    let (old, new) = old_and_new();
    let files = controller(&[&old, &new]);
    let api = serve(server_config(&files, API_PORT_ROLES).unwrap()).await;
    let join = serve(join_server_config(&files).unwrap()).await;
    for (ca, has_to_renew) in [(&old, true), (&new, false)] {
        let seen = Arc::new(AtomicBool::new(false));
        let tls = observing_client_config(&member(ca, Role::Admin), Arc::clone(&seen)).unwrap();
        call(api, tls, ANY).await.unwrap();
        assert_eq!(seen.load(Ordering::Relaxed), has_to_renew);
        let key = KeyAndCsr::generate("host").unwrap();
        call(join, join_client_config(ca.pin(), &key).unwrap(), ANY).await.unwrap();
    }
}

#[tokio::test]
async fn retiring_a_ca_closes_the_connections_of_its_clients() {
    let (old, new) = old_and_new();
    let tls = Reloadable::new(server_config(&controller(&[&old, &new]), API_PORT_ROLES).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut incoming = TlsIncoming::new(listener, tls.clone(), ServeLimits::default());
    let connector = TlsConnector::from(client_config(&member(&old, Role::Admin)).unwrap());
    let connecting = connector.connect(ANY.dns_name().try_into().unwrap(), stream);
    let (client, mut served) = tokio::join!(connecting, incoming.accept());
    let _open = client.unwrap();
    tls.replace(server_config(&controller(&[&new]), API_PORT_ROLES).unwrap());
    let read = tokio::time::timeout(Duration::from_secs(20), served.read_u8()).await;
    assert!(read.unwrap().is_err());
}

#[test]
fn renewal_is_due_in_the_last_year_and_the_serial_identifies_the_ca() {
    let ((old, new), now) = (old_and_new(), SystemTime::now());
    let (own, ca) = (member(&old, Role::Admin).certificate_pem(), new.certificate_pem());
    let renewed = |days| new.renew_from(&old, &own, Validity::days(now, days)).unwrap();
    assert!(is_renewal_due(renewed(364).pem(), ca, now));
    assert!(!is_renewal_due(renewed(366).pem(), ca, now));
    let late = Validity::days(now, 3_600).not_after;
    assert!(!is_renewal_due(renewed(9_999).pem(), ca, late), "the CA ends with it");
    assert_eq!(serial_of(renewed(1).pem()).unwrap()[2..10], new.pin().to_string()[..8]);
    assert!(new.renew(&own, Validity::days(now, 1)).is_err());
}

#[tokio::test]
async fn a_certificate_renewed_while_the_clock_is_ahead_is_valid_at_once() {
    let (ca, place) = (new_ca(), tempfile::tempdir().unwrap());
    controller(&[&ca]).save(place.path()).unwrap();
    let ahead = Validity::days(SystemTime::now(), 400).not_after;
    let renewed = IdentityFiles::renew_with(&ca, place.path(), Validity::days(ahead, 90)).unwrap();
    let api = serve(server_config(&renewed, API_PORT_ROLES).unwrap()).await;
    call(api, client_config(&member(&ca, Role::Admin)).unwrap(), ANY).await.unwrap();
}
