//! Lists VMs without holding up commits or lease renewals.
//!
//! A listing runs on its own thread, outside the async runtime. A commit has to copy the state if a reader still holds
//! it, so a listing releases the state after each chunk of VMs. It locks the agents' reports only to copy from them.

use std::collections::{BTreeMap, BinaryHeap};
use std::fmt::Write;
use std::sync::Arc;

use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::{Epoch, NodeId, VmId, VmState};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::inventory::Known;
use crate::base::view;
use crate::scope::listing::{COMPLETE_LISTS, PAGES, run_listing, scan};
use crate::scope::lookup::find_node;
use crate::scope::{Requester, Scope};
use crate::vms::profile::describe_vm;

const PAGE_SIZE_MAX: u32 = 1_000;
const SEARCH_BYTES_MAX: usize = 256;
const TAGS_MAX: usize = 64;
pub async fn list_vms(
    controller: &Arc<Controller>,
    requester: &Requester,
    _: v1::ListVmsRequest,
) -> Result<v1::ListVmsReply, Error> {
    run_listing(controller, &requester.scope, &COMPLETE_LISTS, |controller, scope| {
        let mut ids = Vec::new();
        scan(controller, scope, |_, chunk| ids.extend(chunk.iter().map(|vm| vm.id)));
        v1::ListVmsReply { vms: describe_each(controller, scope, ids) }
    })
    .await
}

/// Returns one page of matching VMs. The page token is the name of the previous page's last VM, so changes between
/// two requests cause no other VM to be skipped.
pub async fn find_vms(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::FindVmsRequest,
) -> Result<v1::FindVmsReply, Error> {
    let filter = filter_of(controller, &requester.scope, &request)?;
    let size = match request.page_size {
        0 => PAGE_SIZE_MAX,
        size => size.min(PAGE_SIZE_MAX),
    };
    run_listing(controller, &requester.scope, &PAGES, move |controller, scope| {
        page_of(controller, scope, filter, &request.page_token, size as usize)
    })
    .await
}

/// Describes the VMs with these IDs. It skips any VM that has been deleted, or has left the caller's pools, since
/// the IDs were collected.
fn describe_each(
    controller: &Controller,
    scope: &Scope,
    ids: impl IntoIterator<Item = VmId>,
) -> Vec<v1::Vm> {
    let describe = |id: VmId| {
        let state = controller.state();
        let vm = state.vms.get(&id).filter(|vm| scope.sees(&vm.profile.pool))?;
        Some(describe_vm(controller, scope, &state, vm))
    };
    ids.into_iter().filter_map(describe).collect()
}

fn filter_of(
    controller: &Controller,
    scope: &Scope,
    request: &v1::FindVmsRequest,
) -> Result<Filter, Error> {
    let v1::FindVmsRequest { tags, node, state, search, pool, .. } = request.clone();
    if search.len() > SEARCH_BYTES_MAX || tags.len() > TAGS_MAX {
        return Err(Error::invalid(format!(
            "give at most {SEARCH_BYTES_MAX} bytes to search for, and at most {TAGS_MAX} tags"
        )));
    }
    let wanted = VmState::from_word(&state);
    if wanted.is_none() && !state.is_empty() {
        return Err(Error::invalid(format!(
            "`{}` is not the state of a VM; give one such as running, stopped, paused or saved",
            excerpt(&state)
        )));
    }
    if !pool.is_empty() {
        scope.find_pool(&controller.state(), &pool)?;
    }
    let node = match node.as_str() {
        "" => None,
        name if scope.sees_nodes() => Some(find_node(controller, name)?.id),
        _ => {
            return Err(Error::denied(
                "selecting VMs by node needs the permission cluster.view; leave the node out",
            ));
        }
    };
    Ok(Filter { tags, pool, node, state: wanted, search: Search::new(&search) })
}

/// Builds one page in a single pass over all VMs. The pass counts all matches, and keeps the first `size` of those
/// whose names sort after `token`.
fn page_of(
    controller: &Controller,
    scope: &Scope,
    mut filter: Filter,
    token: &str,
    size: usize,
) -> v1::FindVmsReply {
    let reports = filter.state.map(|_| Reports::of(controller)).unwrap_or_default();
    // Keep one VM more than fits on a page, to know whether another page follows. The name that sorts last is at
    // the top of the heap.
    let (mut first, mut total) = (BinaryHeap::<(String, VmId)>::new(), 0);
    scan(controller, scope, |state, chunk| {
        let known =
            if filter.search.may_be_address { Some(controller.inventory.lock()) } else { None };
        for vm in chunk.iter().filter(|vm| filter.matches(state, &reports, known.as_deref(), vm)) {
            total += 1;
            let name = vm.spec.name.as_str();
            let is_beyond =
                first.len() > size && first.peek().is_some_and(|(last, _)| last.as_str() < name);
            if name > token && !is_beyond {
                first.push((name.to_owned(), vm.id));
            }
            if first.len() > size + 1 {
                first.pop();
            }
        }
    });
    let has_more = first.len() > size;
    let mut page = first.into_sorted_vec();
    page.truncate(size);
    let last = if has_more { page.last().map(|(name, _)| name.clone()) } else { None };
    v1::FindVmsReply {
        vms: describe_each(controller, scope, page.into_iter().map(|(_, id)| id)),
        next_page_token: last.unwrap_or_default(),
        total: if token.is_empty() { total } else { 0 },
    }
}

struct Filter {
    tags: Vec<String>,
    pool: String,
    node: Option<NodeId>,
    state: Option<VmState>,
    search: Search,
}

impl Filter {
    fn matches(
        &mut self,
        state: &State,
        reports: &Reports,
        known: Option<&Known>,
        vm: &Vm,
    ) -> bool {
        let seen = || view::state_by_report(state, vm, reports.state_of(vm).map(|it| (it, ""))).0;
        (self.pool.is_empty() || self.pool == vm.profile.pool)
            && self.node.is_none_or(|node| vm.place.runner().is_some_and(|it| it.node == node))
            && self.tags.iter().all(|tag| vm.profile.has_tag(tag))
            && self.state.is_none_or(|wanted| seen() == wanted)
            && self.search.matches(vm, known)
    }
}

/// A case-insensitive text search.
struct Search {
    lower_case: String,
    /// Whether the search text could be part of an IP address. Addresses are searched only in that case, because
    /// gathering them is slow.
    may_be_address: bool,
    /// A buffer for the searchable text of one VM, such as its name, description and tags. It is reused to avoid an
    /// allocation per VM.
    texts: String,
}

impl Search {
    fn new(text: &str) -> Self {
        let is_in_address = |it: char| it.is_ascii_hexdigit() || ".:".contains(it);
        let may_be_address = !text.is_empty() && text.chars().all(is_in_address);
        Self { lower_case: text.to_lowercase(), may_be_address, texts: String::new() }
    }

    /// Whether the VM matches the search text. IP addresses are searched only if `known` is given.
    fn matches(&mut self, vm: &Vm, known: Option<&Known>) -> bool {
        if self.lower_case.is_empty() {
            return true;
        }
        let (texts, profile) = (&mut self.texts, &vm.profile);
        texts.clear();
        texts.extend([vm.spec.name.as_str(), "\n", profile.description.as_str()]);
        for (key, value) in &profile.tags {
            texts.extend(["\n", key.as_str(), "=", value.as_str()]);
        }
        if let Some(known) = known {
            for address in profile.attachments.iter().filter_map(|it| it.address) {
                let _never_fails = write!(texts, "\n{address}");
            }
            for address in known.guest_of(vm).into_iter().flat_map(|guest| &guest.addresses) {
                texts.extend(["\n", address.as_str()]);
            }
        }
        if self.lower_case.is_ascii() || texts.is_ascii() {
            texts.make_ascii_lowercase()
        } else {
            *texts = texts.to_lowercase()
        }
        texts.contains(self.lower_case.as_str())
    }
}

/// The states that each node has reported, sorted by VM and epoch.
#[derive(Default)]
struct Reports(BTreeMap<NodeId, Vec<Reported>>);

type Reported = ((VmId, Epoch), VmState);

impl Reports {
    fn of(controller: &Controller) -> Self {
        let nodes = Vec::from_iter(controller.observed().nodes.keys().copied());
        let copy = |node: NodeId| {
            let mut states = {
                let observed = controller.observed();
                let vms = observed.nodes.get(&node)?.vms.iter();
                Vec::from_iter(vms.map(|it| ((it.vm, it.epoch), it.state)))
            };
            states.sort_unstable_by_key(|(key, _)| *key);
            Some((node, states))
        };
        Self(nodes.into_iter().filter_map(copy).collect())
    }

    fn state_of(&self, vm: &Vm) -> Option<VmState> {
        let runner = vm.place.runner()?;
        let states = self.0.get(&runner.node)?;
        let at = states.binary_search_by_key(&(vm.id, runner.epoch), |(key, _)| *key).ok()?;
        states.get(at).map(|(_, state)| *state)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::vm::profile::Attachment;
    use bellwether_types::{Mac, VmRules};

    use super::*;

    #[test]
    fn a_search_finds_names_descriptions_tags_and_addresses_in_any_case() {
        let (name, kernel) = ("Web-1".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let mut vm = Vm::new(VmId::MIN, spec.try_into().unwrap(), VmRules::default(), 0);
        vm.profile.description = "Shop in MÜNCHEN".into();
        vm.profile.tags.insert("tier".into(), "Front".into());
        let address = Some([10, 88, 0, 7].into());
        let attachment = Attachment { mac: Mac::of(vm.id, 0), network: "lan".into(), address };
        vm.profile.attachments.push(attachment);
        let finds = |text: &str| {
            let (mut search, known) = (Search::new(text), Known::default());
            let known = search.may_be_address.then_some(&known);
            search.matches(&vm, known)
        };
        for text in ["", "wEB-", "shop in", "münchen", "tier=front", "88.0.7"] {
            assert!(finds(text), "{text}");
        }
        for text in ["web-2", "1shop", "lan", "88.0.8"] {
            assert!(!finds(text), "{text}");
        }
    }
}
