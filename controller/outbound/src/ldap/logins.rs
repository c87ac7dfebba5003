//! Logins at a stand-in server that sends prepared replies.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

fn element(tag: u8, contents: &[&[u8]]) -> Vec<u8> {
    let contents = contents.concat();
    [&[tag, 0x84][..], &u32::try_from(contents.len()).unwrap().to_be_bytes(), &contents].concat()
}

fn message(id: u8, tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    element(0x30, &[&[2, 1, id], &element(tag, fields)])
}

fn done(id: u8, tag: u8, code: u8) -> Vec<u8> {
    message(id, tag, &[&[0x0a, 1, code, 4, 0, 4, 0]])
}

/// The server's replies to the five requests of a login. `code` is the result code of the user's bind.
fn replies(code: u8) -> Vec<Vec<u8>> {
    let uid = element(0x30, &[b"\x04\x03uid", &element(0x31, &[b"\x04\x03ann"])]);
    let entry = message(2, 0x64, &[b"\x04\x07uid=ann", &element(0x30, &[&uid])]);
    let found = [entry, done(2, 0x65, 0)].concat();
    vec![done(1, 0x61, 0), found, done(3, 0x61, code), done(4, 0x61, 0), done(5, 0x65, 0)]
}

async fn listen(scheme: &str) -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("{scheme}://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Returns the URL of a server that sends the replies, and then ends its output.
async fn server(replies: Vec<Vec<u8>>) -> String {
    let (listener, url) = listen("ldap").await;
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        client.write_all(&replies.concat()).await?;
        client.shutdown().await?;
        client.read_to_end(&mut Vec::new()).await
    });
    url
}

async fn log_in_at(urls: Vec<String>, ca_pem: &str) -> Result<Account> {
    let settings = LdapSettings { urls, insecure: true, ..LdapSettings::default() };
    log_in(&settings, ca_pem, "ann", "password").await
}

#[tokio::test]
async fn a_disabled_account_is_refused_like_a_wrong_password() {
    assert_eq!(log_in_at(vec![server(replies(0)).await], "").await.unwrap().dn, "uid=ann");
    for code in [49, 53] {
        let outcome = log_in_at(vec![server(replies(code)).await], "").await;
        assert!(matches!(outcome, Err(Error::Refused(_))), "{code}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_malformed_reply_is_a_failed_login() {
    let nested = (0..5_000).fold(Vec::new(), |inner, _| element(0x30, &[&inner]));
    let malformed = [
        vec![0x30, 0],
        vec![0x30, 0x84, 0xff, 0xff, 0xff, 0xff],
        b"HTTP/1.1 400 Bad Request".to_vec(),
        nested,
        message(3, 0x61, &[]),
        // None of these replies may be mistaken for a successful bind.
        message(3, 0x61, &[&[0x0a, 0, 4, 0, 4, 0]]),
        message(3, 0x61, &[&[0x0a, 5, 1, 0, 0, 0, 0, 4, 0, 4, 0]]),
        done(3, 0x65, 0),
        done(1, 0x61, 0),
        done(0, 0x78, 0),
    ];
    for (number, reply) in malformed.into_iter().enumerate() {
        let mut replies = replies(0);
        replies[2] = reply;
        let outcome = log_in_at(vec![server(replies).await], "").await;
        assert!(matches!(outcome, Err(Error::Failed(_))), "{number}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_corrupt_byte_in_a_reply_never_causes_a_panic() {
    let intact = replies(0)[..2].concat();
    for (at, value) in (0..intact.len()).flat_map(|at| [(at, 0), (at, 0xff)]) {
        let mut damaged = intact.clone();
        damaged[at] = value;
        log_in_at(vec![server(vec![damaged]).await], "").await.unwrap_err();
    }
}

#[tokio::test]
async fn a_silent_server_leaves_time_for_the_next() {
    let ((_silent, first), second) = (listen("ldap").await, server(replies(0)).await);
    let login = log_in_at(vec![first, second.clone()], "");
    assert_eq!(timeout(Duration::from_secs(2), login).await.unwrap().unwrap().server, second);
}

#[tokio::test]
#[allow(deprecated, reason = "rustls prefers aws-lc, but ring is our only provider")]
async fn a_certificate_without_names_is_refused_with_a_remedy() {
    let made = rcgen::generate_simple_self_signed([]).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    let (listener, url) = listen("ldaps").await;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    tokio::spawn(async move { acceptor.accept(listener.accept().await?.0).await });
    let error = log_in_at(vec![url], &made.cert.pem()).await.unwrap_err().to_string();
    assert!(error.contains("reissue it"), "{error}");
}

async fn look_up_with(replies: Vec<Vec<u8>>) -> Result<Account> {
    let urls = vec![server(replies).await];
    look_up(&LdapSettings { urls, insecure: true, ..LdapSettings::default() }, "", "ann").await
}

#[tokio::test]
async fn a_lookup_tells_disabled_and_deleted_accounts_from_lockouts_and_failures() {
    let attribute = |name: &str, value: &str| {
        let values = element(0x31, &[&element(4, &[value.as_bytes()])]);
        element(0x30, &[&element(4, &[name.as_bytes()]), &values])
    };
    for (name, value, is_disabled) in [
        ("userAccountControl", "514", true),
        ("userAccountControl", "512", false),
        ("accountExpires", "130000000000000000", true),
        ("accountExpires", "0", false),
        ("accountExpires", "9223372036854775807", false),
        ("nsAccountLock", "TRUE", true),
        ("pwdAccountLockedTime", "000001010000Z", true),
        ("pwdAccountLockedTime", "20260101120000Z", false),
    ] {
        let attributes = element(0x30, &[&attribute("uid", "ann"), &attribute(name, value)]);
        let entry = message(2, 0x64, &[b"\x04\x07uid=ann", &attributes]);
        let replies = vec![done(1, 0x61, 0), entry, done(2, 0x65, 0), done(3, 0x65, 0)];
        match look_up_with(replies).await {
            Ok(_) => assert!(!is_disabled, "{name}: {value}"),
            Err(Error::Refused(_)) => assert!(is_disabled, "{name}: {value}"),
            Err(error) => panic!("{name}: {error}"),
        }
    }
    let deleted = look_up_with(vec![done(1, 0x61, 0), done(2, 0x65, 0)]).await;
    assert!(matches!(deleted, Err(Error::Refused(_))), "{deleted:?}");
    for replies in [vec![done(1, 0x61, 49)], vec![done(1, 0x61, 0), done(2, 0x65, 52)]] {
        let failed = look_up_with(replies).await;
        assert!(matches!(failed, Err(Error::Failed(_))), "{failed:?}");
    }
}
