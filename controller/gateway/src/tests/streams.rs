use serde_json::json;

use super::*;

const EVENTS: [(&str, &str); 1] = [("accept", "text/event-stream")];

fn texts(_: Bytes) -> Script {
    replies(["a", "b\n", "c"].map(|text| v1::MetricsText { text: text.into() }))
}

#[tokio::test]
async fn a_stream_is_returned_as_a_list_its_last_message_or_events() {
    let it = fixture(texts);
    let page = it.send("GET /api/v1/metrics?page_size=1&page_token=1", &[]).await;
    assert_eq!(page.json, json!({"items": [{"text": "b\n"}], "next_page_token": "2"}));
    let events = it.send("GET /api/v1/metrics?filter=text=b%0A", &EVENTS).await;
    assert_eq!(events.body, "data: {\"text\":\"b\\n\"}\n\nevent: end\ndata: {}\n\n");

    let it = fixture(|_| replies([1, 2].map(|id| v1::Task { id, ..Default::default() })));
    assert_eq!(it.send("GET /api/v1/tasks/1/wait", &[]).await.json["id"], 2);

    let it = fixture(|request| texts(request).chain(failure(Status::aborted("gone"))).boxed());
    assert_eq!(it.send("GET /api/v1/metrics", &[]).await.error(), (409, "aborted"));
    let events = it.send("GET /api/v1/metrics", &EVENTS).await;
    assert!(str::from_utf8(&events.body).unwrap().contains("\n\nevent: error\ndata: {\"error\":{"));
}

#[tokio::test(start_paused = true)]
async fn a_silent_stream_is_kept_alive_and_counts_until_it_is_closed() {
    let limits = Limits { requests_per_address: 1.try_into().unwrap(), ..Limits::default() };
    let it = fixture_with(limits, true, |_| stream::pending().boxed());
    let mut open =
        Arc::clone(&it.gateway).handle(request("GET /api/v1/changes", &[], ""), CLIENT).await;
    assert_eq!(open.frame().await.unwrap().unwrap().into_data().unwrap(), ": keep-alive\n\n");
    assert_eq!(it.send("GET /healthz", &[]).await.error(), (429, "rate_limited"));
    drop(open);
    assert_eq!(it.send("GET /healthz", &[]).await.status, 200);
}

#[tokio::test]
async fn a_raw_upload_becomes_frames_without_its_zeros() {
    let it = fixture(|frame| {
        let is_last = v1::UploadFrame::decode(frame).unwrap().data.is_some_and(|data| data.last);
        replies(is_last.then(|| v1::Volume { name: "i".into(), ..Default::default() }))
    });
    let body = [vec![0; 1 << 20], vec![7; 3]].concat();
    let length = [("content-length", "1048579")];
    let answer =
        it.ask(request("POST /api/v1/upload?kind=image&name=i&format=raw", &length, body)).await;
    assert_eq!(answer.json["name"], "i");
    let header = it.first_request::<v1::UploadFrame>().header.unwrap();
    assert_eq!((header.kind.as_str(), header.bytes), ("image", (1 << 20) + 512));
    let frames =
        it.seen().messages.into_iter().filter_map(|it| v1::UploadFrame::decode(it).unwrap().data);
    let frames: Vec<_> = frames.map(|frame| (frame.offset, frame.data, frame.last)).collect();
    assert_eq!(
        frames,
        [(0, vec![], false), (1 << 20, vec![7; 3], false), ((1 << 20) + 3, vec![], true)]
    );

    let long = it.ask(request("POST /api/v1/upload?bytes=512", &[], vec![1; 513])).await;
    assert_eq!((long.error(), it.seen().messages.len()), ((413, "too_large"), 1));
}

#[tokio::test]
async fn an_upload_is_rounded_up_to_whole_sectors_for_an_older_leader() {
    for (may_have_older_leader, expected) in [(true, ("raw", 1024)), (false, ("auto", 513))] {
        let controller = Controller { has_leader: true, may_have_older_leader };
        let it = fixture_of(controller, Limits::default(), |frame| {
            let data = v1::UploadFrame::decode(frame).unwrap().data;
            replies(data.filter(|data| data.last).map(|_| v1::Volume::default()))
        });
        let length = [("content-length", "513")];
        let answer = it.ask(request("POST /api/v1/upload?name=i", &length, vec![7; 513])).await;
        assert_eq!(answer.status, 200);
        let header = it.first_request::<v1::UploadFrame>().header.unwrap();
        assert_eq!((header.format.as_str(), header.bytes), expected);
    }
}

#[tokio::test]
async fn the_body_of_a_resumed_upload_is_the_rest_of_the_file() {
    const MIB: u64 = 1 << 20;
    let it = fixture(|frame| {
        let is_last = v1::UploadFrame::decode(frame).unwrap().data.is_some_and(|data| data.last);
        replies(is_last.then(|| v1::Volume { name: "i".into(), ..Default::default() }))
    });
    let line = |offset: u64| format!("POST /api/v1/upload?name=i&resume_key=k&offset={offset}");
    let (qcow2, length) = (b"QFI\xfb\0\0\0\x03!".to_vec(), [("content-length", "9")]);
    assert_eq!(it.ask(request(&line(MIB - 8), &length, qcow2.clone())).await.json["name"], "i");
    let header = it.first_request::<v1::UploadFrame>().header.unwrap();
    assert_eq!((&*header.resume_key, header.offset, header.bytes), ("k", MIB - 8, MIB + 1));
    assert_eq!(header.format, "auto");
    let frames =
        it.seen().messages.into_iter().filter_map(|it| v1::UploadFrame::decode(it).unwrap().data);
    let frames: Vec<_> = frames.map(|frame| (frame.offset, frame.data.len(), frame.last)).collect();
    assert_eq!(frames, [(MIB - 8, 9, false), (MIB + 1, 0, true)]);

    for (offset, error) in [(504, (413, "too_large")), (513, (400, "invalid_argument"))] {
        let line = format!("{}&bytes=512", line(offset));
        assert_eq!(it.ask(request(&line, &[], qcow2.clone())).await.error(), error);
    }
}

#[tokio::test(start_paused = true)]
async fn the_body_of_a_refused_upload_is_read_for_a_while() {
    let it = fixture(|_| failure(Status::already_exists("taken")));
    let (sender, parts) = tokio::sync::mpsc::channel(1);
    let parts = tokio_stream::wrappers::ReceiverStream::new(parts);
    let parts = parts.map(|part: Bytes| Ok::<_, Status>(http_body::Frame::data(part)));
    let body = Body::new(http_body_util::StreamBody::new(parts));
    let refused = it.ask(request("POST /api/v1/upload?bytes=512", &[], "").map(|_| body)).await;
    assert_eq!(refused.error(), (409, "already_exists"));
    for _ in 0..3 {
        sender.send("more".into()).await.unwrap();
    }
    sender.closed().await;
}

#[tokio::test]
async fn a_raw_download_fills_holes_and_aborts_if_incomplete() {
    let frame = |offset, data: &[u8], last| v1::DataFrame {
        offset,
        data: data.into(),
        total_bytes: 6,
        last,
        version: "v".into(),
        ..Default::default()
    };
    let it = fixture(move |_| {
        replies([frame(1, b"ab", false), frame(4, b"c", false), frame(0, b"", true)])
    });
    let answer = it.send("GET /api/v1/vms/a/disk-data?path=/d", &[]).await;
    assert_eq!((&*answer.body, answer.header("content-length")), (&b"\0ab\0c\0"[..], "6"));
    let rest = it.send("GET /api/v1/vms/a/disk-data?path=/d&offset=4&version=v", &[]).await;
    assert_eq!(rest.status, 400);

    let it = fixture(move |_| replies([frame(1, b"ab", false)]));
    let response = it.gateway.handle(request("GET /api/v1/vms/a/disk-data", &[], ""), CLIENT).await;
    assert!(response.into_body().collect().await.is_err());
}
