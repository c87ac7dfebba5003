//! `bell vm list`, and finding VMs by tag.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellwether_proto::v1;
use tokio::time::{Instant, sleep};

use super::{if_implemented, name_of};
use crate::args::VmListArgs;
use crate::client::{Cluster, Machines, Monitoring};
use crate::commands::access::require_version;
use crate::commands::{Session, node};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Listing, ToJson, vms as vms_table};
use crate::watch::before;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WHAT: &str = "list the VMs";
/// The most VMs that `ListVmLoad` takes.
const LOADS_AT_ONCE: usize = 1_000;

pub async fn run(session: &Session<'_>, args: VmListArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let node = match &args.node {
        // Look the node up first. The filter needs the node's name, and a mistyped name must fail rather than list no
        // VMs.
        Some(node) => node::query_node(&cluster, node).await?.node.unwrap_or_default().name,
        None => String::new(),
    };
    require_version(&cluster, 4, "search terms", !args.terms.is_empty()).await?;
    // The shell has already split the terms, so the quotes keep each one whole.
    let terms =
        Vec::from_iter(args.terms.iter().map(|term| format!("\"{}\"", term.replace('"', ""))));
    let mut filter = v1::FindVmsRequest {
        query: terms.join(" "),
        tags: args.tags,
        node,
        state: args.state.unwrap_or_default(),
        pool: args.pool.unwrap_or_default(),
        search: args.search.unwrap_or_default(),
        ..Default::default()
    };
    let is_filtered = filter != v1::FindVmsRequest::default();
    let empty =
        if is_filtered { "no VM matches" } else { "no VMs yet; see `bell vm create --help`" };
    // Scripts rely on the order of the JSON, which is by ID.
    if !session.output.is_json() {
        filter.order = "natural".into();
    }
    let vms = if filter != v1::FindVmsRequest::default() || args.watch {
        find(&cluster, &filter).await?
    } else {
        all(&cluster).await?
    };
    let first = listing(&cluster, &vms, args.wide).await?;
    if !args.watch {
        return session.output.table(&first.json, &first.table, empty);
    }
    let next = async || listing(&cluster, &find(&cluster, &filter).await?, args.wide).await;
    // With `--watch`, reaching the timeout is the expected end.
    before(cluster.deadline(), watch(session, &cluster, first, next, empty)).await.unwrap_or(Ok(()))
}

async fn listing(cluster: &Cluster, vms: &[v1::Vm], wide: bool) -> Result<Listing, Failure> {
    let mut listing = Listing { json: vms.to_json(), table: vms_table(vms) };
    if wide && !vms.is_empty() {
        listing.add_vm_load(vms, &loads(cluster, vms).await?);
    }
    Ok(listing)
}

async fn loads(cluster: &Cluster, vms: &[v1::Vm]) -> Result<Vec<v1::VmLoad>, Failure> {
    const WHAT: &str = "read the load of the VMs";
    let mut loads = Vec::new();
    for vms in vms.chunks(LOADS_AT_ONCE) {
        let request = v1::ListVmLoadRequest { vms: vms.iter().map(|vm| vm.id.clone()).collect() };
        let call = async |mut client: Monitoring| client.list_vm_load(request.clone()).await;
        let mut stream = cluster.query(WHAT, &Subject::Cluster, call).await?;
        let broken = |status| Failure::from_status(WHAT, &Subject::Cluster, &status);
        while let Some(load) = stream.message().await.map_err(broken)? {
            loads.push(load);
        }
    }
    Ok(loads)
}

/// Shows `listing`, and shows the list again whenever it changes. Keeps working across a change of leader.
async fn watch(
    session: &Session<'_>,
    cluster: &Cluster,
    mut listing: Listing,
    next: impl AsyncFn() -> Result<Listing, Failure>,
    empty: &str,
) -> Result<(), Failure> {
    let mut shown = None;
    loop {
        let Listing { json, table } = listing;
        let look =
            Some(if session.output.is_json() { json.to_string() } else { table.render(None) });
        if look != shown {
            session.output.table_again(&json, &table, empty)?;
            shown = look;
        }
        let mut has_warned = false;
        listing = loop {
            sleep(WATCH_INTERVAL).await;
            match next().await {
                Ok(found) => break found,
                Err(failure) if !matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                    return Err(failure);
                }
                Err(_)
                    if has_warned
                        || cluster.deadline().is_some_and(|end| Instant::now() >= end) => {}
                Err(_) => {
                    session.output.warning(
                        "The cluster does not answer, so this list is out of date; retrying.",
                    );
                    has_warned = true;
                    shown = None;
                }
            }
        };
    }
}

async fn all(cluster: &Cluster) -> Result<Vec<v1::Vm>, Failure> {
    let reply = cluster
        .ask(WHAT, &Subject::Cluster, async |mut c| c.list_vms(v1::ListVmsRequest {}).await)
        .await?;
    Ok(reply.vms)
}

/// The VMs that match. Unless the filter has an order, they are in that of `ListVms`: by ID.
pub async fn find(cluster: &Cluster, filter: &v1::FindVmsRequest) -> Result<Vec<v1::Vm>, Failure> {
    let mut request = filter.clone();
    let mut vms = Vec::new();
    loop {
        let call =
            async |mut client: Machines| if_implemented(client.find_vms(request.clone()).await);
        let Some(page) = cluster.query(WHAT, &Subject::Cluster, call).await? else {
            return Ok(all(cluster).await?.into_iter().filter(|vm| matches(filter, vm)).collect());
        };
        vms.extend(page.vms);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    // Remove duplicates. Pages are ordered by name, so a VM that was renamed meanwhile can appear on two pages.
    let mut seen = BTreeSet::new();
    vms.retain(|vm| seen.insert(vm.id.clone()));
    if filter.order.is_empty() {
        vms.sort_by(|a, b| a.id.cmp(&b.id));
    }
    Ok(vms)
}

/// Filters on the client, for controllers of the first release. Their VMs have no pool, description or address.
fn matches(filter: &v1::FindVmsRequest, vm: &v1::Vm) -> bool {
    filter.tags.iter().all(|tag| has_tag(&vm.tags, tag))
        && (filter.node.is_empty() || filter.node == vm.node)
        && (filter.state.is_empty() || filter.state == vm.state)
        && filter.pool.is_empty()
        && name_of(vm).to_lowercase().contains(&filter.search.to_lowercase())
}

/// Whether `tags` has the tag `KEY` with any value, or the tag `KEY=VALUE`.
pub fn has_tag(tags: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => tags.get(key).is_some_and(|it| it == value),
        None => tags.contains_key(wanted),
    }
}
