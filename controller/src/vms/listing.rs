//! Lists VMs without holding up commits or lease renewals.
//!
//! A listing runs on its own thread, outside the async runtime. A commit has to copy the state if a reader still holds
//! it, so a listing releases the state after each chunk of VMs. It locks the agents' reports only to copy from them.

use std::collections::{BTreeMap, BinaryHeap};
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
use crate::vms::search::{Order, Search};

const PAGE_SIZE_MAX: u32 = 1_000;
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
    let order = Order::named(&request.order)?;
    let size = match request.page_size {
        0 => PAGE_SIZE_MAX,
        size => size.min(PAGE_SIZE_MAX),
    };
    run_listing(controller, &requester.scope, &PAGES, move |controller, scope| {
        page_of(controller, scope, filter, order, &request.page_token, size as usize)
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
    let v1::FindVmsRequest { tags, node, state, search, pool, query, .. } = request.clone();
    let search = Search::new(&search, &query)?;
    if tags.len() > TAGS_MAX {
        return Err(Error::invalid(format!("give at most {TAGS_MAX} tags")).with_field("tags"));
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
    Ok(Filter { tags, pool, node, state: wanted, search })
}

/// Builds one page in a single pass over all VMs. The pass counts all matches, and keeps the first `size` of those
/// whose names sort after `token`.
fn page_of(
    controller: &Controller,
    scope: &Scope,
    mut filter: Filter,
    order: Order,
    token: &str,
    size: usize,
) -> v1::FindVmsReply {
    let reports = filter.state.map(|_| Reports::of(controller)).unwrap_or_default();
    // Keep one VM more than fits on a page, to know whether another page follows. The name that sorts last is at
    // the top of the heap.
    let (mut first, mut total) = (BinaryHeap::<Listed>::new(), 0);
    let (mut after, mut key) = (Vec::new(), Vec::new());
    order.write_key(token, &mut after);
    scan(controller, scope, |state, chunk| {
        let known =
            if filter.search.may_be_address() { Some(controller.inventory.lock()) } else { None };
        for vm in chunk.iter().filter(|vm| filter.matches(state, &reports, known.as_deref(), vm)) {
            total += 1;
            order.write_key(&vm.spec.name, &mut key);
            let is_beyond = first.len() > size && first.peek().is_some_and(|last| last.key < key);
            if key > after && !is_beyond {
                first.push(Listed { key: key.clone(), name: vm.spec.name.clone(), id: vm.id });
            }
            if first.len() > size + 1 {
                first.pop();
            }
        }
    });
    let has_more = first.len() > size;
    let mut page = first.into_sorted_vec();
    page.truncate(size);
    let last = if has_more { page.last().map(|last| last.name.clone()) } else { None };
    v1::FindVmsReply {
        vms: describe_each(controller, scope, page.into_iter().map(|listed| listed.id)),
        next_page_token: last.unwrap_or_default(),
        total: if token.is_empty() { total } else { 0 },
    }
}

/// A VM on a page. It sorts by its key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Listed {
    key: Vec<u8>,
    name: String,
    id: VmId,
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
