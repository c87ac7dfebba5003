//! Decides which certificate a login trusts, before any secret is sent.

use std::net::SocketAddr;
use std::path::Path;

use bellwether_input::read_text;
use bellwether_pki::CaPin;
use bellwether_proto::v1;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::query;
use crate::args::LoginArgs;
use crate::client::login::{Bearer, Login};
use crate::client::trust::{SeenChain, Trust};
use crate::client::{Cluster, Sessions};
use crate::commands::Session;
use crate::exit::{Exit, Failure};
use crate::output::escape;

type Certificates = Vec<CertificateDer<'static>>;

/// Decides which certificate to trust. An already pinned certificate is replaced only by `--ca-file` or
/// `--fingerprint`, never by a prompt.
pub async fn establish_trust(
    session: &Session<'_>,
    args: &LoginArgs,
    login: &mut Login,
    endpoints: &[SocketAddr],
) -> Result<(), Failure> {
    if let Some(path) = &args.ca {
        login.trust.pin(&read_certificates(path)?);
    } else if args.fingerprint.is_some() || login.trust.certificates.is_empty() {
        let chain = presented_chain(session, endpoints).await?;
        let chosen = match args.fingerprint {
            Some(wanted) => with_fingerprint(chain, wanted)?,
            None => ask(session, chain, &login.url)?,
        };
        login.trust.pin(&[chosen]);
    }
    Ok(())
}

fn read_certificates(path: &Path) -> Result<Certificates, Failure> {
    let bad = |reason: String| Failure::usage(format!("--ca-file `{}`: {reason}", path.display()));
    let text = read_text(path).map_err(|error| bad(error.to_string()))?;
    let found: Certificates = CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect();
    if found.is_empty() { Err(bad("it has no PEM certificate".into())) } else { Ok(found) }
}

/// Begins a handshake that trusts nothing, to see the server's certificates.
async fn presented_chain(
    session: &Session<'_>,
    endpoints: &[SocketAddr],
) -> Result<Certificates, Failure> {
    let seen = SeenChain::default();
    let tls = Trust::default().recording_tls(SeenChain::clone(&seen))?;
    let cluster =
        Cluster::https(endpoints.to_vec(), tls, Bearer::default(), session.global.timeout);
    let call = async |mut api: Sessions| api.get_login_options(v1::LoginOptionsRequest {}).await;
    let result = query(&cluster, "log in", call).await;
    match seen.get() {
        Some(chain) => Ok(chain.clone()),
        None => result.map(|_| Vec::new()).map_err(|failure| {
            failure.remedy("check the address; the web console's port is 7443 unless it is configured otherwise")
        }),
    }
}

fn with_fingerprint(
    chain: Certificates,
    wanted: CaPin,
) -> Result<CertificateDer<'static>, Failure> {
    // A fingerprint identifies a key, so several certificates may match. Take the last one as the CA. The server is
    // then accepted only if that key signed the server's certificate, or is the server's own key.
    chain.into_iter().rfind(|it| CaPin::of(it).is_ok_and(|pin| pin == wanted)).ok_or_else(|| {
        Failure::new(Exit::Forbidden, "cannot log in: no certificate of the server has this fingerprint")
            .remedy("check the address and the fingerprint; if the server has the operator's own certificate, use --ca-file")
    })
}

fn ask(
    session: &Session<'_>,
    mut chain: Certificates,
    url: &str,
) -> Result<CertificateDer<'static>, Failure> {
    let top = chain.pop().and_then(|top| Some((CaPin::of(&top).ok()?, top)));
    let (pin, top) = top.ok_or_else(|| {
        Failure::new(Exit::Forbidden, "cannot log in: the server's certificate is malformed")
    })?;
    let unknown =
        format!("the certificate of {url} is not trusted yet; its CA has the fingerprint {pin}");
    let compare = "compare it with the fingerprint that `bell whoami` shows to an administrator";
    match session
        .output
        .question(&format!("{}\nFirst {compare}. Trust it? [y/N]", escape(&unknown)))
        .as_deref()
    {
        Some("y" | "Y" | "yes") => Ok(top),
        Some(_) => Err(Failure::usage("cancelled; nothing was sent")),
        None => Err(Failure::usage(unknown)
            .remedy(format!("{compare}, then give --fingerprint or --ca-file"))),
    }
}
