use std::io::Read;

use bellwether_member::not_started;
use bellwether_schema::{CODE_HEADER, ErrorCode, operations};
use serde_json::json;

use super::*;

fn vm(name: &str) -> v1::Vm {
    let spec = Some(v1::VmSpec { name: name.into(), ..Default::default() });
    v1::Vm { spec, tags: [("tier".into(), name[..1].into())].into(), ..Default::default() }
}

#[tokio::test]
async fn every_operation_is_reached_at_its_route() {
    let it = fixture(done);
    for op in operations().iter().filter(|op| !op.method.is_client_streaming()) {
        let parts = op.path.split('/').map(|part| if part.starts_with('{') { "7" } else { part });
        let line = format!("{} /api/v1{}", op.http_method, parts.collect::<Vec<_>>().join("/"));
        let answer = it.send(&line, &[("accept", "text/event-stream")]).await;
        assert_eq!((answer.status, it.seen().rpc.as_str()), (200, op.name()), "{line}");
    }
    // This POST has the same reply type as a list RPC, so its reply has a `next_page_token` too.
    assert_eq!(it.send("POST /api/v1/certificates/revoke", &[]).await.json["next_page_token"], "");
    let served = it.send("GET /api/v1/openapi.json", &[]).await;
    assert!(served.json == bellwether_schema::openapi());
}

#[tokio::test]
async fn path_query_and_body_are_merged_into_the_request_and_a_task_returns_202() {
    let it =
        fixture(|_| replies([v1::VmReply { vm: Some(vm("web")), task: 9, notes: Vec::new() }]));
    let answer = it.send_json("POST /api/v1/vms/a%2Fb/start", r#"{"vm": "x", "node": "n1"}"#).await;
    assert_eq!((answer.status, answer.header("location")), (202, "/api/v1/tasks/9"));
    assert_eq!(
        it.first_request::<v1::StartVmRequest>(),
        v1::StartVmRequest { vm: "a/b".into(), node: "n1".into() }
    );

    let headers =
        [("authorization", "bearer s"), ("if-match", "\"e\""), ("bellwether-on-behalf-of", "x")];
    let answer = it.send("GET /api/v1/vms/web", &headers).await;
    assert_eq!((answer.status, &answer.json["spec"]["name"]), (200, &json!("web")));
    let sent = it.seen().headers;
    assert!(sent["authorization"] == "Bearer s" && sent["if-match"] == "\"e\"");
    assert!(!sent.contains_key("bellwether-on-behalf-of"));
    let again = it.send("GET /api/v1/vms/web", &[("if-none-match", answer.header("etag"))]).await;
    assert_eq!((again.status, again.body.len()), (304, 0));

    let it = fixture(done);
    it.send("GET /api/v1/vms?tags=a&tags=b%3D1&page_size=5", &[]).await;
    let find: v1::FindVmsRequest = it.first_request();
    assert_eq!((find.tags, find.page_size), (vec!["a".into(), "b=1".into()], 5));
}

#[tokio::test]
async fn invalid_requests_never_reach_the_service() {
    let it = fixture(done);
    let deep = "[".repeat(30_000);
    for (line, body, expected) in [
        ("GET /api/v1/nothing", "", (404, "not_found")),
        ("POST /api/v1/vms//start", "", (404, "not_found")),
        ("GET /api/v1/vms/%ff", "", (400, "invalid_argument")),
        ("GET /api/v1/vms?colour=red", "", (400, "invalid_argument")),
        ("GET /api/v1/vms?node=a&node=b", "", (400, "invalid_argument")),
        ("GET /api/v1/tasks/-1", "", (400, "invalid_argument")),
        ("GET /api/v1/nodes?page_size=10001", "", (400, "invalid_argument")),
        ("GET /api/v1/nodes?page_token=x", "", (400, "invalid_argument")),
        ("GET /api/v1/nodes?filter=colour=red", "", (400, "invalid_argument")),
        ("GET /api/v1/events?follow=true", "", (400, "invalid_argument")),
        ("DELETE /api/v1/grants", r#"{"user": "a"}"#, (400, "invalid_argument")),
        ("POST /api/v1/vms?start=true", "", (400, "invalid_argument")),
        ("POST /api/v1/vms", "{", (400, "invalid_argument")),
        ("POST /api/v1/vms", &deep, (400, "invalid_argument")),
        ("GET /api/v1/vms/a/console", "", (426, "upgrade_required")),
        ("POST /healthz", "", (405, "method_not_allowed")),
    ] {
        assert_eq!(it.send_json(line, body).await.error(), expected, "{line}");
    }
    let form = it.ask(request("POST /api/v1/login", &[("content-type", "text/plain")], "{}")).await;
    assert_eq!(form.error(), (415, "unsupported_media_type"));
    let answer = it.send("DELETE /api/v1/backups/verify", &[]).await;
    assert_eq!((answer.status, answer.header("allow")), (405, "POST"));
    assert_eq!(it.seen().rpc, "");
}

#[tokio::test]
async fn errors_have_a_stable_code_and_a_remedy() {
    let mut stale = Status::failed_precondition("changed");
    stale.metadata_mut().insert(CODE_HEADER, "etag_mismatch".parse().unwrap());
    for (status, line, expected) in [
        (not_started("no leader"), "DELETE /api/v1/vms/a", (503, "no_quorum")),
        (Status::unavailable("down"), "DELETE /api/v1/vms/a", (503, "unavailable")),
        (Status::unknown("broke"), "DELETE /api/v1/vms/a", (504, "outcome_unknown")),
        (Status::unknown("broke"), "GET /api/v1/vms/a", (503, "unavailable")),
        (stale, "DELETE /api/v1/vms/a", (412, "etag_mismatch")),
    ] {
        let it = fixture(move |_| failure(status.clone()));
        assert_eq!(it.send(line, &[]).await.error(), expected);
    }
    let it = fixture(|_| failure(Status::not_found("no VM a; create it")));
    let expected =
        json!({"error": {"code": "not_found", "message": "no VM a", "remedy": "create it"}});
    assert_eq!(it.send("GET /api/v1/vms/a", &[]).await.json, expected);
}

#[test]
fn the_reference_has_every_error_code() {
    let page = include_str!("../../../../docs/reference/rest-api.md");
    for code in ErrorCode::ALL {
        let has = |row: &str| {
            row.starts_with(&format!("| {} |", code.status())) && row.contains(code.name())
        };
        assert!(page.lines().any(has), "{code:?}");
    }
}

#[tokio::test]
async fn lists_are_paged_filtered_and_compressed() {
    let vms = ["a1", "b1", "a2", "a3", "b2", "b3", "b4"].map(vm).to_vec();
    let it = fixture(move |_| replies([v1::ListVmsReply { vms: vms.clone() }]));
    let (mut pages, mut token) = (Vec::new(), String::new());
    while pages.is_empty() || !token.is_empty() {
        let line = format!("GET /api/v1/all-vms?filter=tags=tier=a&page_size=2&page_token={token}");
        let page = it.send(&line, &[]).await.json;
        let names = page["vms"].as_array().unwrap().iter().map(|vm| vm["spec"]["name"].clone());
        pages.push(names.collect::<Value>());
        token = page["next_page_token"].as_str().unwrap().into();
    }
    assert_eq!(pages, [json!(["a1", "a2"]), json!(["a3"])]);
    let one = it.send("GET /api/v1/all-vms?filter=spec.name=b2&filter=epoch=0", &[]).await;
    assert_eq!(one.json["vms"].as_array().unwrap().len(), 1);

    let packed = it.send("GET /api/v1/all-vms", &[("accept-encoding", "br, gzip")]).await;
    let mut unpacked = Vec::new();
    flate2::read::GzDecoder::new(&*packed.body).read_to_end(&mut unpacked).unwrap();
    assert_eq!(
        unpacked,
        it.send("GET /api/v1/all-vms", &[("accept-encoding", "gzip;q=0")]).await.body
    );

    let roles = v1::ListRolesReply {
        roles: vec![Default::default(); 3],
        permissions: vec![Default::default(); 2],
    };
    let it = fixture(move |_| replies([roles.clone()]));
    let page = it.send("GET /api/v1/roles?page_size=1", &[]).await.json;
    assert_eq!(["roles", "permissions"].map(|key| page[key].as_array().unwrap().len()), [1, 2]);
}

#[tokio::test]
async fn a_cookie_works_only_from_the_consoles_origin() {
    let it = fixture(|_| replies([v1::LoginReply { token: "bws_1".into(), ..Default::default() }]));
    assert_eq!(it.send_json("POST /api/v1/login", "{}").await.json["token"], "bws_1");
    let login = it.send_json("POST /api/v1/login", r#"{"cookie": true}"#).await;
    assert_eq!(login.json["token"], "");
    assert_eq!(
        login.header("set-cookie"),
        "__Host-bellwether=bws_1; Path=/; Secure; HttpOnly; SameSite=Strict"
    );

    let it = fixture(done);
    let (cookie, csrf) = (("cookie", "a=b; __Host-bellwether=bws_1"), ("x-bellwether-csrf", "1"));
    let (own, other) =
        (("origin", "https://console.test:7443"), ("origin", "https://console.test"));
    for headers in [&[cookie][..], &[cookie, own], &[cookie, csrf], &[cookie, csrf, other]] {
        assert_eq!(it.send("DELETE /api/v1/session", headers).await.error(), (403, "csrf"));
    }
    let socket =
        it.send("GET /api/v1/vms/a/console", &[cookie, other, ("upgrade", "websocket")]).await;
    assert_eq!(socket.error(), (403, "csrf"));
    let headers = [other, ("content-type", "application/json")];
    let forged = it.ask(request("POST /api/v1/login", &headers, r#"{"cookie": true}"#)).await;
    assert_eq!((forged.error(), it.seen().rpc.as_str()), ((403, "csrf"), ""));

    assert_eq!(it.send("GET /api/v1/session", &[cookie]).await.status, 200);
    assert_eq!(it.seen().headers["authorization"], "Bearer bws_1");
    let logout = it.send("DELETE /api/v1/session", &[cookie, csrf, own]).await;
    assert!(logout.header("set-cookie").ends_with("Max-Age=0"));
}

#[tokio::test]
async fn only_a_known_caller_may_send_a_large_body() {
    let it = fixture(done);
    let send = async |line: &str, kind: &str, secret: &str, len: usize| {
        let headers = [("content-type", kind), ("authorization", secret)];
        it.ask(request(line, &headers, " ".repeat(len - 2) + "{}")).await
    };
    for (secret, len, status) in [
        ("Bearer new", 32 << 10, 200),
        ("Bearer new", (32 << 10) + 1, 401),
        ("Bearer known", 1 << 20, 200),
        ("Bearer known", (1 << 20) + 1, 413),
    ] {
        let answer = send("PUT /api/v1/pools/a", "application/json", secret, len).await;
        assert_eq!(answer.status, status, "{secret} {len}");
    }
    let line = "POST /bellwether.v1.Admin/ListVms";
    let answer = send(line, "application/grpc", "Bearer new", 1 << 20).await;
    assert_eq!(answer.header("grpc-status"), "16");
}

#[tokio::test]
async fn grpc_reaches_only_the_public_api_and_carries_no_internal_headers() {
    let it = fixture(done);
    let headers = [
        ("content-type", "application/grpc"),
        ("authorization", "Bearer s"),
        ("bellwether-on-behalf-of", "x"),
        ("cookie", "__Host-bellwether=c"),
    ];
    let internal =
        it.ask(request("POST /bellwether.v1.Peers/ReportWeb", &headers, vec![0; 5])).await;
    assert_eq!((internal.header("grpc-status"), it.seen().rpc.as_str()), ("12", ""));
    let public = it.ask(request("POST /bellwether.v1.Admin/ListVms", &headers, vec![0; 5])).await;
    assert_eq!(public.body, vec![0; 5]);
    let mut names: Vec<_> = it.seen().headers.keys().map(ToString::to_string).collect();
    names.sort();
    assert_eq!(names, ["authorization", "content-type"]);
}

#[tokio::test]
async fn health_and_metrics_work_without_a_leader() {
    let script = |_| replies([v1::MetricsText { text: "cluster 1\n".into() }]);
    let token = [("authorization", "Bearer s")];
    let it = fixture(script);
    assert_eq!(it.send("GET /metrics", &token).await.body, "own 1\ncluster 1\n# EOF\n");
    assert_eq!(it.send("GET /metrics?only=controller", &token).await.body, "own 1\n# EOF\n");
    let it = fixture(script);
    assert_eq!(it.send("GET /metrics", &[]).await.error(), (401, "unauthenticated"));
    assert_eq!(it.seen().rpc, "GetMetrics", "the leader must see the refusal");
    assert_eq!(it.send("GET /readyz", &[]).await.status, 200);
    let it = fixture_with(Limits::default(), false, script);
    assert_eq!(it.send("GET /metrics", &token).await.body, "own 1\n# EOF\n");
    assert_eq!(it.send("GET /readyz", &[]).await.error(), (503, "no_quorum"));
    assert_eq!(it.send("GET /healthz", &[]).await.status, 200);
}

#[tokio::test]
async fn each_page_has_its_own_nonce() {
    let mut nonces = Vec::new();
    for _ in 0..2 {
        let (parts, body) = crate::assets::page(b"__CSP_NONCE__").into_parts();
        let nonce = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        let policy = parts.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.contains(&format!("'nonce-{nonce}'")) && !policy.contains("unsafe"));
        nonces.push(nonce);
    }
    assert_ne!(nonces[0], nonces[1]);
    let missing = fixture(done).send("GET /assets/../../Cargo.toml", &[]).await;
    assert_eq!((missing.status, missing.header("x-content-type-options")), (404, "nosniff"));
}

#[tokio::test]
async fn an_error_names_the_wrong_field_and_never_the_openapi_file() {
    let it = fixture(|_| {
        let mut status = Status::invalid_argument("it is no name");
        status.metadata_mut().insert(bellwether_schema::FIELD_HEADER, "name".parse().unwrap());
        failure(status)
    });
    for (path, body, field) in [
        ("provision", "{}", json!("name")),
        ("provision", r#"{"vm": {"spec": {"vcpus": 1.5}}}"#, json!("vm.spec.vcpus")),
        ("provision", "[]", Value::Null),
        ("nothing", "{}", Value::Null),
    ] {
        let error = it.send_json(&format!("POST /api/v1/{path}"), body).await.json["error"].take();
        assert_eq!(error["field"], field, "{error}");
        assert!(error["remedy"].is_string() && !error.to_string().contains("openapi"), "{error}");
    }
}
