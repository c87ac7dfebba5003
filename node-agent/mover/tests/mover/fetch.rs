//! Interrupted downloads, from a loopback server.

use std::time::Duration;

use futures::future::join_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{interval, timeout};

use super::*;

/// How much of the file the interrupted download has stored.
const STORED: usize = 2 << 20;
const BYTES: usize = (3 << 20) + 512;
const TAG: &str = "ETag: \"a\"";
const DATED: &str =
    "Date: Tue, 02 Jan 2024 00:00:00 GMT\r\nLast-Modified: Mon, 01 Jan 2024 00:00:00 GMT";

/// The file that the interrupted download was fetching. Its first `STORED` bytes, which that download stored, end with
/// a hole.
fn original() -> Vec<u8> {
    [vec![1; STORED / 2], vec![0; STORED / 2], vec![2; BYTES - STORED]].concat()
}

/// Another file, with a hole where the original has data.
fn changed() -> Vec<u8> {
    [vec![0; STORED / 2], vec![3; BYTES - STORED / 2]].concat()
}

fn response(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = format!("Content-Length: {}\r\nConnection: close", body.len());
    [format!("HTTP/1.1 {status}\r\n{headers}\r\n{length}\r\n\r\n").as_bytes(), body].concat()
}

fn partial(headers: &str, file: &[u8], range: std::ops::Range<usize>) -> Vec<u8> {
    let place = format!("Content-Range: bytes {}-{}/{BYTES}", range.start, range.end - 1);
    response("206 Partial Content", &format!("{headers}\r\n{place}"), &file[range])
}

struct Download {
    dir: tempfile::TempDir,
    server: TcpListener,
}

impl Download {
    async fn new() -> Self {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { dir: tempfile::tempdir().unwrap(), server }
    }

    /// Begins to download the file that `original` returns, which is served with these headers. Then cancels the job
    /// partway.
    async fn interrupted(headers: &str) -> Self {
        let download = Self::new().await;
        let mut running = download.start();
        let (mut connection, _) = download.accept().await;
        let whole = response("200 OK", headers, &original());
        connection.write_all(&whole[..whole.len() - (BYTES - STORED) + 1]).await.unwrap();
        while !matches!(
            running.outputs.recv().await.unwrap().kind,
            Some(Output::Progress(it)) if it.bytes > STORED as u64
        ) {}
        // The job notices its cancellation when more data arrives.
        let trickle = tokio::spawn(async move {
            let mut ticks = interval(Duration::from_millis(10));
            while connection.write_all(&[2]).await.is_ok() {
                ticks.tick().await;
            }
        });
        assert_fails(running.close().await, Code::Cancelled, "cancelled");
        trickle.abort();
        download
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("file")
    }

    fn start(&self) -> Running {
        let fetch = v1::FetchJob {
            url: format!("http://{}/file", self.server.local_addr().unwrap()),
            target: Some(v1::FileRef { storage: None, path: self.path().display().to_string() }),
            allowed_subnets: vec!["127.0.0.1/32".into()],
            ..<_>::default()
        };
        Running::start(v1::MoverJob { kind: Some(Job::Fetch(fetch)), ..<_>::default() })
    }

    /// Accepts a request, and returns its `Range` and `If-Range` headers in lower case.
    async fn accept(&self) -> (TcpStream, Vec<String>) {
        let accepted = timeout(Duration::from_secs(60), self.server.accept()).await;
        let (mut connection, _) = accepted.unwrap().unwrap();
        let (mut lines, mut headers) = (BufReader::new(&mut connection).lines(), Vec::new());
        while let Some(line) = lines.next_line().await.unwrap().filter(|it| !it.is_empty()) {
            headers.extend(Some(line.to_lowercase()).filter(|it| it.contains("range: ")));
        }
        headers.sort();
        (connection, headers)
    }

    /// Runs the download job, and answers its HTTP requests with `responses`, in order. Checks that the
    /// downloaded file equals `contents`. Returns the range headers of each request.
    async fn finish(&self, responses: &[Vec<u8>], contents: &[u8]) -> Vec<Vec<String>> {
        let (running, mut requests) = (self.start(), Vec::new());
        for response in responses {
            let (mut connection, headers) = self.accept().await;
            let _the_job_may_reject_it = connection.write_all(response).await;
            requests.push(headers);
        }
        running.finish().await.unwrap();
        assert!(fs::read(self.path()).unwrap() == contents);
        assert_eq!(fs::read_dir(self.dir.path()).unwrap().count(), 1);
        requests
    }
}

#[tokio::test]
async fn an_interrupted_download_continues_where_it_was() {
    for (headers, validator) in [(TAG, "\"a\""), (DATED, "mon, 01 jan 2024 00:00:00 gmt")] {
        let download = Download::interrupted(headers).await;
        let rest = partial(headers, &original(), STORED..BYTES);
        let requests = download.finish(&[rest], &original()).await;
        assert_eq!(
            requests,
            [[format!("if-range: {validator}"), format!("range: bytes={STORED}-")]]
        );
        // A complete file needs no request.
        download.finish(&[], &original()).await;
    }
}

#[tokio::test]
async fn a_download_reconnects_when_its_connection_breaks() {
    let (file, half) = (original(), STORED / 2);
    // Ends a response shortly after the file's byte `offset`.
    let cut =
        |whole: Vec<u8>, offset: usize| whole[..whole.len() - (BYTES - offset) + 100].to_vec();
    let responses = [
        cut(response("200 OK", TAG, &file), half),
        // The server closes this connection without an answer.
        Vec::new(),
        cut(partial(TAG, &file, half..BYTES), STORED),
        response("503 Service Unavailable", "Server: test", b""),
        partial(TAG, &file, STORED..BYTES),
    ];
    let requests = Download::new().await.finish(&responses, &file).await;
    let from =
        |offset: usize| vec!["if-range: \"a\"".to_owned(), format!("range: bytes={offset}-")];
    assert_eq!(requests, [Vec::new(), from(half), from(half), from(STORED), from(STORED)]);
}

#[tokio::test]
async fn a_download_starts_again_unless_the_server_continues_the_same_file() {
    let (file, other_tag) = (changed(), "ETag: \"b\"");
    let weak = format!("ETag: W/\"a\"\r\n{DATED}");
    let just_modified = DATED.replace("Tue, 02", "Mon, 01");
    let other_date = DATED.replace("Mon, 01 Jan 2024 00", "Mon, 01 Jan 2024 01");
    // Each row has three parts: the response headers of the interrupted download; the retry's first response, if it
    // gets one before the `200 OK` with the whole file; and, for each request of the retry, whether it must ask for a
    // range.
    let cases = [
        ("Server: test", None, vec![false]),
        (weak.as_str(), None, vec![false]),
        (just_modified.as_str(), None, vec![false]),
        (TAG, None, vec![true]),
        (TAG, Some(partial(other_tag, &file, STORED..BYTES)), vec![true, false]),
        (DATED, Some(partial(&other_date, &file, STORED..BYTES)), vec![true, false]),
        (TAG, Some(partial(TAG, &file, STORED + 1..BYTES)), vec![true, false]),
        (TAG, Some(partial(TAG, &file, STORED..BYTES - 1)), vec![true, false]),
        (TAG, Some(response("416 Range Not Satisfiable", TAG, b"")), vec![true, false]),
        (TAG, Some(response("302 Found", "Location: /mirror", b"")), vec![true, false]),
    ];
    let file = &file;
    let checks = cases.into_iter().enumerate().map(|(row, (headers, first, ranged))| async move {
        let responses =
            Vec::from_iter(first.into_iter().chain([response("200 OK", other_tag, file)]));
        let requests = Download::interrupted(headers).await.finish(&responses, file).await;
        assert_eq!(Vec::from_iter(requests.iter().map(|it| !it.is_empty())), ranged, "row {row}");
    });
    join_all(checks).await;
}
