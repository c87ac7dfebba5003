//! The `Sites` service.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Site, SiteEdit};
use bellwether_pki::check_site_addresses;
use bellwether_proto::v1;
use bellwether_proto::v1::sites_server::Sites;
use bellwether_types::ClusterId;

use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::change;
use crate::dr::link::{self, pairing};
use crate::scope::handler::serve_unscoped;

serve_unscoped! {
    service Sites {
        fn invite_site(v1::InviteSiteRequest) -> v1::SiteInvitation = invite_site;
        fn pair_site(v1::PairSiteRequest) -> v1::Site = pair_site;
        fn list_sites(v1::ListSitesRequest) -> v1::ListSitesReply = list_sites;
        fn edit_site(v1::EditSiteRequest) -> v1::Site = edit_site;
        fn remove_site(v1::SiteRequest) -> v1::Done = remove_site;
    }
}

async fn invite_site(
    controller: &Controller,
    request: v1::InviteSiteRequest,
) -> Result<v1::SiteInvitation, Error> {
    pairing::invite(controller, request).await
}

async fn pair_site(
    controller: &Arc<Controller>,
    request: v1::PairSiteRequest,
) -> Result<v1::Site, Error> {
    let site = pairing::pair(controller, request).await?;
    link::probe(controller, site).await;
    site_by_id(controller, site)
}

async fn list_sites(
    controller: &Arc<Controller>,
    request: v1::ListSitesRequest,
) -> Result<v1::ListSitesReply, Error> {
    let state = controller.state();
    let mut sites = match request.name.as_str() {
        "" => state.dr.sites.values().collect(),
        name => vec![state.find_site(name).map_err(refusal)?],
    };
    sites.sort_by(|one, other| one.name.cmp(&other.name));
    let sites = sites.into_iter().map(|site| describe_site(controller, &state, site)).collect();
    Ok(v1::ListSitesReply { sites })
}

async fn edit_site(
    controller: &Arc<Controller>,
    request: v1::EditSiteRequest,
) -> Result<v1::Site, Error> {
    let v1::EditSiteRequest { name, addresses, .. } = request;
    let site = controller.state().find_site(&name).map_err(refusal)?.id;
    let addresses = if addresses.is_empty() { None } else { Some((addresses, true)) };
    if let Some((addresses, _)) = &addresses {
        check_site_addresses(addresses).map_err(Error::invalid)?;
    }
    let edit = SiteEdit {
        addresses,
        quota_bytes: request.quota_bytes,
        bytes_per_s: request.bytes_per_s,
        storages: request.storages,
        networks: request.networks,
        only_mapped_networks: request.only_mapped_networks,
    };
    change(controller, DrChange::EditSite { site, edit }).await?;
    site_by_id(controller, site)
}

async fn remove_site(controller: &Controller, request: v1::SiteRequest) -> Result<v1::Done, Error> {
    let site = controller.state().find_site(&request.name).map_err(refusal)?.id;
    change(controller, DrChange::RemoveSite { site }).await?;
    Ok(v1::Done::default())
}

fn site_by_id(controller: &Arc<Controller>, id: ClusterId) -> Result<v1::Site, Error> {
    let state = controller.state();
    let site = state.dr.sites.get(&id).map(|site| describe_site(controller, &state, site));
    site.ok_or_else(|| Error::not_found("the site has just been removed"))
}

fn describe_site(controller: &Arc<Controller>, state: &State, site: &Site) -> v1::Site {
    let names = |is_owned: bool| {
        let all = state.dr.replications.values();
        let shared = all.filter(|it| it.peer == site.id && it.owns() == is_owned);
        let mut names: Vec<_> = shared.map(|it| it.name.clone()).collect();
        names.sort();
        names
    };
    let contact = link::contact(controller, site.id);
    v1::Site {
        name: site.name.clone(),
        cluster_id: site.id.to_string(),
        addresses: site.addresses.clone(),
        reachable: contact.reachable,
        problem: contact.problem.unwrap_or_default(),
        heard_ms: contact.last_seen_ms.unwrap_or(0),
        round_trip_us: contact.round_trip_us,
        quota_bytes: site.quota_bytes,
        used_bytes: state.site_used_bytes(site.id),
        bytes_per_s: site.bytes_per_s,
        storages: site.storages.clone(),
        networks: site.networks.clone(),
        only_mapped_networks: site.only_mapped_networks,
        outgoing: names(true),
        incoming: names(false),
    }
}
