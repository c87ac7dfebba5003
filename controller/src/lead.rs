//! The leader's main loop: it plans, executes tasks, cleans up strays and adds new controllers as voters. All of
//! this stops when the leadership ends. The next leader finds everything it needs in the replicated state.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_controller_steps::{Executor, Leader as _, Rounds, TICK, release_stray};
use bellwether_core::fencing::watchdog::LeaderTiming;
use bellwether_core::reconcile::{Stray, strays};
use bellwether_raft::Stopped;
use bellwether_types::TaskId;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::base::controller::Controller;
use crate::base::jobs::BackgroundJobs;
use crate::base::pace;
use crate::fencing::{evictions, owner_probe, power};
use crate::members::{reachability, upgrade, voters};
use crate::sagas::leadership::Leadership;
use crate::storage::checks;
use crate::vms::{balloons, guests};
use crate::{
    backup, certificates, dr, identity, monitor, network, notify, recovery, storage, tasks,
    transfer, vms,
};

/// The work that a new leader can resume.
const JOBS: &[&tasks::Job] = &[
    &storage::move_default::MOVE_STORAGE,
    &storage::volumes::CREATE_DISK,
    &storage::ceph::disks::ADD,
    &storage::ceph::disks::REMOVE,
    &storage::luns::add::ADD,
    &vms::clone::CLONE,
    &vms::disk_checkpoints::DISK_CHECKPOINT,
    &vms::disk_checkpoints::REVERT,
    &vms::disk_move::MOVE_DISK,
    &vms::provision::CREATE,
    &vms::start::reboot::REBOOT,
    &crate::validate::live::VALIDATE,
    &transfer::export::EXPORT,
    &transfer::import::IMPORT,
    &transfer::upload::UPLOAD,
    &backup::copy::COPY,
    &backup::restore::RESTORE,
    &backup::restore::trial::TEST,
    &backup::service::create::BACKUP,
    &backup::service::repositories::DELETE,
    &backup::service::repositories::PRUNE,
    &backup::service::repositories::VERIFY,
    &dr::service::plans::PLAN,
    &dr::service::plans::TEST,
    &dr::service::recovery::FAILOVER,
    &dr::service::recovery::SWITCHOVER,
];

/// A loop that never ends, and the name under which it appears in metrics and in the output of `bell cluster validate`.
type Loop = (&'static str, fn(Arc<Controller>) -> BoxFuture<'static, ()>);

/// The loops that a new leader starts first, before it finishes any recovery from a lost quorum.
const FIRST_LOOPS: &[Loop] = &[
    ("voters", |it| Box::pin(voters::reconcile_voters(it))),
    ("luns", |it| Box::pin(storage::luns::reconcile_luns(it))),
    ("lost-controllers", |it| Box::pin(recovery::shut_out::notify_lost(it))),
];

/// The loops that run alongside the planning rounds for the whole leadership.
const LOOPS: &[Loop] = &[
    ("late-nodes", |it| Box::pin(recovery::survey_late_nodes(it))),
    ("storage-move-marks", |it| Box::pin(recovery::clear_stale_marks(it))),
    ("configuration-backups", |it| Box::pin(recovery::run_backups(it))),
    ("upgrade", |it| Box::pin(upgrade::raise_cluster_version(it))),
    ("controller-reachability", |it| Box::pin(reachability::watch(it))),
    ("guests", |it| Box::pin(guests::reconcile_guests(it))),
    ("networks", |it| Box::pin(network::nodes::reconcile_networks(it))),
    ("ceph", |it| Box::pin(storage::ceph::reconcile_ceph(it))),
    ("ownership-probes", |it| Box::pin(owner_probe::run_probes(it))),
    ("volume-clean-up", |it| Box::pin(storage::clean_up::clean_up(it))),
    ("disk-keys", |it| Box::pin(storage::keys::rewrap_keys(it))),
    ("export-expiry", |it| Box::pin(transfer::export::expire(it))),
    ("clone-clean-up", |it| Box::pin(vms::clone::clean_up(it))),
    ("test-vm-clean-up", |it| Box::pin(vms::temporary::clean_up(it))),
    ("thin-checkpoints", |it| Box::pin(storage::thin::watch(it))),
    ("safeguards", |it| Box::pin(storage::safeguards::keep_current(it))),
    ("storage-space", |it| Box::pin(monitor::space::watch_space(it))),
    ("backup-policies", |it| Box::pin(backup::policies::run_policies(it))),
    ("last-backups", |it| Box::pin(backup::policies::correct_last_backups(it))),
    ("repository-probes", |it| Box::pin(backup::health::probe_regularly(it))),
    ("backup-damage", |it| Box::pin(backup::damage::record_findings(it))),
    ("damaged-repositories", |it| Box::pin(backup::damage::verify_after_damage(it))),
    ("backup-pins", |it| Box::pin(backup::pins::reconcile_pins(it))),
    ("instant-restores", |it| Box::pin(backup::restore::feeds::supervise_feeds(it))),
    ("disaster-recovery", |it| Box::pin(dr::run_loops(it))),
    ("expiry", |it| Box::pin(identity::expire_credentials(it))),
    ("directory-accounts", |it| Box::pin(identity::recheck_accounts(it))),
    ("monitoring", |it| Box::pin(monitor::run_collectors(it))),
    ("notifications", |it| Box::pin(notify::supervise_senders(it))),
    ("certificate-renewal", |it| Box::pin(certificates::renewal::renew_certificates(it))),
    ("certificate-warnings", |it| Box::pin(certificates::watch(it))),
    ("supplied-certificates", |it| Box::pin(certificates::supplied::watch(it))),
    ("tasks", |it| Box::pin(tasks::supervisor::adopt_orphans(it, JOBS))),
];

/// Runs the leader's main loop whenever this controller is the leader.
pub async fn run(controller: Arc<Controller>) -> anyhow::Result<()> {
    loop {
        if let Err(Stopped) = controller.raft.await_leadership(|term| term.is_some()).await {
            return Ok(());
        }
        // After this, the local state includes everything that was acknowledged before this term.
        match controller.raft.confirm_leadership().await {
            Ok(confirmed) => {
                let leaderless_ms = controller.raft.leaderless_ms(confirmed.term);
                let (term, since) = (confirmed.term, controller.clock.now_ms());
                // Discard the observations from an earlier leadership, which are stale.
                let leader_timing = LeaderTiming {
                    timing: controller.watchdog,
                    lease_ms: controller.timing.lease_ms,
                    leading_since: since,
                };
                let has_predecessor = controller.raft.predecessor().is_some();
                controller.note(|observed| {
                    observed.begin_leading(leader_timing, leaderless_ms);
                    observed.has_predecessor = has_predecessor;
                });
                let leadership = Leadership { controller: Arc::clone(&controller), term };
                tracing::info!(term, "became the leader");
                backup::damage::inherit_doubts(&controller);
                Leader::new(&controller, leadership).lead().await;
                controller.part::<backup::Activity>().probes.expire();
                tracing::info!(term, "lost the leadership");
            }
            Err(error) => {
                tracing::debug!(%error, "leadership not confirmed yet");
                tokio::time::sleep(TICK).await;
            }
        }
    }
}

struct Leader {
    controller: Arc<Controller>,
    leadership: Leadership,
    executors: JoinSet<TaskId>,
    /// The tokio task that executes each VM task, for the tasks that have an executor.
    carried: BTreeMap<TaskId, tokio::task::Id>,
    rounds: Rounds<Leadership>,
    /// The releases of strays that are in progress.
    strays: BackgroundJobs<Stray>,
    maintenance: BackgroundJobs<()>,
    balloons: balloons::Balloons,
    fence_devices: power::FenceDevices,
    evictor: evictions::Evictor,
    storage_checks: checks::StorageChecks,
}

impl Leader {
    fn new(controller: &Arc<Controller>, leadership: Leadership) -> Self {
        Self {
            controller: Arc::clone(controller),
            rounds: Rounds::new(leadership.clone()),
            leadership,
            executors: JoinSet::new(),
            carried: BTreeMap::new(),
            strays: BackgroundJobs::default(),
            maintenance: BackgroundJobs::default(),
            balloons: balloons::Balloons::default(),
            fence_devices: power::FenceDevices::new(controller),
            evictor: evictions::Evictor::default(),
            storage_checks: checks::StorageChecks::new(controller),
        }
    }

    /// Runs the leader's main loop. Dropping this future aborts every executor. The next leader repeats their work.
    async fn lead(mut self) {
        let mut states = self.controller.raft.watch_state();
        let mut reports = self.controller.watch_reports();
        let (raft, term) = (self.controller.raft.clone(), self.leadership.term);
        let mut deposed = std::pin::pin!(raft.await_leadership(|now| now != Some(term)));
        let mut tick = tokio::time::interval(TICK);
        let _first_loops = self.start_loops(FIRST_LOOPS);
        let controller = Arc::clone(&self.controller);
        let taken_over = async {
            recovery::finish(&controller).await;
            // The loops end the interrupted tasks, from which a later leader would infer the same doubts.
            backup::damage::record_all_doubts(&controller).await;
        };
        tokio::select! {
            () = taken_over => {}
            _ = &mut deposed => return,
        }
        let mut loops = self.start_loops(LOOPS);
        loops.spawn(reachability::probe_predecessor(Arc::clone(&self.controller)));
        while self.leadership.still_leads() {
            let next_round = Instant::now() + pace::between_rounds(&self.controller.state());
            states.mark_unchanged();
            reports.mark_unchanged();
            // The other site may have failed over while this site was down. So do not plan until this site's ownership
            // of replicated VMs has been marked as unconfirmed.
            if crate::dr::link::doubt_if_down(&self.controller).await && self.rounds.run().await {
                self.carry_on();
                self.clear_strays();
                self.balloons.adjust(&self.controller);
                self.fence_devices.poll();
                self.evictor.poll(&self.controller);
                self.storage_checks.poll();
                self.maintain();
            }
            tokio::select! {
                _ = states.changed() => {}
                _ = reports.changed() => {}
                _ = &mut deposed => return,
                _ = tick.tick() => {}
                Some(done) = self.executors.join_next() => self.ended(done),
            }
            pace::wait_until(next_round).await;
            while let Some(done) = self.executors.try_join_next() {
                self.ended(done);
            }
        }
    }

    /// Starts the given loops. Dropping the result aborts them.
    fn start_loops(&self, loops: &[Loop]) -> JoinSet<()> {
        let supervised = |&(name, run): &Loop| {
            let leadership = self.leadership.clone();
            async move {
                let controller = &leadership.controller;
                let (start, is_needed) =
                    (|| run(Arc::clone(controller)), || leadership.still_leads());
                controller.part::<tasks::Loops>().supervise(name, start, is_needed).await;
            }
        };
        loops.iter().map(supervised).collect()
    }

    fn maintain(&mut self) {
        let is_running = self.controller.state().running_maintenance().is_some();
        let wanted = if is_running { Some(()) } else { None };
        self.maintenance.run(wanted, |()| {
            let leadership = self.leadership.clone();
            async move { bellwether_controller_steps::maintain(&leadership).await }
        });
    }

    fn clear_strays(&mut self) {
        let found = strays(&self.controller.state(), &self.controller.observed());
        self.strays.run(found, |stray| {
            let leadership = self.leadership.clone();
            async move { release_stray(&leadership, stray).await }
        });
    }

    /// Starts an executor for every task that has none.
    fn carry_on(&mut self) {
        let state = self.controller.state();
        for task in state.active_tasks() {
            if !self.carried.contains_key(&task.id) {
                let (leadership, id) = (self.leadership.clone(), task.id);
                let handle = self.executors.spawn(async move {
                    Executor::new(&leadership, id).run().await;
                    id
                });
                self.carried.insert(task.id, handle.id());
            }
        }
    }

    fn ended(&mut self, done: Result<TaskId, tokio::task::JoinError>) {
        match done {
            Ok(id) => {
                self.carried.remove(&id);
            }
            Err(error) => {
                tracing::error!(%error, "a task executor panicked; restarting it");
                self.carried.retain(|_, executor| *executor != error.id());
            }
        }
    }
}
