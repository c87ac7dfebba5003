use std::time::Duration;

use futures::SinkExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as Frame;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::*;
use crate::limits::Rates;

async fn connect(it: &Fixture, first: &str) -> DuplexStream {
    let (mut client, server) = tokio::io::duplex(1 << 16);
    tokio::spawn(Arc::clone(&it.gateway).serve_connection(server, CLIENT));
    client.write_all(first.as_bytes()).await.unwrap();
    client
}

async fn open_socket(it: &Fixture, path: &str) -> WebSocketStream<DuplexStream> {
    // The key and its answer are the example of RFC 6455.
    let handshake = format!(
        "GET {path} HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    let (mut client, mut head) = (connect(it, &handshake).await, String::new());
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await.unwrap().into());
    }
    assert!(
        head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
        "{head}"
    );
    WebSocketStream::from_raw_socket(client, Role::Client, None).await
}

async fn receive(socket: &mut WebSocketStream<DuplexStream>) -> Value {
    socket.next().await.unwrap().unwrap().to_text().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn console_socket_opens_without_input_survives_idling_and_reports_its_error() {
    let it = fixture(|frame| {
        let v1::ConsoleInputFrame { vm, data, hvc0 } = Message::decode(frame).unwrap();
        replies([v1::ConsoleOutputFrame { data, dropped: hvc0.into(), notice: vm }])
    });
    let mut socket = open_socket(&it, "/api/v1/vms/web/console?hvc0=true").await;
    assert_eq!(
        receive(&mut socket).await,
        serde_json::json!({"data": "", "dropped": 1, "notice": "web"})
    );
    for _ in 0..10 {
        assert!(socket.next().await.unwrap().unwrap().is_ping());
    }
    socket.send(Frame::text(r#"{"data": "6869"}"#)).await.unwrap();
    assert_eq!(receive(&mut socket).await["data"], "6869");
    socket.send(Frame::text(r#"{"data": "hi"}"#)).await.unwrap();
    assert_eq!(receive(&mut socket).await["error"]["code"], "invalid_argument");
    assert!(socket.next().await.unwrap().unwrap().is_close());
}

#[tokio::test]
async fn an_upload_over_a_socket_has_its_format_detected() {
    let it = fixture(|frame| {
        let header = v1::UploadFrame::decode(frame).unwrap().header;
        replies(header.map(|it| v1::Volume { source: it.format, ..Default::default() }))
    });
    let mut socket = open_socket(&it, "/api/v1/upload").await;
    socket.send(Frame::text(r#"{"header": {"bytes": 512}}"#)).await.unwrap();
    assert_eq!(receive(&mut socket).await["source"], "auto");
}

#[tokio::test]
async fn vnc_has_its_data_in_binary_frames_and_its_notices_in_text() {
    let it = fixture(|frame| {
        let v1::VncInput { vm, data } = Message::decode(frame).unwrap();
        replies([v1::VncOutput { data, notice: vm }])
    });
    let mut socket = open_socket(&it, "/api/v1/vms/web/vnc").await;
    assert_eq!(receive(&mut socket).await["notice"], "web");
    socket.send(Frame::binary(vec![0, 255])).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Frame::binary(vec![0, 255]));
}

#[tokio::test]
async fn the_query_is_merged_into_the_first_message_of_a_socket() {
    let it = fixture(|_| failure(Status::permission_denied("no")));
    let mut socket = open_socket(&it, "/api/v1/backup-data?choice.vm=web").await;
    socket.send(Frame::text(r#"{"file": "f"}"#)).await.unwrap();
    assert_eq!(receive(&mut socket).await["error"]["code"], "permission_denied");
    let first: v1::BackupRead = it.first_request();
    assert_eq!((first.choice.unwrap().vm.as_str(), first.file.as_str()), ("web", "f"));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stalls_is_cut_off() {
    let it = fixture(done);
    for (sent, expected) in [
        ("", ""),
        ("GET /healthz HTTP/1.1\r\nHo", ""),
        ("GET /healthz HTTP/1.1\r\n\r\n", "HTTP/1.1 200"),
        ("POST /api/v1/vms HTTP/1.1\r\nContent-Length: 2\r\n\r\n{", "HTTP/1.1 408"),
    ] {
        let (start, mut answer) = (Instant::now(), String::new());
        connect(&it, sent).await.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with(expected), "{answer}");
        assert!((30..=60).contains(&start.elapsed().as_secs()), "{sent}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_stream_keeps_its_connection() {
    let it = fixture(|_| stream::pending().boxed());
    let first = "GET /api/v1/changes HTTP/1.1\r\nAuthorization: Bearer known\r\n\r\n";
    let mut client = connect(&it, first).await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(300) {
        client.read_u8().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_client_that_never_reads_is_disconnected() {
    let it = fixture(|_| stream::pending().boxed());
    let (mut client, server) = tokio::io::duplex(64);
    client.write_all(b"GET /api/v1/changes HTTP/1.1\r\n\r\n").await.unwrap();
    let served = Arc::clone(&it.gateway).serve_connection(server, CLIENT);
    tokio::time::timeout(Duration::from_secs(121), served).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rates_are_limited_for_each_address_and_each_credential() {
    let rates = Rates::new(&Limits::default());
    let allowed = |address: &str, secret| {
        (0..1000).filter(|_| rates.take(address.parse().unwrap(), secret).is_ok()).count()
    };
    assert_eq!(allowed("fd00::1", Some("a")), 500);
    assert_eq!(allowed("fd00::2", Some("b")), 0);
    assert_eq!(allowed("10.0.0.1", Some("a")), 0);
    assert_eq!(allowed("10.0.0.1", None), 500);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(allowed("fd00::1", Some("a")), 100);

    let it = fixture_with(Limits { burst: 1.try_into().unwrap(), ..Limits::default() }, true, done);
    it.send("GET /healthz", &[]).await;
    let refused = it.send("GET /healthz", &[]).await;
    assert_eq!((refused.error(), refused.header("retry-after")), ((429, "rate_limited"), "1"));
}

/// The fixture's service checks that each request comes from `CLIENT`.
#[tokio::test]
async fn only_a_trusted_proxy_can_name_the_client() {
    let it = fixture(done);
    for (peer, named) in [(PROXY, "127.0.0.9, 127.0.0.1"), (CLIENT, "127.0.0.9")] {
        let request = request("GET /api/v1/cluster", &[("x-forwarded-for", named)], "");
        assert_eq!(Arc::clone(&it.gateway).handle(request, peer).await.status(), 200);
    }
}
