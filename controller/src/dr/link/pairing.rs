//! Pairs two clusters.
//!
//! ```text
//! inviting site                               pairing site
//! commit Invite  ---- token, by an operator -->  commit SetKey
//! commit Pair    <--- Pair(secret, identity) ---
//!                ---- identity --------------->  commit Pair
//! ```
//!
//! The invitation records the public key of the site that used it. So after a crash between the two commits, the same
//! site can repeat the command with the same token, and no other can.

use std::net::SocketAddr;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Invitation, Site, SiteKey};
use bellwether_member::check_name;
use bellwether_pki::{CaPin, JoinSecret, KeyAndCsr, SiteToken, check_site_addresses};
use bellwether_proto::v1;
use bellwether_types::ClusterId;

use super::connection::{Connection, first_answer, internal, named, tls};
use super::site_with_key;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::change;

const VALID_S_DEFAULT: u64 = 3_600;
const VALID_S_MAX: u64 = 7 * 24 * 3_600;
const PUBLIC_KEY_LEN_MAX: usize = 1_024;
/// The name in the certificate of the site key. Nothing reads it.
const KEY_NAME: &str = "site";

pub(super) fn key(controller: &Controller) -> Result<KeyAndCsr, Error> {
    let state = controller.state();
    let key = state.dr.key.as_ref().ok_or_else(|| internal("this cluster has no site key"))?;
    KeyAndCsr::from_key_pem(&key.0, KEY_NAME).map_err(internal)
}

async fn ensure_key(controller: &Controller) -> Result<(), Error> {
    if controller.state().dr.key.is_some() {
        return Ok(());
    }
    let key = SiteKey(KeyAndCsr::generate(KEY_NAME).map_err(internal)?.key_pem().to_string());
    change(controller, DrChange::SetKey { key }).await.map(drop)
}

/// The join ports of this cluster's controllers.
pub(super) fn own_addresses(state: &State) -> Vec<String> {
    let addresses = state.controllers.values().filter_map(|member| {
        Some(SocketAddr::new(member.address.parse().ok()?, member.ports.join).to_string())
    });
    addresses.collect()
}

/// This cluster's identity for pairing. It lists the `chosen` addresses if there are any, and otherwise the
/// controllers' own.
fn identity(controller: &Controller, chosen: &[String]) -> Result<v1::SiteIdentity, Error> {
    let addresses = match chosen {
        [] => own_addresses(&controller.state()),
        chosen => chosen.to_vec(),
    };
    check_site_addresses(&addresses).map_err(Error::invalid)?;
    Ok(v1::SiteIdentity {
        cluster_id: controller.member.cluster_id.to_string(),
        name: controller.member.cluster_name.clone(),
        ca_pin: controller.ca_pin().to_string(),
        public_key: key(controller)?.spki(),
        addresses,
        has_fixed_addresses: !chosen.is_empty(),
    })
}

/// Validates the identity that a site presents. If `name` is empty, the site's own name is used.
fn read_site(identity: v1::SiteIdentity, name: &str, quota_bytes: u64) -> Result<Site, Error> {
    let malformed = || Error::invalid("the identity of the site is malformed");
    let name = if name.is_empty() { identity.name } else { name.to_owned() };
    check_name(&name).map_err(|error| Error::invalid(error.to_string()))?;
    check_site_addresses(&identity.addresses).map_err(Error::invalid)?;
    if !(1..=PUBLIC_KEY_LEN_MAX).contains(&identity.public_key.len()) {
        return Err(malformed());
    }
    Ok(Site {
        id: identity.cluster_id.parse().map_err(|_| malformed())?,
        name,
        ca_pin: identity.ca_pin.parse::<CaPin>().map_err(|_| malformed())?.to_string(),
        public_key: identity.public_key,
        addresses: identity.addresses,
        has_fixed_addresses: identity.has_fixed_addresses,
        quota_bytes,
        bytes_per_s: 0,
        storages: <_>::default(),
        networks: <_>::default(),
        only_mapped_networks: false,
    })
}

fn is_name_taken(state: &State, name: &str, site: ClusterId) -> bool {
    state.dr.sites.values().any(|other| other.name == name && other.id != site)
}

/// Refuses a new site that would replace an already paired one. A pairing token must not let its holder impersonate a
/// paired site.
fn check_is_no_impostor(state: &State, site: &Site) -> Result<(), Error> {
    let similar = [state.dr.sites.get(&site.id), site_with_key(state, &site.public_key)];
    let is_same = |known: &Site| {
        known.id == site.id && known.public_key == site.public_key && known.ca_pin == site.ca_pin
    };
    if similar.into_iter().flatten().all(is_same) {
        Ok(())
    } else {
        Err(Error::already_exists(
            "a site with this cluster ID or key is already paired under another identity; remove \
             it with `bell site remove` first",
        ))
    }
}

pub async fn invite(
    controller: &Controller,
    request: v1::InviteSiteRequest,
) -> Result<v1::SiteInvitation, Error> {
    let v1::InviteSiteRequest { name, valid_s, addresses, quota_bytes, only_mapped_networks } =
        request;
    if valid_s > VALID_S_MAX {
        return Err(Error::invalid("a site token can be valid for at most 7 days"));
    }
    if !name.is_empty() {
        check_name(&name).map_err(|error| Error::invalid(error.to_string()))?;
    }
    ensure_key(controller).await?;
    let token = SiteToken {
        cluster: controller.member.cluster_id,
        ca_pin: controller.ca_pin(),
        secret: JoinSecret::generate().map_err(internal)?,
        addresses: identity(controller, &addresses)?.addresses,
    };
    let valid_s = if valid_s == 0 { VALID_S_DEFAULT } else { valid_s };
    let expires_at = controller.clock.now_ms() + valid_s * 1_000;
    let invitation = Invitation {
        name,
        quota_bytes,
        expires_at,
        addresses,
        used_by: None,
        only_mapped_networks,
    };
    let hash = *token.secret.hash().as_bytes();
    change(controller, DrChange::Invite { hash, invitation }).await?;
    Ok(v1::SiteInvitation { token: token.to_text().to_string(), expires_ms: expires_at })
}

/// Pairs with another cluster by using its pairing token, and returns that cluster's ID.
pub async fn pair(
    controller: &Controller,
    request: v1::PairSiteRequest,
) -> Result<ClusterId, Error> {
    let (name, token) = (&request.name, request.token.parse::<SiteToken>());
    let token = token.map_err(|error| Error::invalid(error.to_string()))?;
    check_name(name).map_err(|error| Error::invalid(error.to_string()))?;
    if token.cluster == controller.member.cluster_id {
        return Err(Error::invalid(
            "this token was made by this cluster; run `bell site pair` at the other site",
        ));
    }
    if is_name_taken(&controller.state(), name, token.cluster) {
        let text = format!("another site is already named {name}; choose a different name");
        return Err(Error::already_exists(text));
    }
    ensure_key(controller).await?;
    let own = Some(identity(controller, &request.addresses)?);
    let message = v1::PairRequest { secret: token.secret.to_wire().to_string(), site: own };
    let tls = tls(controller, token.ca_pin)?;
    let mut calls = Vec::new();
    for address in &token.addresses {
        let (connection, message) = (Connection::new(address, token.ca_pin, &tls), message.clone());
        calls.push((address.clone(), call_pair(connection, message)));
    }
    let reply = first_answer(calls).await.map_err(|error| named(name, &error))?;
    let mut site = read_site(reply.site.unwrap_or_default(), name, request.quota_bytes)?;
    site.only_mapped_networks = request.only_mapped_networks;
    if site.id != token.cluster || site.ca_pin != token.ca_pin.to_string() {
        let text = format!("site {name} is not the cluster that made the token; get a new token");
        return Err(Error::refused(text));
    }
    check_is_no_impostor(&controller.state(), &site)?;
    change(controller, DrChange::Pair { site, invitation: None }).await?;
    Ok(token.cluster)
}

async fn call_pair(
    mut connection: Connection,
    message: v1::PairRequest,
) -> Result<v1::PairReply, Error> {
    let reply = connection.calls.pair(message).await?;
    Ok(reply.into_inner())
}

/// Serves a `Pair` call from the holder of `public_key`. Everything is checked before the first commit, so that
/// unauthenticated callers cannot fill the log.
pub async fn redeem(
    controller: &Controller,
    public_key: &[u8],
    request: v1::PairRequest,
) -> Result<v1::PairReply, Error> {
    let hash = JoinSecret::from_wire(&request.secret).map_err(|_| unusable("is damaged"))?.hash();
    let (hash, now) = (*hash.as_bytes(), controller.clock.now_ms());
    let invitation = valid_invitation(&controller.state(), &hash, public_key, now)?;
    let site = request.site.unwrap_or_default();
    let mut site = read_site(site, &invitation.name, invitation.quota_bytes)?;
    site.only_mapped_networks = invitation.only_mapped_networks;
    if site.public_key != public_key || site.id == controller.member.cluster_id {
        return Err(Error::denied("the identity in the request is not the caller's"));
    }
    check_is_no_impostor(&controller.state(), &site)?;
    if is_name_taken(&controller.state(), &site.name, site.id) {
        return Err(Error::already_exists(format!(
            "it already has a site named {}; run `bell site invite` there with a different name",
            site.name
        )));
    }
    if invitation.used_by.is_none() {
        change(controller, DrChange::Pair { site, invitation: Some(hash) }).await?;
    }
    Ok(v1::PairReply { site: Some(identity(controller, &invitation.addresses)?) })
}

fn valid_invitation(
    state: &State,
    hash: &[u8; 32],
    public_key: &[u8],
    now: u64,
) -> Result<Invitation, Error> {
    let invitation = state.dr.invitations.get(hash);
    let invitation = invitation.ok_or_else(|| unusable("is unknown or has expired"))?;
    match invitation.used_by.as_deref() {
        // A site that was removed cannot return with its old token.
        Some(key) if key != public_key || site_with_key(state, key).is_none() => {
            Err(unusable("has already been used"))
        }
        None if now >= invitation.expires_at => Err(unusable("has expired")),
        _ => Ok(invitation.clone()),
    }
}

fn unusable(why: &str) -> Error {
    Error::denied(format!("the token {why}; run `bell site invite` there for a new one"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(number: u8, key: u8) -> Site {
        let identity = v1::SiteIdentity {
            cluster_id: format!("00000000-0000-0000-0000-{number:012}"),
            name: "west".into(),
            ca_pin: CaPin::from_bytes([number; 32]).to_string(),
            public_key: vec![key],
            addresses: vec!["127.0.0.1:7402".into()],
            has_fixed_addresses: false,
        };
        read_site(identity, "", 0).unwrap()
    }

    #[test]
    fn a_token_can_be_reused_only_by_the_site_that_it_paired() {
        let (mut state, hash, west) = (State::default(), [1; 32], site(1, 1));
        let refusal = |state: &State, key: u8, now| {
            valid_invitation(state, &hash, &[key], now).err().map(|it| it.message().to_owned())
        };
        assert!(refusal(&state, 1, 0).unwrap().contains("unknown"));
        let (name, addresses) = (String::new(), Vec::new());
        let unused = Invitation {
            name,
            quota_bytes: 0,
            expires_at: 9,
            addresses,
            used_by: None,
            only_mapped_networks: false,
        };
        state.dr.invitations.insert(hash, unused.clone());
        assert_eq!(refusal(&state, 1, 8), None);
        assert!(refusal(&state, 1, 9).unwrap().contains("has expired"));

        state.dr.invitations.insert(hash, Invitation { used_by: Some(vec![1]), ..unused });
        state.dr.sites.insert(west.id, west);
        assert_eq!(refusal(&state, 1, 99), None);
        assert!(refusal(&state, 2, 0).unwrap().contains("already been used"));
        state.dr.sites.clear();
        assert!(refusal(&state, 1, 0).unwrap().contains("already been used"));
    }

    #[test]
    fn a_new_site_cannot_take_the_id_or_the_key_of_a_paired_one() {
        let mut state = State::default();
        state.dr.sites.insert(site(1, 1).id, site(1, 1));
        let is_accepted = |site| check_is_no_impostor(&state, &site).is_ok();
        assert!(is_accepted(site(1, 1)) && is_accepted(site(2, 2)));
        assert!(!is_accepted(site(1, 2)) && !is_accepted(site(2, 1)));
    }
}
