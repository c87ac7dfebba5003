//! Logins at an OpenID Connect provider: the authorization code flow with PKCE, `state` and `nonce`.

mod attempt;
mod claims;
#[cfg(test)]
mod logins;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bellwether_proto::v1::OidcSettings;
use bellwether_proxy::ProxySettings;
use bellwether_types::text::excerpt;
use http::header::{ACCEPT, AUTHORIZATION};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreErrorResponseType, CoreIdToken,
    CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::url::Url;
use openidconnect::{
    AsyncHttpClient, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl,
    Nonce, OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    RequestTokenError, Scope, TokenResponse,
};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub use self::attempt::Attempt;
pub use self::claims::{Identity, stable_user_claim};
use crate::https::Https;
use crate::{Error, Result, is_bare};

const TIMEOUT: Duration = Duration::from_secs(5);
/// How long the provider's discovery document and keys are cached.
const DISCOVERY_AGE_MAX: Duration = Duration::from_secs(600);
/// The minimum interval between two fetches of the discovery document. It applies after a failed fetch, or when the
/// provider has changed its keys.
const DISCOVERY_INTERVAL_MIN: Duration = Duration::from_secs(10);
const CALLBACK_PATH: &str = "/oidc/callback";
const REDIRECT_BYTES_MAX: usize = 512;

type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;
type Metadata = Arc<CoreProviderMetadata>;
/// When the provider was last asked, and the result.
type Discovery = (Instant, Result<Metadata>);

/// A client of one provider. Reuse it across logins, because it caches the discovery document.
pub struct Provider {
    settings: OidcSettings,
    issuer: IssuerUrl,
    http: Arc<Encrypted>,
    /// Locked during a discovery, so that concurrent logins share one.
    discovered: Arc<Mutex<Option<Discovery>>>,
}

impl Provider {
    pub fn new(settings: OidcSettings, ca_pem: &str, proxy: &ProxySettings) -> Result<Self> {
        let issuer = IssuerUrl::new(settings.issuer.clone()).ok();
        let Some(issuer) = issuer.filter(|it| is_bare(it.url()) && is_private(it.url())) else {
            return Err(Error::Invalid(
                "the issuer must be an https:// URL without a query".into(),
            ));
        };
        let http = Arc::new(Encrypted(Https::new(ca_pem, proxy, TIMEOUT)?));
        Ok(Self { settings, issuer, http, discovered: Arc::default() })
    }

    /// Tests the provider by fetching its discovery document and keys.
    pub async fn test(&self) -> Result<()> {
        self.metadata(Duration::ZERO).await.map(drop)
    }

    /// Starts a login. Returns the provider's URL for the browser, and the state that [`Self::finish`] needs.
    pub async fn begin(&self, directory: &str, redirect_url: &str) -> Result<(String, Attempt)> {
        let redirect = check_redirect(redirect_url)?;
        let metadata = self.metadata(DISCOVERY_AGE_MAX).await?;
        let client = self.client(&metadata).set_redirect_uri(redirect);
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let scopes = if self.settings.scopes.is_empty() {
            vec!["profile".to_owned(), "email".to_owned()]
        } else {
            self.settings.scopes.clone()
        };
        let (url, state, nonce) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                CsrfToken::new_random,
                Nonce::new_random,
            )
            .add_scopes(scopes.into_iter().filter(|scope| scope != "openid").map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        let attempt = Attempt {
            directory: directory.to_owned(),
            state: state.secret().clone(),
            nonce: nonce.secret().clone(),
            pkce_verifier: verifier.secret().clone(),
            redirect_url: redirect_url.to_owned(),
        };
        Ok((url.into(), attempt))
    }

    /// Redeems the authorization code that the provider sent back. A code can be redeemed only once.
    pub async fn finish(&self, attempt: &Attempt, code: &str) -> Result<Identity> {
        let metadata = self.metadata(DISCOVERY_AGE_MAX).await?;
        let tokens = self.redeem(&metadata, attempt, code).await?;
        let token = tokens
            .id_token()
            .ok_or_else(|| Error::Failed("the provider sent no ID token".into()))?;
        let mut verified = self.verify(&metadata, token, attempt);
        if matches!(verified, Err(ClaimsVerificationError::SignatureVerification(_))) {
            let renewed = self.metadata(DISCOVERY_INTERVAL_MIN).await?;
            verified = self.verify(&renewed, token, attempt);
        }
        verified.map_err(|error| Error::failed("verify the ID token", &error))?;
        let own = payload(token).ok_or_else(|| Error::Failed("the ID token is not JSON".into()))?;
        let mut sources = vec![own];
        if let Some(url) = metadata.userinfo_endpoint()
            && !claims::are_complete(&self.settings, &sources[0])
        {
            let info = self.user_info(url.url(), tokens.access_token().secret()).await?;
            if info.get("sub") != sources[0].get("sub") {
                return Err(Error::Failed(
                    "the user info is about another user than the ID token".into(),
                ));
            }
            sources.push(info);
        }
        claims::identity(&self.settings, &sources)
    }

    async fn metadata(&self, age_max: Duration) -> Result<Metadata> {
        let mut discovered = Arc::clone(&self.discovered).lock_owned().await;
        if let Some((at, result)) = &*discovered {
            let age_max =
                if result.is_ok() { age_max } else { age_max.min(DISCOVERY_INTERVAL_MIN) };
            if at.elapsed() < age_max {
                return result.clone();
            }
        }
        // Run the discovery in its own task. Otherwise a client could cancel the discovery by disconnecting, and so
        // trigger one discovery after another.
        let discovery = discover(self.issuer.clone(), Arc::clone(&self.http));
        let task = tokio::spawn(async move {
            let result = discovery.await;
            *discovered = Some((Instant::now(), result.clone()));
            result
        });
        task.await.map_err(|error| Error::failed("read the provider's description", &error))?
    }

    fn client(&self, metadata: &CoreProviderMetadata) -> Client {
        let id = ClientId::new(self.settings.client_id.clone());
        let secret = Some(self.settings.client_secret.clone()).filter(|secret| !secret.is_empty());
        let methods = metadata.token_endpoint_auth_methods_supported();
        let takes_basic =
            methods.is_none_or(|all| all.contains(&CoreClientAuthMethod::ClientSecretBasic));
        CoreClient::from_provider_metadata(metadata.clone(), id, secret.map(ClientSecret::new))
            .set_auth_type(if takes_basic { AuthType::BasicAuth } else { AuthType::RequestBody })
    }

    async fn redeem(
        &self,
        metadata: &Metadata,
        attempt: &Attempt,
        code: &str,
    ) -> Result<CoreTokenResponse> {
        let client = self.client(metadata).set_redirect_uri(check_redirect(&attempt.redirect_url)?);
        let request = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let request = request.map_err(|error| Error::failed("redeem the code", &error))?;
        let request =
            request.set_pkce_verifier(PkceCodeVerifier::new(attempt.pkce_verifier.clone()));
        // Leave the provider's error description and parser errors out of the message, because they can quote a token.
        request.request_async(&*self.http).await.map_err(|error| match error {
            RequestTokenError::ServerResponse(reply) => match reply.error() {
                CoreErrorResponseType::InvalidGrant => {
                    Error::Refused("the code is wrong, has expired or has been used".into())
                }
                other => Error::Failed(format!(
                    "the provider answered `{}`; check the client's ID and secret",
                    excerpt(other.as_ref())
                )),
            },
            RequestTokenError::Request(error) => error,
            _ => Error::Failed("the provider's token endpoint sent an invalid reply".into()),
        })
    }

    /// Checks the signature, the issuer, the audience, the expiry and the nonce.
    fn verify(
        &self,
        metadata: &Metadata,
        token: &CoreIdToken,
        attempt: &Attempt,
    ) -> Result<(), ClaimsVerificationError> {
        let client = self.client(metadata);
        // Zitadel adds the project and its other clients as audiences. Extra audiences are harmless in a token that was
        // issued to our client (`azp`).
        let is_ours = payload(token).is_some_and(|it| it["azp"] == *self.settings.client_id);
        let verifier = client.id_token_verifier().set_other_audience_verifier_fn(move |_| is_ours);
        token.claims(&verifier, &Nonce::new(attempt.nonce.clone())).map(drop)
    }

    async fn user_info(&self, url: &Url, access_token: &str) -> Result<Value> {
        const OPERATION: &str = "read the user info";
        let request = http::Request::get(url.as_str()).header(ACCEPT, "application/json");
        let request =
            request.header(AUTHORIZATION, format!("Bearer {access_token}")).body(Vec::new());
        let request = request.map_err(|error| Error::failed(OPERATION, &error))?;
        let reply = self.http.call(request).await?;
        if !reply.status().is_success() {
            return Err(Error::Failed(format!(
                "cannot {OPERATION}: the provider answered {}",
                reply.status()
            )));
        }
        serde_json::from_slice(reply.body()).map_err(|error| Error::failed(OPERATION, &error))
    }
}

async fn discover(issuer: IssuerUrl, http: Arc<Encrypted>) -> Result<Metadata> {
    match CoreProviderMetadata::discover_async(issuer, &*http).await {
        Ok(found) if is_private(found.authorization_endpoint().url()) => Ok(Arc::new(found)),
        Ok(_) => Err(Error::Failed("the provider's login page is not an https:// URL".into())),
        Err(error) => Err(Error::failed("read the provider's description", &error)),
    }
}

/// All claims of a token. This does not verify them.
fn payload(token: &CoreIdToken) -> Option<Value> {
    let bytes = URL_SAFE_NO_PAD.decode(token.to_string().split('.').nth(1)?).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Checks that a redirect URL is the console's callback page. The host is not checked, because a console can have any
/// DNS name, and the provider checks the URL against the registered ones.
fn check_redirect(text: &str) -> Result<RedirectUrl> {
    let is_callback =
        |url: &Url| url.scheme() == "https" && url.path() == CALLBACK_PATH && is_bare(url);
    let url = RedirectUrl::new(text.to_owned()).ok();
    url.filter(|it| text.len() <= REDIRECT_BYTES_MAX && is_callback(it.url())).ok_or_else(|| {
        Error::Invalid(format!("redirect_url must be https://CONSOLE{CALLBACK_PATH}"))
    })
}

/// Whether requests to this URL are safe from eavesdropping on the network.
fn is_private(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
}

/// An HTTP client that refuses plain HTTP, even if the provider's discovery document names such a URL.
struct Encrypted(Https);

impl<'c> AsyncHttpClient<'c> for Encrypted {
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let url = request.uri().to_string();
            if Url::parse(&url).is_ok_and(|url| is_private(&url)) {
                self.0.fetch(request).await
            } else {
                Err(Error::Failed(format!("`{}` is not an https:// URL", excerpt(&url))))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_only_for_loopback() {
        let allows = |url: &str| is_private(&Url::parse(url).unwrap());
        assert!(
            ["https://example.com", "http://127.0.0.2:1", "http://[::1]"].into_iter().all(allows)
        );
        assert!(
            !["http://example.com", "http://localhost.example", "javascript:a"]
                .into_iter()
                .any(allows)
        );
    }

    #[test]
    fn the_browser_returns_only_to_the_callback_page() {
        assert!(check_redirect("https://localhost:7443/oidc/callback").is_ok());
        for bad in [
            "",
            "http://a/oidc/callback",
            "https://a/",
            "https://a/oidc/callback?b",
            "https://b@a/oidc/callback",
        ] {
            assert!(check_redirect(bad).is_err(), "{bad}");
        }
    }
}
