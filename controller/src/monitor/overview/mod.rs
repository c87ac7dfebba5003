//! `GetOverview`: how well the VMs are protected, and what needs an operator.

mod cluster;
mod incidents;
mod protection;
mod vms;

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::placement::planner;
use bellwether_core::state::Level;
use bellwether_proto::v1;
use tokio::time::{Instant, sleep};

use super::blocking;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::monitor::Usage;
use crate::scope::Scope;

const ATTENTION_MAX: usize = 100;
/// The maximum age of the cached summaries. They change even without a commit, as backups age.
const CACHE_AGE_MAX: Duration = Duration::from_secs(30);
/// The time between the starts of two scans, as a multiple of a scan's duration. So even in a busy cluster, scanning
/// takes at most a fifth of the time.
const TIME_PER_SCAN: u32 = 5;
/// A scan of the VMs that is quicker than this is repeated after every change of the state.
const SCAN_NEGLIGIBLE: Duration = Duration::from_millis(20);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The last scan of the VMs, which all callers share.
#[derive(Default)]
pub struct Cache(tokio::sync::Mutex<Option<Scan>>);

struct Scan {
    revision: u64,
    begun: Instant,
    took: Duration,
    summaries: Arc<vms::ByPool>,
}

fn item(level: Level, kind: &str, name: &str, text: String, remedy: String) -> v1::Attention {
    v1::Attention {
        level: level.as_str().into(),
        kind: kind.into(),
        name: name.into(),
        text,
        remedy,
        ..Default::default()
    }
}

fn offering(action: &str, item: v1::Attention) -> v1::Attention {
    v1::Attention { action: action.into(), ..item }
}

pub async fn overview(
    controller: &Arc<Controller>,
    rights: &Rights,
) -> Result<v1::Overview, Error> {
    let summaries = summaries(controller).await?;
    let mut overview = vms::overview(&summaries, rights);
    if rights.has(Permission::ClusterView) {
        add_capacity(controller, &mut overview);
    }
    // Put the cluster's items first. The sort by severity below is stable, so at equal severity, causes such as a lost
    // node come before their effects on VMs.
    overview.attention.splice(..0, attention(controller, rights));
    let rank = |level: &str| ["error", "warn"].iter().position(|it| *it == level).unwrap_or(2);
    overview.attention.sort_by_key(|item| rank(&item.level));
    overview.incidents =
        incidents::current(controller, &Scope::with_rights(rights.clone(), Permission::VmView));
    incidents::sum_up(&mut overview);
    incidents::shorten(&mut overview.attention, ATTENTION_MAX);
    Ok(overview)
}

async fn summaries(controller: &Arc<Controller>) -> Result<Arc<vms::ByPool>, Error> {
    let (asked_at, asked_revision) = (Instant::now(), controller.revision());
    let mut cached = controller.part::<Usage>().summaries.0.lock().await;
    if let Some(scan) = cached.as_ref() {
        let is_current = scan.revision == asked_revision && scan.begun.elapsed() < CACHE_AGE_MAX;
        if is_current || scan.begun > asked_at {
            return Ok(Arc::clone(&scan.summaries));
        }
        // The cached scan of the VMs is out of date, and a client would keep showing it until the next change. So scan
        // again, but first wait as long as `TIME_PER_SCAN` requires.
        if scan.took > SCAN_NEGLIGIBLE {
            tokio::time::sleep_until(scan.begun + scan.took * TIME_PER_SCAN).await;
        }
    }
    let (revision, begun) = (controller.revision(), Instant::now());
    let scanner = Arc::clone(controller);
    let summaries = Arc::new(blocking(move || vms::summarise(&scanner)).await?);
    *cached =
        Some(Scan { revision, begun, took: begun.elapsed(), summaries: Arc::clone(&summaries) });
    Ok(summaries)
}

fn add_capacity(controller: &Controller, overview: &mut v1::Overview) {
    let state = controller.state();
    overview.nodes_total = state.nodes.len() as u64;
    for node in state.nodes.values().filter(|node| node.is_online()) {
        let free = planner::free(&state, node);
        overview.nodes_online += 1;
        overview.memory_mib += node.memory_mib;
        overview.memory_used_mib += node.memory_mib - free.memory_mib;
        overview.vcpus += u64::from(node.vcpus);
        overview.vcpus_used += u64::from(node.vcpus - free.vcpus);
    }
    let quorum = controller.observed().voters.without(&<_>::default());
    overview.controllers_reachable = quorum.left as u64;
    overview.controllers_total = quorum.voters as u64;
}

/// The overview's items that need an operator's attention, except those about single VMs.
fn attention(controller: &Arc<Controller>, rights: &Rights) -> Vec<v1::Attention> {
    type Check = fn(&Arc<Controller>) -> Vec<v1::Attention>;
    let checks: [(Permission, Check); 12] = [
        (Permission::ClusterView, cluster::suspensions),
        (Permission::ClusterView, cluster::shutdown),
        (Permission::ClusterView, cluster::controllers),
        (Permission::ClusterView, cluster::nodes),
        (Permission::ClusterView, cluster::storages),
        (Permission::ClusterView, cluster::ceph),
        (Permission::ClusterView, cluster::luns),
        (Permission::ClusterView, cluster::networks),
        (Permission::ClusterView, cluster::certificates),
        (Permission::BackupView, protection::backups),
        (Permission::DrView, protection::sites),
        (Permission::NotificationManage, protection::notifications),
    ];
    let allowed = checks.into_iter().filter(|(permission, _)| rights.has(*permission));
    allowed.flat_map(|(_, check)| check(controller)).collect()
}

/// Notifies `WatchCluster` clients when an overview item appears or disappears. Watching the replicated state is not
/// enough, because some items, such as a silent controller, are not in it.
pub async fn watch(controller: &Arc<Controller>) {
    let (rights, mut known) = (Rights::all(), Vec::new());
    loop {
        sleep(WATCH_INTERVAL).await;
        let items = attention(controller, &rights).into_iter();
        let items: Vec<_> =
            items.map(|item| (item.level, item.kind, item.name, item.nodes, item.action)).collect();
        if items != known {
            known = items;
            controller.note_volatile_change();
        }
    }
}
