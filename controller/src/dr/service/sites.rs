//! The `Sites` service.

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Site, SiteEdit};
use bellwether_pki::check_site_addresses;
use bellwether_proto::v1;
use bellwether_proto::v1::sites_server::Sites;
use bellwether_types::ClusterId;
use tonic::Status;

use crate::base::commit::refusal;
use crate::base::rpc::serve;
use crate::dr::change;
use crate::dr::link::{self, pairing};
use crate::scope::handler::AdminApi;

serve! {
    impl Sites for AdminApi {
        fn invite_site(v1::InviteSiteRequest) -> v1::SiteInvitation;
        fn pair_site(v1::PairSiteRequest) -> v1::Site;
        fn list_sites(v1::ListSitesRequest) -> v1::ListSitesReply;
        fn edit_site(v1::EditSiteRequest) -> v1::Site;
        fn remove_site(v1::SiteRequest) -> v1::Done;
    }
}

impl AdminApi {
    async fn invite_site(
        &self,
        request: v1::InviteSiteRequest,
    ) -> Result<v1::SiteInvitation, Status> {
        pairing::invite(&self.controller, request).await
    }

    async fn pair_site(&self, request: v1::PairSiteRequest) -> Result<v1::Site, Status> {
        let site = pairing::pair(&self.controller, request).await?;
        link::probe(&self.controller, site).await;
        self.site_by_id(site)
    }

    async fn list_sites(
        &self,
        request: v1::ListSitesRequest,
    ) -> Result<v1::ListSitesReply, Status> {
        let state = self.controller.state();
        let mut sites = match request.name.as_str() {
            "" => state.dr.sites.values().collect(),
            name => vec![state.find_site(name).map_err(refusal)?],
        };
        sites.sort_by(|one, other| one.name.cmp(&other.name));
        let sites = sites.into_iter().map(|site| self.describe_site(&state, site)).collect();
        Ok(v1::ListSitesReply { sites })
    }

    async fn edit_site(&self, request: v1::EditSiteRequest) -> Result<v1::Site, Status> {
        let v1::EditSiteRequest { name, addresses, .. } = request;
        let site = self.controller.state().find_site(&name).map_err(refusal)?.id;
        let addresses = (!addresses.is_empty()).then_some((addresses, true));
        if let Some((addresses, _)) = &addresses {
            check_site_addresses(addresses).map_err(Status::invalid_argument)?;
        }
        let edit = SiteEdit {
            addresses,
            quota_bytes: request.quota_bytes,
            bytes_per_s: request.bytes_per_s,
            storages: request.storages,
            networks: request.networks,
            only_mapped_networks: request.only_mapped_networks,
        };
        change(&self.controller, DrChange::EditSite { site, edit }).await?;
        self.site_by_id(site)
    }

    async fn remove_site(&self, request: v1::SiteRequest) -> Result<v1::Done, Status> {
        let site = self.controller.state().find_site(&request.name).map_err(refusal)?.id;
        change(&self.controller, DrChange::RemoveSite { site }).await?;
        Ok(v1::Done::default())
    }

    fn site_by_id(&self, id: ClusterId) -> Result<v1::Site, Status> {
        let state = self.controller.state();
        let site = state.dr.sites.get(&id).map(|site| self.describe_site(&state, site));
        site.ok_or_else(|| Status::not_found("the site has just been removed"))
    }

    fn describe_site(&self, state: &State, site: &Site) -> v1::Site {
        let names = |is_owned: bool| {
            let all = state.dr.replications.values();
            let shared = all.filter(|it| it.peer == site.id && it.owns() == is_owned);
            let mut names: Vec<_> = shared.map(|it| it.name.clone()).collect();
            names.sort();
            names
        };
        let contact = link::contact(&self.controller, site.id);
        v1::Site {
            name: site.name.clone(),
            cluster_id: site.id.to_string(),
            addresses: site.addresses.clone(),
            reachable: contact.reachable,
            problem: contact.problem,
            heard_ms: contact.last_seen_ms,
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
}
