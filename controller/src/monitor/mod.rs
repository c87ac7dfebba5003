//! The `Monitoring` service, and what the leader collects for it. None of that is replicated: a new leader begins with
//! all counters at zero, and with its copy of the history.
//!
//! | module | job |
//! |---|---|
//! | [`poll`], [`counters`] | ask the nodes for their counters, and turn them into totals and samples |
//! | [`history`], [`growth`] | keep the samples for a month, and say when a storage will be full |
//! | [`balancer`] | evens out the measured load |
//! | [`tally`] | counts migrations and failovers |
//! | [`protection`], [`announce`] | say whether each protection of a VM would work, and raise events when that changes |
//! | [`overview`], [`metrics`], [`changes`], [`load`] | answer the RPCs |

mod announce;
pub mod availability;
pub mod balancer;
mod changes;
mod counters;
pub mod growth;
pub mod history;
mod load;
mod metrics;
mod overview;
mod poll;
pub mod protection;
mod scan;
pub mod space;
mod tally;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::readiness::Survey;
use bellwether_proto::v1;
use bellwether_proto::v1::monitoring_server::{Monitoring, MonitoringServer};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::service::Routes;

use crate::base::caller::Caller;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Replies;
use crate::base::rpc::{BoxStream, serve};
use crate::certificates::{self, Expiring};
use crate::scope;
use crate::vms::readiness;
use crate::vms::readiness::Readiness;

pub use metrics::controller_metrics;

/// The delay before the first certificate check. A new leader has more urgent work than a TLS handshake with every
/// member.
const CERTIFICATES_DELAY: Duration = Duration::from_secs(60);
const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The age at which a reading of a storage's free space is discarded. Readings are taken every 10 s, so a reading this
/// old means that no node can read the storage.
const SPACE_AGE_MS_MAX: u64 = 60_000;

/// The monitoring data that this controller has collected as the leader. No lock is held across an await, or together
/// with another.
#[derive(Default)]
pub struct Usage {
    counters: Mutex<counters::Counters>,
    tally: Mutex<tally::Tally>,
    expiring: Mutex<Vec<Expiring>>,
    /// The free space of each storage, with the time of the reading.
    space: Mutex<BTreeMap<String, (u64, v1::StorageSpace)>>,
    summaries: overview::Cache,
    balancing: tokio::sync::Mutex<()>,
}

impl Usage {
    pub fn note_space(&self, storage: &str, now_ms: u64, space: v1::StorageSpace) {
        let mut known = self.space.lock();
        known.retain(|_, (at_ms, _)| now_ms.saturating_sub(*at_ms) <= SPACE_AGE_MS_MAX);
        known.insert(storage.to_owned(), (now_ms, space));
    }

    fn space(&self, storage: &str, now_ms: u64) -> Option<v1::StorageSpace> {
        let (at_ms, space) = *self.space.lock().get(storage)?;
        let age_ms = now_ms.saturating_sub(at_ms);
        if age_ms <= SPACE_AGE_MS_MAX { Some(space) } else { None }
    }
}

/// Runs the monitoring loops while this controller leads.
pub async fn run_collectors(controller: Arc<Controller>) {
    // Reset the counters from any earlier term in which this controller led, because Prometheus has since scraped
    // another leader's counters.
    *controller.part::<Usage>().counters.lock() = counters::Counters::default();
    *controller.part::<Usage>().tally.lock() = tally::Tally::new(&controller.state());
    *controller.part::<Readiness>().survey.lock() = Survey::default();
    take_over_history(&controller).await;
    tokio::join!(
        poll::poll_nodes(&controller),
        balancer::run_automatic(&controller),
        tally::count_ended_tasks(&controller),
        readiness::run_tests(&controller),
        announce::watch_protections(&controller),
        overview::watch(&controller),
        watch_certificates(&controller),
    );
}

/// Learns when the VMs were started: from the history, and from the tasks that have ended after its last samples.
async fn take_over_history(controller: &Arc<Controller>) {
    let mut counters = counters::Counters::new(history::take_over(controller).await);
    for task in controller.state().tasks.values().filter(|task| tally::has_started_vm(task)) {
        counters.note_start(task.vm, task.ended_at);
    }
    *controller.part::<Usage>().counters.lock() = counters;
}

async fn watch_certificates(controller: &Controller) {
    sleep(CERTIFICATES_DELAY).await;
    loop {
        let expiring = certificates::expiring(controller).await;
        *controller.part::<Usage>().expiring.lock() = expiring;
        sleep(CERTIFICATES_INTERVAL).await;
    }
}

/// Runs work that scales with the cluster's size on a blocking thread, so that it cannot delay lease renewals.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Error::internal(format!("collect the cluster's figures: {error}")))
}

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes.add_service(MonitoringServer::new(MonitoringApi { controller: Arc::clone(controller) }))
}

struct MonitoringApi {
    controller: Arc<Controller>,
}

serve! {
    impl Monitoring for MonitoringApi {
        type WatchClusterStream = Replies<v1::ClusterChange>;
        type ListProtectionStream = Replies<v1::VmProtection>;
        type GetMetricsStream = Replies<v1::MetricsText>;
        type ListVmLoadStream = Replies<v1::VmLoad>;

        fn get_overview(v1::OverviewRequest, caller) -> v1::Overview;
        fn list_protection(v1::ListProtectionRequest, caller) -> Replies<v1::VmProtection>;
        fn watch_cluster(v1::WatchClusterRequest, caller) -> Replies<v1::ClusterChange>;
        fn get_metrics(v1::MetricsRequest) -> Replies<v1::MetricsText>;
        fn get_vm_usage(v1::VmRequest, caller) -> v1::UsageHistory;
        fn get_node_usage(v1::NodeUsageRequest, caller) -> v1::UsageHistory;
        fn get_vm_history(v1::VmHistoryRequest, caller) -> v1::UsageHistory;
        fn get_node_history(v1::NodeHistoryRequest, caller) -> v1::UsageHistory;
        fn list_vm_load(v1::ListVmLoadRequest, caller) -> Replies<v1::VmLoad>;
        fn list_node_load(v1::ListNodeLoadRequest) -> v1::ListNodeLoadReply;
    }
}

impl MonitoringApi {
    async fn get_overview(
        &self,
        _: v1::OverviewRequest,
        caller: Caller,
    ) -> Result<v1::Overview, Error> {
        overview::overview(&self.controller, &caller.rights).await
    }

    async fn list_protection(
        &self,
        request: v1::ListProtectionRequest,
        caller: Caller,
    ) -> Result<BoxStream<v1::VmProtection>, Error> {
        protection::list(Arc::clone(&self.controller), scope::Scope::viewing(&caller), request)
            .await
    }

    async fn watch_cluster(
        &self,
        request: v1::WatchClusterRequest,
        caller: Caller,
    ) -> Result<BoxStream<v1::ClusterChange>, Error> {
        Ok(changes::watch(Arc::clone(&self.controller), caller, request.after))
    }

    async fn get_metrics(
        &self,
        _: v1::MetricsRequest,
    ) -> Result<BoxStream<v1::MetricsText>, Error> {
        metrics::cluster_metrics(Arc::clone(&self.controller)).await
    }

    async fn get_vm_usage(
        &self,
        v1::VmRequest { vm }: v1::VmRequest,
        caller: Caller,
    ) -> Result<v1::UsageHistory, Error> {
        self.get_vm_history(v1::VmHistoryRequest { vm, ..Default::default() }, caller).await
    }

    async fn get_node_usage(
        &self,
        v1::NodeUsageRequest { node }: v1::NodeUsageRequest,
        caller: Caller,
    ) -> Result<v1::UsageHistory, Error> {
        self.get_node_history(v1::NodeHistoryRequest { node, ..Default::default() }, caller).await
    }

    async fn get_vm_history(
        &self,
        request: v1::VmHistoryRequest,
        caller: Caller,
    ) -> Result<v1::UsageHistory, Error> {
        history::charts::of_vm(&self.controller, &scope::Scope::viewing(&caller), request).await
    }

    async fn get_node_history(
        &self,
        request: v1::NodeHistoryRequest,
        caller: Caller,
    ) -> Result<v1::UsageHistory, Error> {
        history::charts::of_node(&self.controller, &scope::Scope::viewing(&caller), request).await
    }

    async fn list_vm_load(
        &self,
        request: v1::ListVmLoadRequest,
        caller: Caller,
    ) -> Result<BoxStream<v1::VmLoad>, Error> {
        load::of_vms(&self.controller, &scope::Scope::viewing(&caller), request).await
    }

    async fn list_node_load(
        &self,
        _: v1::ListNodeLoadRequest,
    ) -> Result<v1::ListNodeLoadReply, Error> {
        load::of_nodes(&self.controller).await
    }
}
