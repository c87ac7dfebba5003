//! Logins at a stand-in provider, whose ID tokens have the peculiarities of real ones.

use ring::hmac;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

const SECRET: &str = "the secret of the client, which also signs";

fn id_token(issuer: &str, extra: &Value) -> String {
    let mut claims = json!({
        "iss": issuer, "sub": "1", "aud": "bellwether", "iat": 1, "exp": 4_000_000_000_u64,
        "nonce": "nonce", "preferred_username": "ann",
    });
    claims.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let parts =
        [json!({ "alg": "HS256" }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
    let signed = parts.join(".");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(tag))
}

/// Answers every request with the same JSON object, which serves as discovery document, key set and token response.
async fn serve(listener: TcpListener, issuer: String, extra: Value) {
    let body = json!({
        "issuer": issuer, "authorization_endpoint": issuer, "token_endpoint": issuer,
        "jwks_uri": issuer, "response_types_supported": ["code"], "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["HS256"], "keys": [],
        "access_token": "access", "token_type": "bearer", "id_token": id_token(&issuer, &extra),
    })
    .to_string();
    loop {
        let (mut client, mut head) =
            (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while client.read_line(&mut head).await.unwrap() > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        client.read_exact(&mut vec![0; length.map_or(0, |it| it.parse().unwrap())]).await.unwrap();
        let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
        let reply = format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}");
        client.write_all(reply.as_bytes()).await.unwrap();
    }
}

async fn log_in(extra: Value) -> Result<Identity> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, issuer.clone(), extra));
    let (client_id, client_secret) = ("bellwether".into(), SECRET.into());
    let settings = OidcSettings { issuer, client_id, client_secret, ..OidcSettings::default() };
    let provider = Provider::new(settings, "", &ProxySettings::default())?;
    let (_, attempt) = provider.begin("sso", "https://localhost/oidc/callback").await?;
    provider.finish(&Attempt { nonce: "nonce".into(), ..attempt }, "code").await
}

#[tokio::test]
async fn other_audiences_are_accepted_only_in_a_token_that_was_issued_to_us() {
    let both = ["project", "bellwether"];
    log_in(json!({ "aud": both, "azp": "bellwether" })).await.unwrap();
    log_in(json!({ "aud": both, "azp": "project" })).await.unwrap_err();
    log_in(json!({ "aud": both })).await.unwrap_err();
    log_in(json!({ "aud": "project", "azp": "bellwether" })).await.unwrap_err();
}

#[tokio::test]
async fn timestamps_and_booleans_may_be_text() {
    let claims = json!({ "updated_at": "2021-12-22T02:10:37.000Z", "email_verified": "true" });
    assert!(!log_in(claims).await.unwrap().lacks_groups);
}

#[tokio::test]
async fn a_token_with_omitted_groups_is_detected() {
    assert!(log_in(json!({ "_claim_names": { "groups": "src1" } })).await.unwrap().lacks_groups);
}
