//! Invitations, pairing, and this cluster's votes as a witness.

use std::collections::BTreeMap;

use bellwether_types::ClusterId;

use super::limits::{check_count, check_counter, check_id, check_line};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection, RejectionKind};
use crate::dr::{Invitation, Replication, ReplicationId, Site, SiteEdit, SiteKey, Vote};
use crate::state::State;
use crate::storage::catalog::check_name;

const SITES_MAX: usize = 256;
const INVITATIONS_MAX: usize = 256;
const ADDRESSES_MAX: usize = 16;
const ADDRESS_BYTES_MAX: usize = 260;
const KEY_BYTES_MAX: usize = 2_048;
const MAPPINGS_MAX: usize = 256;
/// The most witness votes per site. The limit is per site, so that one site cannot exhaust it for the others.
const VOTES_MAX: usize = 4_096;

impl State {
    pub(super) fn set_site_key(&mut self, key: SiteKey) -> Applied {
        if self.dr.key.is_some() {
            return Ok(Outcome::Unchanged);
        }
        self.dr.key = Some(key);
        Ok(Outcome::Done)
    }

    pub(super) fn invite(&mut self, at: u64, hash: [u8; 32], invitation: Invitation) -> Applied {
        if self.dr.invitations.contains_key(&hash) {
            return Ok(Outcome::Unchanged);
        }
        if !invitation.name.is_empty() {
            check_name("site", &invitation.name)?;
        }
        check_addresses(&invitation.addresses)?;
        let open = self.dr.invitations.values().filter(|it| it.expires_at > at).count();
        check_count("open invitations", open + 1, INVITATIONS_MAX)?;
        self.drop_old_invitations(at);
        self.dr.invitations.insert(hash, Invitation { used_by: None, ..invitation });
        self.done(at, "an invitation for one site was created".into())
    }

    /// Drops expired invitations. An invitation that a paired site has used is kept, so that the site can repeat an
    /// interrupted pairing.
    fn drop_old_invitations(&mut self, at: u64) {
        let sites = &self.dr.sites;
        let is_paired = |key: &Vec<u8>| sites.values().any(|site| site.public_key == *key);
        self.dr
            .invitations
            .retain(|_, it| it.expires_at > at || it.used_by.as_ref().is_some_and(is_paired));
    }

    pub(super) fn pair(&mut self, at: u64, mut site: Site, hash: Option<[u8; 32]>) -> Applied {
        let old = self.dr.sites.get(&site.id);
        // Whether an operator of this cluster chose the site's name.
        let mut is_named = true;
        if let Some(hash) = &hash {
            let invitation = self.open_invitation(at, hash, &site)?;
            if invitation.used_by.is_some() {
                return Ok(Outcome::Unchanged);
            }
            is_named = !invitation.name.is_empty();
            site.quota_bytes = invitation.quota_bytes;
            match (is_named, old) {
                (true, _) => site.name.clone_from(&invitation.name),
                (false, Some(old)) => site.name.clone_from(&old.name),
                (false, None) => {}
            }
        }
        if let Some(old) = old {
            site = renewed(old, site, is_named)?;
        }
        self.check_site(&site)?;
        if hash.is_none() && old == Some(&site) {
            return Ok(Outcome::Unchanged);
        }
        let text = match old {
            Some(_) => format!("the pairing with site {} was renewed", site.name),
            None => format!("site {} was paired", site.name),
        };
        self.drop_old_invitations(at);
        if let Some(invitation) = hash.and_then(|hash| self.dr.invitations.get_mut(&hash)) {
            invitation.used_by = Some(site.public_key.clone());
        }
        self.dr.sites.insert(site.id, site);
        self.done(at, text)
    }

    /// An invitation that has not expired, and that no other site has used.
    fn open_invitation(
        &self,
        at: u64,
        hash: &[u8; 32],
        site: &Site,
    ) -> Result<&Invitation, Rejection> {
        let is_paired =
            self.dr.sites.get(&site.id).is_some_and(|it| it.public_key == site.public_key);
        let is_repeated = |key: &Vec<u8>| is_paired && *key == site.public_key;
        let why = match self.dr.invitations.get(hash) {
            None => "is unknown or has expired",
            Some(it) if it.expires_at <= at => "has expired",
            Some(it) if it.used_by.as_ref().is_none_or(is_repeated) => return Ok(it),
            Some(_) => "has already been used",
        };
        Err(Rejection::denied(format!(
            "the invitation {why}; create a new one with `bell site invite`"
        )))
    }

    fn check_site(&self, site: &Site) -> Result<(), Rejection> {
        check_name("site", &site.name)?;
        check_addresses(&site.addresses)?;
        check_line("CA pin", &site.ca_pin, KEY_BYTES_MAX)?;
        check_count("bytes of a public key", site.public_key.len(), KEY_BYTES_MAX)?;
        check_count("mappings", site.storages.len().max(site.networks.len()), MAPPINGS_MAX)?;
        if self.cluster.as_ref().is_some_and(|cluster| cluster.id == site.id) {
            return Err(Rejection::invalid(
                "a cluster cannot pair with itself; run `bell site pair` at the other site",
            ));
        }
        let others = || self.dr.sites.values().filter(|other| other.id != site.id);
        check_count("sites", others().count() + 1, SITES_MAX)?;
        let taken = if others().any(|other| other.name == site.name) {
            format!("a site named {} already exists; choose another name", site.name)
        } else if others().any(|other| other.public_key == site.public_key) {
            "a paired site with another cluster ID has the same key; remove that site first".into()
        } else {
            return Ok(());
        };
        Err(Rejection::new(RejectionKind::AlreadyExists, taken))
    }

    pub(super) fn edit_site(&mut self, at: u64, id: ClusterId, edit: SiteEdit) -> Applied {
        let old = self.paired(id)?;
        let mut site = old.clone();
        if let Some(addresses) = edit.addresses {
            (site.addresses, site.has_fixed_addresses) = addresses;
        }
        site.quota_bytes = edit.quota_bytes.unwrap_or(site.quota_bytes);
        site.bytes_per_s = edit.bytes_per_s.unwrap_or(site.bytes_per_s);
        site.only_mapped_networks = edit.only_mapped_networks.unwrap_or(site.only_mapped_networks);
        for storage in edit.storages.values().filter(|name| !name.is_empty()) {
            self.storage(storage)?;
        }
        remap("storage", &mut site.storages, edit.storages)?;
        remap("network", &mut site.networks, edit.networks)?;
        self.check_site(&site)?;
        if site == *old {
            return Ok(Outcome::Unchanged);
        }
        let text = format!("the settings of site {} were changed", site.name);
        self.dr.sites.insert(id, site);
        self.done(at, text)
    }

    pub(super) fn paired(&self, id: ClusterId) -> Result<&Site, Rejection> {
        self.dr.sites.get(&id).ok_or_else(|| {
            Rejection::not_found(format!("cluster {id} is not a paired site; see `bell site list`"))
        })
    }

    pub(super) fn remove_site(&mut self, at: u64, id: ClusterId) -> Applied {
        let Some(site) = self.dr.sites.get(&id).map(|site| site.name.clone()) else {
            return Ok(Outcome::Unchanged);
        };
        let all = || self.dr.replications.values();
        if let Some(Replication { name, .. }) = all().find(|it| it.peer == id) {
            return Err(Rejection::conflict(format!(
                "cannot remove site {site}: replication {name} uses it; run `bell replication disable {name}` first"
            )));
        }
        let is_witness = |it: &&Replication| it.automatic.is_some_and(|it| it.witness == id);
        if let Some(Replication { name, .. }) = all().find(is_witness) {
            return Err(Rejection::conflict(format!(
                "cannot remove site {site}: it is the witness of replication {name}; make that failover manual first"
            )));
        }
        let dr = &mut self.dr;
        dr.sites.remove(&id);
        // As a witness, this site records a vote on which of two other sites owns a replication. Keep the vote while
        // either of those sites is still paired with this one.
        dr.votes
            .retain(|_, it| dr.sites.contains_key(&it.owner) || dr.sites.contains_key(&it.peer));
        self.done(at, format!("site {site} was removed"))
    }

    pub(super) fn vote(&mut self, at: u64, id: ReplicationId, vote: Vote) -> Applied {
        check_id(&id)?;
        check_counter("generation", vote.generation)?;
        let owner = self.paired(vote.owner)?.name.clone();
        let sites = |vote: &Vote| (vote.owner.min(vote.peer), vote.owner.max(vote.peer));
        match self.dr.votes.get(&id) {
            Some(old) if *old == vote => return Ok(Outcome::Unchanged),
            Some(old) if sites(old) != sites(&vote) => {
                return Err(Rejection::denied(format!("replication {id} is between other sites")));
            }
            Some(old) if old.generation >= vote.generation => {
                return Err(Rejection::conflict(format!(
                    "the witness has given generation {} of replication {id} to site {}",
                    old.generation,
                    self.site_name(old.owner)
                )));
            }
            Some(_) => {}
            None => {
                let owned = self.dr.votes.values().filter(|it| it.owner == vote.owner).count();
                check_count("witnessed replications of one site", owned + 1, VOTES_MAX)?;
            }
        }
        let text = format!(
            "as a witness, this cluster gave generation {} of replication {id} to site {owner}",
            vote.generation
        );
        self.dr.votes.insert(id, vote);
        self.done(at, text)
    }
}

/// Updates the record of a site that pairs again. The site keeps its limits and mappings. New credentials are accepted
/// only if an operator has named the site (`is_named`). Otherwise any cluster could claim a paired site's ID, and get
/// that site's replicas.
fn renewed(old: &Site, new: Site, is_named: bool) -> Result<Site, Rejection> {
    let is_same = old.public_key == new.public_key && old.ca_pin == new.ca_pin;
    let is_meant = is_named && old.name == new.name;
    if !is_same && !is_meant {
        return Err(Rejection::conflict(format!(
            "a cluster with this ID is already paired as site {0}, with other credentials; to renew that pairing, \
             give the name {0}",
            old.name
        )));
    }
    Ok(Site {
        quota_bytes: if new.quota_bytes == 0 { old.quota_bytes } else { new.quota_bytes },
        bytes_per_s: old.bytes_per_s,
        storages: old.storages.clone(),
        networks: old.networks.clone(),
        only_mapped_networks: old.only_mapped_networks,
        ..new
    })
}

fn check_addresses(addresses: &[String]) -> Result<(), Rejection> {
    check_count("addresses", addresses.len(), ADDRESSES_MAX)?;
    addresses.iter().try_for_each(|address| check_line("address", address, ADDRESS_BYTES_MAX))
}

fn remap(
    what: &str,
    mappings: &mut BTreeMap<String, String>,
    changes: BTreeMap<String, String>,
) -> Result<(), Rejection> {
    for (theirs, ours) in changes {
        check_name(what, &theirs)?;
        if ours.is_empty() {
            mappings.remove(&theirs);
        } else {
            check_name(what, &ours)?;
            mappings.insert(theirs, ours);
        }
    }
    Ok(())
}
