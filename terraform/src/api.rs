//! The client of the REST API.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use ureq::http::{Request, Response};

use crate::schema::Attribute;
use crate::schema::Mode::Free;
use crate::schema::Type::{List, Secret, Text};
use crate::value::{is_known, items, text};

pub const SETTINGS: &[Attribute] = &[
    Attribute("servers", List, Free),
    Attribute("token", Secret, Free),
    Attribute("ca_file", Text, Free),
];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// After this the request is repeated, which finds longer work still under way.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);
const REPLY_BYTES_MAX: u64 = 256 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const ATTEMPTS_MAX: usize = 60;
const TRANSIENT: [&str; 5] =
    ["no_quorum", "unavailable", "outcome_unknown", "rate_limited", "aborted"];

#[expect(clippy::disallowed_methods, reason = "nothing tells a client when a retry will succeed")]
pub fn back_off() {
    std::thread::sleep(RETRY_DELAY);
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: String,
    pub message: String,
    pub remedy: String,
}

pub fn code_of(error: &anyhow::Error) -> &str {
    error.downcast_ref::<Refusal>().map_or("", |it| &it.code)
}

pub fn unless_missing(result: Result<Value>) -> Result<Option<Value>> {
    result
        .map(Some)
        .or_else(|error| if code_of(&error) == "not_found" { Ok(None) } else { Err(error) })
}

pub fn escape(value: &Value) -> String {
    utf8_percent_encode(text(value), NON_ALPHANUMERIC).to_string()
}

pub struct Api {
    agent: ureq::Agent,
    servers: Vec<String>,
    preferred: AtomicUsize,
    token: String,
    pub is_stopping: AtomicBool,
}

impl Api {
    pub fn new(config: &Value) -> Result<Self> {
        ensure!(is_known(config), "the provider's settings must be known before the plan");
        let variable = |key: &str| std::env::var(format!("BELLWETHER_{}", key.to_uppercase())).ok();
        let setting = |key| {
            config[key]
                .as_str()
                .map(String::from)
                .or_else(|| variable(key))
                .filter(|it| !it.is_empty())
        };
        let listed =
            config["servers"].as_array().map(|all| Vec::from_iter(all.iter().map(text)).join(","));
        let servers = listed
            .or_else(|| variable("servers"))
            .context("set `servers`, or BELLWETHER_SERVERS")?;
        let servers =
            Vec::from_iter(servers.split(',').map(|it| it.trim().trim_end_matches('/').to_owned()));
        ensure!(
            servers.iter().all(|it| it.starts_with("https://")),
            "each server must be a URL such as https://10.0.0.1:7443"
        );
        let token = setting("token")
            .context("set `token`, or BELLWETHER_TOKEN; `bell token create` makes one")?;
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(REPLY_TIMEOUT));
        let token = token.trim().to_owned();
        Ok(Self {
            agent: crate::tls::agent(config.build(), setting("ca_file"))?,
            servers,
            preferred: 0.into(),
            token,
            is_stopping: false.into(),
        })
    }

    /// Repeats work through a change of leader. The work must look at what exists before it creates anything.
    pub fn patiently<T>(&self, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        for _ in 1..ATTEMPTS_MAX {
            match work() {
                Err(error)
                    if TRANSIENT.contains(&code_of(&error))
                        && !self.is_stopping.load(Ordering::Relaxed) =>
                {
                    back_off()
                }
                result => return result,
            }
        }
        work()
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", path, &Value::Null)
    }

    /// All pages of a list. The path must end in `?` or `&`.
    pub fn list(&self, path: &str, key: &str) -> Result<Vec<Value>> {
        let (mut all, mut token) = (Vec::new(), String::new());
        loop {
            let page = self.get(&format!("{path}page_token={token}"))?;
            all.extend_from_slice(items(
                page.get(key).with_context(|| format!("the reply has no `{key}`"))?,
            ));
            token = escape(&page["next_page_token"]);
            if token.is_empty() {
                return Ok(all);
            }
        }
    }

    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let at = self.preferred.load(Ordering::Relaxed);
        let result = self.send_to(&self.servers[at], method, path, body);
        if result.as_ref().is_err_and(|it| TRANSIENT.contains(&code_of(it))) {
            self.preferred.store((at + 1) % self.servers.len(), Ordering::Relaxed);
        }
        result
    }

    fn run(
        &self,
        mut request: Request<impl ureq::AsSendBody>,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        if bellwether_proxy::is_exempt_by_environment(request.uri().host().unwrap_or_default()) {
            request = self.agent.configure_request(request).proxy(None).build();
        }
        self.agent.run(request)
    }

    fn send_to(&self, server: &str, method: &str, path: &str, body: &Value) -> Result<Value> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{server}/api/v1{path}"))
            .header("Authorization", format!("Bearer {}", self.token))
            .header("Content-Type", "application/json");
        let failed = |error: ureq::Error| {
            let is_tls = matches!(&error, ureq::Error::Io(it) if it.get_ref().is_some_and(|it| it.is::<rustls::Error>()));
            let (code, remedy) = if is_tls || matches!(error, ureq::Error::Rustls(_)) {
                (
                    "",
                    "set `ca_file` to the cluster's ca.pem, and use a name or address in the server's certificate",
                )
            } else {
                ("unavailable", "check `servers`, and list every controller there")
            };
            Refusal {
                code: code.into(),
                message: format!("cannot use {server}: {error}"),
                remedy: remedy.into(),
            }
        };
        let sent = if body.is_null() {
            self.run(request.body(())?)
        } else {
            self.run(request.body(body.to_string())?)
        };
        let mut response = sent.map_err(failed)?;
        let (status, bytes) = (
            response.status(),
            response.body_mut().with_config().limit(REPLY_BYTES_MAX).read_to_vec(),
        );
        let reply: Value = serde_json::from_slice(&bytes.map_err(failed)?)
            .with_context(|| format!("{server} answered {status} without JSON"))?;
        let [code, message, remedy] =
            ["code", "message", "remedy"].map(|it| text(&reply["error"][it]).to_owned());
        if status.is_success() { Ok(reply) } else { Err(Refusal { code, message, remedy }.into()) }
    }
}
