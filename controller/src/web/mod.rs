//! The web port: REST, the console, metrics and health. A failure here never stops the controller: it is logged and
//! retried.

mod certificate;
mod local;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bellwether_core::access::auth::WebValidity;
use bellwether_core::version;
use bellwether_gateway::{Gateway, WebRuntime, at_home};
use bellwether_proto::v1::WebReport;
use bellwether_proto::v1::peers_client::PeersClient;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::certificate::Certificates;
use self::local::LocalAnswers;
use crate::base::controller::Controller;
use crate::base::links::Use;
use crate::base::pace::Changes;

pub use bellwether_gateway::Api;

pub use crate::config::web::WebConfig;

/// The interval for three things: retrying a port that is in use, rereading the certificate's files, and repeating a
/// failed report to the leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The status of the web port, as reported to the leader.
#[derive(Clone, Default)]
struct PortStatus {
    /// Empty while nothing is served.
    url: String,
    certificate: Option<WebValidity>,
}

/// Serves the web port, and keeps the leader informed of its status. It never returns.
pub async fn run(controller: Arc<Controller>, config: WebConfig, api: Api) -> anyhow::Result<()> {
    let status = watch::Sender::new(None);
    tokio::join!(serve(&controller, &config, api, &status), keep_reported(&controller, &status));
    Ok(())
}

/// Serves the web port. After the first attempt to open the port, this publishes its `status`.
async fn serve(
    controller: &Arc<Controller>,
    config: &WebConfig,
    api: Api,
    status: &watch::Sender<Option<PortStatus>>,
) {
    if !config.enabled {
        status.send_replace(Some(PortStatus::default()));
        return;
    }
    let address = controller.member.address;
    let listen = SocketAddr::new(config.listen.unwrap_or(address), config.port.get());
    let api = at_home(api, Handle::current());
    let local = LocalAnswers(Arc::clone(controller));
    let proxies = config.trusted_proxies.clone();
    let gateway = Gateway::new(api, local, config.limits.clone(), config.url.clone(), proxies);
    let mut certificates = Certificates::new(controller, config);
    let (mut warning, mut serving) = (Warning::default(), None::<Serving>);
    loop {
        let tls = certificates.refresh().await;
        match (&serving, tls) {
            (Some(serving), Some(tls)) => drop(serving.tls.send_replace(tls)),
            (None, Some(tls)) => {
                serving = warning.check(start(&gateway, listen, tls).await);
                if serving.is_some() {
                    tracing::info!(
                        url = config.public_url(address),
                        "serving the console and REST"
                    );
                }
            }
            (_, None) => {}
        }
        let served = serving.as_ref().map(|_| config.public_url(address));
        let (url, certificate) = (served.unwrap_or_default(), certificates.own_validity());
        status.send_replace(Some(PortStatus { url, certificate }));
        sleep(RETRY_INTERVAL).await;
    }
}

/// The running web server. Dropping it closes the port.
struct Serving {
    _runtime: WebRuntime,
    tls: watch::Sender<Arc<ServerConfig>>,
}

async fn start(
    gateway: &Arc<Gateway>,
    listen: SocketAddr,
    tls: Arc<ServerConfig>,
) -> anyhow::Result<Serving> {
    let listener = TcpListener::bind(listen).await.and_then(TcpListener::into_std);
    let listener = listener.map_err(|error| {
        anyhow::anyhow!(
            "cannot listen on the web port {listen}: {error}; free it, or set `port` or `listen` in the section \
             [web] of controller.toml"
        )
    })?;
    let runtime = WebRuntime::start().context("cannot start the threads of the web port")?;
    let (tls, current) = watch::channel(tls);
    runtime.serve(Arc::clone(gateway), listener, current).context("cannot serve the web port")?;
    Ok(Serving { _runtime: runtime, tls })
}

async fn keep_reported(controller: &Controller, status: &watch::Sender<Option<PortStatus>>) {
    let (mut changes, mut statuses) = (Changes::of(controller), status.subscribe());
    loop {
        let status = statuses.borrow_and_update().clone();
        let Some(status) = status.filter(|status| needs_report(controller, status)) else {
            tokio::select! {
                () = changes.rest(true, REPORT_INTERVAL) => {}
                _ = statuses.changed() => {}
            }
            continue;
        };
        if let Err(error) = report(controller, status).await {
            tracing::debug!(%error, "cannot report the web port's URL");
            sleep(RETRY_INTERVAL).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

fn needs_report(controller: &Controller, status: &PortStatus) -> bool {
    let (state, id) = (controller.state(), controller.member.id.0);
    if state.version < version::ACCESS || !state.controllers.contains_key(&id) {
        return false;
    }
    let has_new_certificate = state.version >= version::SUPPLIED_CERTIFICATES
        && state.auth.web_certificate(id) != status.certificate;
    has_new_certificate || state.auth.web_urls.get(&id).map_or("", String::as_str) != status.url
}

async fn report(controller: &Controller, status: PortStatus) -> anyhow::Result<()> {
    let (id, leader) = controller.raft.status().leader.context("there is no leader")?;
    let channel = controller.links.api(id, &leader, Use::Commands)?;
    let mut peers = PeersClient::new(channel);
    let report = WebReport {
        url: status.url,
        certificate_not_before_ms: status.certificate.map(|it| it.not_before_ms),
        certificate_not_after_ms: status.certificate.map(|it| it.not_after_ms),
    };
    timeout(REPORT_TIMEOUT, peers.report_web(report)).await??;
    Ok(())
}

/// Logs a problem when it first appears, and not again while it lasts.
#[derive(Default)]
struct Warning(Option<String>);

impl Warning {
    fn check<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        let problem = result.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(new) = &problem
            && problem != self.0
        {
            tracing::warn!("{new}");
        }
        self.0 = problem;
        result.ok()
    }
}
