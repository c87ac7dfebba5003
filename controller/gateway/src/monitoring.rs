//! `/healthz`, `/readyz` and `/metrics`.

use std::time::Duration;

use bellwether_proto::v1::MetricsText;
use bellwether_schema::{ErrorCode, operation};
use bytes::Bytes;
use http::Response;
use prost::Message;
use tokio::time::timeout;
use tonic::body::Body;

use crate::call::Call;
use crate::error::ApiError;
use crate::request::Head;
use crate::{Gateway, reply, session};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn answer(gateway: &Gateway, head: &Head) -> Result<Response<Body>, ApiError> {
    head.require_get()?;
    match head.path() {
        "/metrics" => metrics(gateway, head).await,
        "/readyz" if !gateway.local.has_leader() => Err(ApiError::new(
            ErrorCode::NoQuorum,
            "this controller has no leader; check that a majority of the controllers is up and reachable",
        )),
        _ => Ok(reply::full("text/plain; charset=utf-8", "ok\n")),
    }
}

async fn metrics(gateway: &Gateway, head: &Head) -> Result<Response<Body>, ApiError> {
    let only_own = match head.query().into_iter().find(|(name, _)| name == "only") {
        Some((_, value)) if value == "controller" => true,
        Some(_) => return Err(ApiError::invalid("`only` is unknown; use `only=controller`")),
        None => false,
    };
    let own = gateway.local.metrics(session::secret(head), head.address);
    if own.is_err() && gateway.local.has_leader() {
        // This controller has refused the request. Send it to the leader too, so that the leader records the refusal in
        // the audit log.
        let _refused =
            timeout(REFUSAL_TIMEOUT, cluster_call(gateway, head).send(Bytes::new())).await;
    }
    let mut text = own.map_err(|status| ApiError::of(&status, true))?;
    if !only_own && gateway.local.has_leader() {
        let own_len = text.len();
        // Ignore an error: the controller's own metrics are needed most when the leader is not answering.
        if let Err(error) = add_cluster_metrics(gateway, head, &mut text).await {
            tracing::debug!(?error, "the cluster's metrics are left out");
            text.truncate(own_len);
        }
    }
    text.push_str("# EOF\n");
    reply::compressed(head, OPEN_METRICS, text.into()).await
}

fn cluster_call(gateway: &Gateway, head: &Head) -> Call {
    let op = operation("/bellwether.v1.Monitoring/GetMetrics").expect("monitor.proto has it");
    Call::new(gateway, op, head)
}

async fn add_cluster_metrics(
    gateway: &Gateway,
    head: &Head,
    text: &mut String,
) -> Result<(), ApiError> {
    let mut parts = cluster_call(gateway, head).send(Bytes::new()).await?;
    while let Some(part) = parts.next().await? {
        text.push_str(&MetricsText::decode(part)?.text);
    }
    Ok(())
}
