//! A request's caller and address, and the headers in which a follower passes them to the leader.
//!
//! Only a controller of the cluster may send these headers, and a follower replaces any that a client has sent. For a
//! web request, the follower sets [`ON_BEHALF_OF`] to [`WEB_CLIENT`]. A leader of the first release knows only that
//! header, and refuses that value. So even with such a leader, a web request never acts with the identity of the
//! controller that forwards it.

use std::net::IpAddr;

use bellwether_gateway::WebClient;
use bellwether_member::not_started;
use bellwether_pki::{ConnectInfo, Identity, Role};
use bellwether_types::MemberRole;
use http::{HeaderMap, HeaderValue, Request};
use tonic::Status;
use tonic::body::Body;

use crate::base::caller::{Certificate, Credential, presented_certificate};
use crate::base::controller::Controller;

/// The header that identifies the client of a forwarded request. Its value is the URI in the client's certificate, or
/// [`WEB_CLIENT`].
const ON_BEHALF_OF: &str = "bellwether-on-behalf-of";
/// Marks a client that has no certificate. Its session or token, if any, stays in the `authorization` header.
const WEB_CLIENT: &str = "web-client";
/// The header that carries an administrator certificate's serial number, and the start and end of its validity.
const CERTIFICATE: &str = "bellwether-certificate";
const CLIENT_ADDRESS: &str = "bellwether-client-address";

/// The client's credential and address, attached to every request that reaches the guard. For agents and controllers it
/// holds no credential. Their identity is in [`ConnectInfo`], which a web request never has.
#[derive(Clone, Debug)]
pub struct Origin {
    pub credential: Credential,
    pub address: IpAddr,
}

/// Attaches the [`Origin`] to a request. Returns whether another controller has already forwarded the request.
pub fn establish(controller: &Controller, request: &mut Request<Body>) -> Result<bool, Status> {
    let [on_behalf_of, certificate, address] =
        [ON_BEHALF_OF, CERTIFICATE, CLIENT_ADDRESS].map(|name| request.headers_mut().remove(name));
    let web = request.extensions().get::<WebClient>().map(|client| client.address);
    let connection = request.extensions_mut().remove::<ConnectInfo>();
    let mut info = if web.is_none() { connection } else { None };
    let peer = web.or(info.as_ref().map(|info| info.remote_addr.ip()));
    let mut client = peer.ok_or_else(|| Status::internal("the request has no peer"))?;
    if let Some(named) = &on_behalf_of {
        let forwarder = check_forwarder(controller, info)?;
        let identity = vouched_identity(controller, text(named))?;
        info = identity.map(|identity| ConnectInfo { identity: Some(identity), ..forwarder });
        client = address.and_then(|address| text(&address).parse().ok()).unwrap_or(client);
    }
    let credential = match &info {
        None => bearer(request.headers()),
        Some(ConnectInfo { identity: Some(admin), peer_certs, .. })
            if admin.role == Role::Admin =>
        {
            let name = admin.name.clone();
            let read = match on_behalf_of {
                Some(_) => vouched_certificate(name, certificate.as_ref().map(text)),
                None => peer_certs.first().and_then(|der| presented_certificate(name, der)),
            };
            let unreadable = || Status::unauthenticated("the client's certificate cannot be read");
            Credential::Certificate(read.ok_or_else(unreadable)?)
        }
        Some(_) => Credential::Anonymous,
    };
    request.extensions_mut().insert(Origin { credential, address: client.to_canonical() });
    if let Some(info) = info {
        request.extensions_mut().insert(info);
    }
    Ok(on_behalf_of.is_some())
}

/// Writes the client's identity, address and certificate details into the request's headers, for the leader to read
/// after forwarding.
pub fn vouch(request: &mut Request<Body>) -> Result<(), Status> {
    let extensions = request.extensions();
    let identity = extensions.get::<ConnectInfo>().and_then(|info| info.identity.as_ref());
    let mut headers = vec![(ON_BEHALF_OF, identity.map_or(WEB_CLIENT.to_owned(), Identity::uri))];
    if let Some(Origin { credential, address }) = extensions.get::<Origin>() {
        headers.push((CLIENT_ADDRESS, address.to_string()));
        if let Credential::Certificate(it) = credential {
            headers.push((
                CERTIFICATE,
                format!("{} {} {}", it.serial, it.not_before_ms, it.not_after_ms),
            ));
        }
    }
    for (name, value) in headers {
        let value = HeaderValue::from_bytes(value.as_bytes());
        let value = value.map_err(|error| Status::internal(format!("{name}: {error}")))?;
        request.headers_mut().insert(name, value);
    }
    Ok(())
}

fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or_default()
}

fn check_forwarder(
    controller: &Controller,
    info: Option<ConnectInfo>,
) -> Result<ConnectInfo, Status> {
    let denied = || Status::permission_denied("only controllers may forward requests");
    let info = info.ok_or_else(denied)?;
    let by = info.identity.as_ref().filter(|by| by.role == Role::Controller).ok_or_else(denied)?;
    // If the forwarding controller was removed and does not know it yet, its client must try another controller.
    if controller.was_removed(MemberRole::Controller, by.id) {
        return Err(not_started(format!(
            "the controller {} was removed from the cluster; run `bell context refresh` to update \
             the endpoints",
            by.name
        )));
    }
    Ok(info)
}

fn vouched_identity(controller: &Controller, named: &str) -> Result<Option<Identity>, Status> {
    if named == WEB_CLIENT {
        return Ok(None);
    }
    let identity = Identity::from_uri(named)
        .map_err(|error| Status::invalid_argument(format!("{ON_BEHALF_OF}: {error}")))?;
    if identity.cluster == controller.member.cluster_id {
        Ok(Some(identity))
    } else {
        Err(Status::permission_denied("the forwarded request comes from another cluster"))
    }
}

/// Parses the forwarded details of an administrator certificate. A controller of the first release sends only the name.
fn vouched_certificate(name: String, details: Option<&str>) -> Option<Certificate> {
    let mut words = details.unwrap_or(" 0 0").split(' ');
    let serial = words.next()?.to_owned();
    let (not_before_ms, not_after_ms) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some(Certificate { name, serial, not_before_ms, not_after_ms })
}

fn bearer(headers: &HeaderMap) -> Credential {
    match headers.get(http::header::AUTHORIZATION).and_then(|value| text(value).split_once(' ')) {
        Some((scheme, secret)) if scheme.eq_ignore_ascii_case("bearer") => {
            Credential::Bearer(secret.trim().to_owned())
        }
        _ => Credential::Anonymous,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_web_client_uri_does_not_parse_as_an_identity() {
        assert!(Identity::from_uri(WEB_CLIENT).is_err());
    }

    #[test]
    fn a_forwarded_certificate_has_all_its_details_or_none() {
        let read = |details| {
            vouched_certificate("ann".into(), details).map(|it| (it.serial, it.not_after_ms))
        };
        assert_eq!(read(Some("0a 1 2")), Some(("0a".into(), 2)));
        assert_eq!(read(None), Some((String::new(), 0)));
        assert_eq!(read(Some("0a 1")), None);
    }
}
