//! Evicts Ceph clients by the same rules as `controller/src/fencing/evictions.rs` and `node-agent/src/ceph/evict.rs`.
//! The check that the silent node has stopped writing runs in the leader's process, but reads through the evicting
//! node's connection to the storage.

use std::collections::BTreeSet;
use std::rc::Rc;

use bellwether_agent_core::quiet::{EvictionWatch, Silence};
use bellwether_core::fencing::eviction::{CephReport, Eviction, Watch};
use bellwether_core::fencing::storage_access::AccessReport;
use bellwether_types::{BootId, FencingMethod, NodeId};

use super::This;
use crate::kernel::{HostId, MS, Nanos, SECOND};
use crate::sync::within;
use crate::wire::claim_path;

const ROUND: Nanos = 100 * MS;
/// How long the Ceph monitors take to commit a blocklist entry.
const COMMIT: Nanos = 150 * MS;
const COMMAND_MAX: Nanos = 10 * SECOND;

impl super::Controller {
    /// Records the nodes for whose clients managed Ceph is waiting.
    pub(crate) fn await_ceph_clients(&self, nodes: BTreeSet<NodeId>) {
        self.observed.borrow_mut().evictions.awaited = nodes;
    }

    /// Records the Ceph client of a node's boot, as a lease renewal reports it. On managed Ceph, it also records for
    /// how long the node has been without the storage.
    pub(super) async fn record_ceph_client(&self, node: NodeId, boot_id: BootId) {
        if !self.world.cluster.is_ceph {
            return;
        }
        let (high, low) = boot_id.uuid().as_u64_pair();
        let (fsid, clients) = (String::new(), vec![high.rotate_left(32) ^ low]);
        let report = CephReport { boot_id, fsid, clients, can_evict: true };
        self.observed.borrow_mut().evictions.record_report(node, Some(report));
        let methods = self.state().vms.keys().map(|it| (*it, FencingMethod::Eviction)).collect();
        self.observed.borrow_mut().fencing.record_report(node, Vec::new(), methods);
        if self.world.ceph.borrow().is_some() {
            let since = self.world.storage.cut_from_ceph_at(HostId(node.0));
            let silent_ms = since.map_or(0, |at| (self.world.kernel.now() - at) / MS);
            let (report, now) = (AccessReport { silent_ms, problem: String::new() }, self.now_ms());
            self.observed.borrow_mut().witness.record_report(node, report, Vec::new(), now);
        }
        let updates = self.observed.borrow().evictions.client_updates(&self.state());
        for change in updates {
            let _found_again = self.propose(change).await;
        }
    }
}

/// Starts the evictions that are due, without waiting for them.
pub fn look(this: &This) {
    let (state, now) = (this.state(), this.now_ms());
    let due = this.observed.borrow_mut().evictions.begin(&state, &this.world.timing, now);
    for eviction in due {
        let there = Rc::clone(this);
        this.world.kernel.spawn(this.process, async move {
            let outcome = attempt(&there, &eviction).await;
            there.world.hit("eviction", outcome.unwrap_or("stalled"));
            there.observed.borrow_mut().evictions.end(&eviction, there.now_ms());
        });
    }
}

async fn attempt(this: &This, eviction: &Eviction) -> Option<&'static str> {
    this.raft.confirm().await?;
    if let Some(watch) = &eviction.watch
        && !is_silent(this, eviction, watch).await?
    {
        return Some("alive");
    }
    this.sleep(COMMIT).await;
    let evict = this.world.storage.evict(HostId(eviction.by.0), eviction.boot_id);
    within(&this.world.kernel, this.host(), COMMAND_MAX, evict).await?.ok()?;
    for change in eviction.changes(&eviction.clients) {
        let _found_again = this.propose(change).await;
    }
    Some(if eviction.watch.is_some() { "evicted" } else { "earlier boot" })
}

/// Watches whether the node has stopped writing its heartbeat and claims. Returns `None` if the storage stalls.
async fn is_silent(this: &This, eviction: &Eviction, watch: &Watch) -> Option<bool> {
    let (mut quiet, begun) = (EvictionWatch::new(watch.quiet_ms), this.now_ms());
    loop {
        let round_ms = this.now_ms() - begun;
        let claims = watch.vms.iter().map(|vm| claim_path(*vm)).collect();
        let read = this.world.storage.watch_node(HostId(eviction.by.0), eviction.node, claims);
        let read = within(&this.world.kernel, this.host(), quiet.prompt_ms() * MS, read);
        let contents = read.await?.ok()?;
        let now_ms = this.now_ms() - begun;
        for (file, content) in contents.into_iter().enumerate() {
            quiet.saw(file, content, now_ms);
        }
        match quiet.judge(round_ms, now_ms) {
            Silence::Undecided => this.sleep(ROUND).await,
            Silence::Alive => return Some(false),
            Silence::Stalled => return None,
            Silence::Silent => return Some(true),
        }
    }
}
