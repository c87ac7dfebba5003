//! Repositories on a MinIO server that each test starts on loopback, also behind a proxy that injects faults.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bellwether_backup::{ErrorKind, Location, Repository, S3Location};
use bellwether_test_support::minio::{ACCESS_KEY, Minio, SECRET_KEY};
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::support::*;

pub struct Server {
    pub minio: Minio,
    pub address: SocketAddr,
    pub location: S3Location,
    _directory: TempDir,
}

impl Server {
    pub fn start(uses_tls: bool) -> Self {
        let (directory, mut ca_pem) = (TempDir::new().unwrap(), String::new());
        if uses_tls {
            let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
            ca_pem = made.cert.pem();
            fs::write(directory.path().join("private.key"), made.signing_key.serialize_pem())
                .unwrap();
            fs::write(directory.path().join("public.crt"), &ca_pem).unwrap();
        }
        let minio = Minio::start(directory.path()).unwrap();
        let (url, address) = (format!("{}/bucket/some/prefix", minio.url), minio.address);
        Self {
            minio,
            address,
            location: S3Location { url, ca_pem, ..location(address) },
            _directory: directory,
        }
    }

    fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> String {
        self.minio.ask(method, target, headers, body).unwrap()
    }
}

fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

fn location(address: SocketAddr) -> S3Location {
    S3Location {
        url: format!("http://{address}/bucket/some/prefix"),
        access_key_id: ACCESS_KEY.into(),
        secret_access_key: SECRET_KEY.into(),
        ..Default::default()
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    None,
    Refuse(u16, &'static str),
    /// Replies with success and this body, as a bucket with versioning does.
    Answer(&'static str),
    /// The server does the work, and the connection ends in the middle of the reply.
    ShortReply,
    StallInReply,
    StallInRequest,
}

/// Starts a proxy that serves one request per connection, and injects the fault that `choose` returns for the request's
/// header.
pub fn proxy(
    server: Option<SocketAddr>,
    choose: impl FnMut(&str) -> Fault + Send + 'static,
) -> S3Location {
    let (listener, choose) = (listen(), Arc::new(Mutex::new(choose)));
    let location = location(listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let choose = choose.clone();
            thread::spawn(move || relay(&client, server, |line| choose.lock()(line)));
        }
    });
    location
}

fn relay(
    mut client: &TcpStream,
    server: Option<SocketAddr>,
    choose: impl Fn(&str) -> Fault,
) -> io::Result<()> {
    let (mut input, mut head) = (BufReader::new(client), String::new());
    while input.read_line(&mut head)? > 2 {}
    if head.is_empty() {
        return Ok(());
    }
    let fault = choose(&head);
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    input.read_exact(&mut body)?;
    let mut reply = Vec::new();
    match fault {
        Fault::StallInRequest => {}
        Fault::Refuse(status, code) => {
            let text = format!(
                "<Error><Code>{code}</Code><Message>Not for {ACCESS_KEY} today.</Message></Error>"
            );
            let headers = format!("connection: close\r\ncontent-length: {}", text.len());
            reply = format!("HTTP/1.1 {status} No\r\n{headers}\r\n\r\n{text}").into();
        }
        Fault::Answer(text) => {
            let headers = format!("connection: close\r\ncontent-length: {}", text.len());
            reply =
                format!("HTTP/1.1 200 OK\r\nx-amz-version-id: 1\r\n{headers}\r\n\r\n{text}").into();
        }
        _ => {
            let mut server = TcpStream::connect(server.unwrap())?;
            write!(server, "{}\r\nconnection: close\r\n\r\n", head.trim_end())?;
            server.write_all(&body)?;
            server.read_to_end(&mut reply)?;
        }
    }
    if matches!(fault, Fault::ShortReply | Fault::StallInReply) {
        reply.truncate(reply.len() * 3 / 4);
    }
    client.write_all(&reply)?;
    if matches!(fault, Fault::StallInRequest | Fault::StallInReply) {
        // Stall until the client gives up.
        io::copy(&mut input, &mut io::sink())?;
    }
    Ok(())
}

/// Backs up, deletes, repacks, verifies and restores.
fn exercise(repository: &Repository) {
    let old = back_up(repository, "old", &disk(1..=8)).unwrap();
    let kept = back_up(repository, "kept", &disk([1, 0, 20])).unwrap();
    assert_eq!(kept.stored_bytes / CHUNK, 1);
    assert_restores(repository, &old, &disk(1..=8));
    repository.delete(&old.id).unwrap();
    assert_eq!(prune(repository).freed_bytes / CHUNK, 7);
    assert_eq!(repository.list().unwrap().backups, std::slice::from_ref(&kept));
    assert_restores(repository, &kept, &disk([1, 0, 20]));
    assert_intact(repository);
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_repository_on_s3_works_over_tls_and_explains_refusals() {
    let server = Server::start(true);
    let good = &server.location;
    let open = |location: S3Location| Repository::open_or_create(&Location::S3(location), KEY);
    let (repository, created) = open(good.clone()).unwrap();
    assert!(created && !open(good.clone()).unwrap().1);
    exercise(&repository.clone().with_tuning(PATIENT));

    let url = |from, to| S3Location { url: good.url.replace(from, to), ..good.clone() };
    let refusals = [
        (
            S3Location { secret_access_key: "hidden-wrong".into(), ..good.clone() },
            ErrorKind::Denied,
        ),
        (S3Location { ca_pem: String::new(), ..good.clone() }, ErrorKind::Unreachable),
        (url("/bucket", "/missing"), ErrorKind::NotFound),
        (url("/some/prefix", ""), ErrorKind::Invalid),
    ];
    for (location, kind) in refusals {
        let error = open(location).err().unwrap();
        assert!(error.kind() == kind && !error.to_string().contains("hidden"), "{error:?}");
    }
    assert!(open(url("/prefix", "/pre")).unwrap().1, "a neighbour of the prefix is empty");

    // A truncated pack must be reported as damage, not as an unreachable server.
    let store = Location::S3(good.clone()).store(Duration::from_secs(5)).unwrap();
    for pack in store.list("packs").unwrap() {
        store.put(&format!("packs/{}", pack.name), vec![1; 100].into()).unwrap();
    }
    assert_eq!(verify(&repository).0, ["kept"]);
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_repository_on_s3_survives_errors_short_replies_and_stalls() {
    let server = Server::start(false);
    let faults = [
        Fault::Refuse(500, "InternalError"),
        Fault::ShortReply,
        Fault::Refuse(503, "SlowDown"),
        Fault::StallInReply,
        Fault::ShortReply,
        Fault::StallInRequest,
    ];
    // Inject each fault once into each kind of request, and never two faults in a row into one request.
    let seen = Arc::new(Mutex::new(Vec::<(&str, String)>::new()));
    let log = seen.clone();
    let location = proxy(Some(server.address), move |head| {
        let line = head.lines().next().unwrap();
        let kinds = ["list-type", "PUT", "GET", "DELETE"];
        let kind = kinds.into_iter().find(|kind| line.contains(kind)).unwrap();
        let mut log = log.lock();
        let count = log.iter().filter(|it| it.0 == kind).count();
        if count == faults.len() || log.iter().any(|it| it.1 == line) {
            return Fault::None;
        }
        log.push((kind, line.to_owned()));
        faults[count]
    });
    let store = Location::S3(location).store(Duration::from_secs(1)).unwrap();
    exercise(&Repository::open_or_create_in(store, KEY).unwrap().0.with_tuning(PATIENT));
    assert_eq!(seen.lock().len(), 4 * faults.len());
}

#[test]
fn a_server_that_keeps_failing_ends_the_request_with_its_cause() {
    let cases = [
        (Fault::Refuse(500, "InternalError"), ErrorKind::Unreachable, "InternalError"),
        (Fault::StallInRequest, ErrorKind::Unreachable, "no answer"),
        (Fault::Refuse(507, "XMinioStorageFull"), ErrorKind::Full, "Free space"),
        (Fault::Refuse(403, "InvalidAccessKeyId"), ErrorKind::Denied, "credentials"),
        (Fault::Refuse(400, "InvalidRequest"), ErrorKind::Invalid, "Not for [access key] today"),
        (Fault::Refuse(301, "PermanentRedirect"), ErrorKind::Invalid, "region"),
    ];
    for (fault, kind, text) in cases {
        let stall_ms = if matches!(fault, Fault::StallInRequest) { 500 } else { 30_000 };
        let location = Location::S3(proxy(None, move |_| fault));
        let store = location.store(Duration::from_millis(stall_ms));
        let error = store.unwrap().put("packs/0", vec![1; 100_000].into()).unwrap_err();
        let message = error.to_string();
        assert!(error.kind() == kind && message.contains(text), "{error:?}");
        assert!(!message.contains("hidden"), "{message}");
    }
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn deleting_from_a_versioned_bucket_removes_old_versions_unless_refused() {
    let server = Server::start(false);
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    server.ask("PUT", "/bucket?versioning=", &[], enabled);
    let open = |location| Location::S3(location).store(Duration::from_secs(5)).unwrap();
    let store = open(server.location.clone());
    exercise(&Repository::open_or_create_in(store.clone(), KEY).unwrap().0.with_tuning(PATIENT));
    for beat in 0..3 {
        store.overwrite("heartbeats/1", vec![beat].into()).unwrap();
    }
    assert_eq!(store.get("heartbeats/1", None).unwrap().unwrap()[..], [2]);
    let versions = server.ask("GET", "/bucket?versions=", &[], "");
    assert!(
        !versions.contains("<IsLatest>false") && !versions.contains("<DeleteMarker>"),
        "{versions}"
    );

    // Without permission to delete versions, the object is gone for readers, but its old version stays.
    let denied = open(proxy(Some(server.address), |head| {
        if head.contains("versionId=") { Fault::Refuse(403, "AccessDenied") } else { Fault::None }
    }));
    denied.delete("heartbeats/1").unwrap();
    assert_eq!(store.get("heartbeats/1", None).unwrap(), None);
    assert!(server.ask("GET", "/bucket?versions=", &[], "").contains("<IsLatest>false"));
}

#[test]
fn a_listing_ignores_foreign_keys_on_every_page() {
    let page = |keys: &[&str], end: &str| -> &'static str {
        let object = |key: &&str| {
            format!(
                "<Contents><Key>some%2Fprefix/index/{key}</Key><Size>3</Size>\
                 <LastModified>2026-03-01T12:00:00.000Z</LastModified></Contents>"
            )
        };
        let objects = String::from_iter(keys.iter().map(object));
        format!(
            "<ListBucketResult><EncodingType>url</EncodingType>{objects}{end}</ListBucketResult>"
        )
        .leak()
    };
    let more = "<IsTruncated>true</IsTruncated><NextContinuationToken>a+b</NextContinuationToken>";
    let first = page(&["", "/x", "../x", "01"], more);
    let last = page(&["02", "03/", "a/%01"], "<IsTruncated>false</IsTruncated>");
    let location = proxy(None, move |head| {
        Fault::Answer(if head.contains("continuation-token=a%2Bb") { last } else { first })
    });
    let store = Location::S3(location).store(Duration::from_secs(5)).unwrap();
    let names = Vec::from_iter(store.list("index").unwrap().into_iter().map(|it| it.name));
    assert_eq!(names, ["01", "02"]);
}

fn version(kind: &str, name: &str, id: &str, is_latest: &str) -> String {
    format!(
        "<{kind}><Key>some/prefix/{name}</Key><VersionId>{id}</VersionId>\
         <IsLatest>{is_latest}</IsLatest></{kind}>"
    )
}

/// The versions that deleting `packs/1` removes, in order, if the server lists `versions`.
fn deleted_versions(is_truncated: bool, versions: &[&str]) -> Vec<String> {
    let listing: &str = format!(
        "<ListVersionsResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
         <IsTruncated>{is_truncated}</IsTruncated>{}</ListVersionsResult>",
        versions.concat()
    )
    .leak();
    let (report, deleted) = std::sync::mpsc::channel();
    let location = proxy(None, move |head| {
        if let Some(id) = head.split(' ').nth(1).and_then(|it| it.split("versionId=").nth(1)) {
            report.send(id.to_owned()).unwrap();
        }
        Fault::Answer(listing)
    });
    Location::S3(location).store(Duration::from_secs(5)).unwrap().delete("packs/1").unwrap();
    deleted.try_iter().collect()
}

#[test]
fn version_cleanup_keeps_the_current_version_and_exposes_no_old_one() {
    let marker = version("DeleteMarker", "packs/1", "marker", "true");
    let current = version("Version", "packs/1", "current", "true");
    let old = version("Version", "packs/1", "old", "false");
    let neighbour = version("Version", "packs/12", "neighbour", "false");
    assert_eq!(deleted_versions(false, &[&marker, &old, &neighbour]), ["old", "marker"]);
    assert_eq!(deleted_versions(false, &[&current, &old]), ["old"]);
    assert_eq!(deleted_versions(true, &[&marker, &old]), ["old"]);
    for (id, is_latest) in [("unclear", ""), ("", "false")] {
        let unclear = version("Version", "packs/1", id, is_latest);
        assert_eq!(deleted_versions(false, &[&marker, &unclear]), [""; 0]);
    }
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_repository_works_under_object_lock_which_keeps_what_was_pruned() {
    let server = Server::start(false);
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
                <DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention>\
                </Rule></ObjectLockConfiguration>";
    server.ask("PUT", "/locked", &[("x-amz-bucket-object-lock-enabled", "true")], "");
    server.ask("PUT", "/locked?object-lock=", &[], rule);
    let url = server.location.url.replace("/bucket", "/locked");
    let location = Location::S3(S3Location { url, ..server.location.clone() });
    exercise(&Repository::open_or_create(&location, KEY).unwrap().0.with_tuning(PATIENT));
    let packs = server.ask("GET", "/locked?prefix=some%2Fprefix%2Fpacks&versions=", &[], "");
    assert!(packs.contains("<IsLatest>false") && packs.contains("<DeleteMarker>"), "{packs}");
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn uploads_work_whether_the_server_requires_or_refuses_a_checksum() {
    let server = Server::start(false);
    for (requires, code) in [(true, "InvalidRequest"), (false, "InvalidArgument")] {
        let location = proxy(Some(server.address), move |head| {
            let suits = head.contains("x-amz-checksum-sha256: ") == requires;
            if suits { Fault::None } else { Fault::Refuse(400, code) }
        });
        let store = Location::S3(location).store(Duration::from_secs(5)).unwrap();
        for data in [vec![1; 1000], Vec::new()] {
            store.put("packs/0", data.into()).unwrap();
        }
    }
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn https_goes_through_a_tunnel_of_the_proxy() {
    let (server, listener) = (Server::start(true), listen());
    let url = format!("http://ann:secret@{}", listener.local_addr().unwrap());
    let (address, (report, heads)) = (server.address, std::sync::mpsc::channel());
    thread::spawn(move || -> io::Result<u64> {
        let (client, upstream) =
            (Arc::new(listener.accept()?.0), Arc::new(TcpStream::connect(address)?));
        let (mut input, mut head) = (BufReader::new(&*client), String::new());
        while input.read_line(&mut head)? > 2 {}
        report.send(head).unwrap();
        (&*client).write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let (from, to) = (upstream.clone(), client.clone());
        thread::spawn(move || io::copy(&mut &*from, &mut &*to));
        io::copy(&mut input, &mut &*upstream)
    });
    let location = S3Location { proxy: url.try_into().ok(), ..server.location.clone() };
    assert!(Location::S3(location).store(Duration::from_secs(5)).unwrap().is_empty().unwrap());
    let head = heads.try_recv().unwrap();
    assert!(head.starts_with(&format!("CONNECT {address} ")), "{head}");
    assert!(head.contains("Proxy-Authorization: Basic YW5uOnNlY3JldA=="), "{head}");
}
