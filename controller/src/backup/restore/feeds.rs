//! Keeps one *feed* running for each VM in an instant restore. A feed is a data mover job on the VM's node, which
//! supplies the disk blocks that are still missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::{BackupChange, Restoring};
use bellwether_core::{Node, Vm};
use bellwether_proto::v1;
use bellwether_types::backoff::Backoff;
use bellwether_types::{Epoch, VmId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::backup::mover::{Access, Job, Mover, Output};
use crate::backup::{self, Activity};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::storage::fill_records;
use crate::tasks::Progress;

/// The minimum interval between two scans for VMs in an instant restore, so that a burst of commits causes only one
/// scan.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The delay before a failed feed (the job that supplies a VM's missing disk blocks) is retried. It is short, because
/// the first attempt may come before the VMM has started, and the guest is waiting for its blocks.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// An event is raised once the job that fills a VM's disks has been failing for this long.
const STALL_MIN: Duration = Duration::from_secs(5);

pub async fn supervise_feeds(controller: Arc<Controller>) {
    let mut states = controller.raft.watch_state();
    let mut feeds = JoinSet::new();
    let mut running = BTreeMap::<(VmId, Epoch), AbortHandle>::new();
    loop {
        states.mark_unchanged();
        let wanted = wanted(&controller);
        for (_, ended) in
            running.extract_if(.., |key, it| it.is_finished() || !wanted.contains(key))
        {
            ended.abort();
        }
        for key @ (vm, _) in wanted {
            running.entry(key).or_insert_with(|| feeds.spawn(feed(Arc::clone(&controller), vm)));
        }
        sleep(ROUND_INTERVAL_MIN).await;
        tokio::select! {
            _ = states.changed() => {}
            Some(_) = feeds.join_next() => {}
        }
    }
}

/// The VMs that need a feed (a job that supplies their missing disk blocks), each with its epoch. A new runner has a
/// new epoch, and so gets a new feed.
fn wanted(controller: &Controller) -> Vec<(VmId, Epoch)> {
    let state = controller.state();
    state.restoring().filter_map(|(vm, _)| Some((vm.id, vm.place.runner()?.epoch))).collect()
}

/// The node on which a VM's missing disk blocks must be supplied now, and the restore that they come from.
struct Target {
    node: Node,
    name: String,
    mark: Restoring,
    has_task: bool,
}

fn target(controller: &Controller, id: VmId) -> Option<Target> {
    let state = controller.state();
    let vm = state.vms.get(&id)?;
    Some(Target {
        node: state.nodes.get(&vm.place.runner()?.node)?.clone(),
        name: vm.spec.name.clone(),
        mark: vm.profile.restoring.clone()?,
        has_task: vm.task.is_some(),
    })
}

async fn feed(controller: Arc<Controller>, vm: VmId) {
    let progress = controller.part::<Activity>().begin_feed(vm);
    let (mut backoff, mut good_at) = (RETRY, Instant::now());
    let mut is_recorded = false;
    while let Some(target) = target(&controller, vm) {
        if !is_recorded {
            // A failure must not keep the guest from its blocks. Only a recovery needs the record.
            match fill_records::record(&controller, &target.node, vm, &target.mark).await {
                Ok(()) => is_recorded = true,
                Err(error) => {
                    tracing::debug!(vm_id = %vm, error = error.message(), "cannot record the source of a restore");
                }
            }
        }
        let before = progress.latest().bytes;
        let Err(error) = attempt(&controller, vm, &target, &progress).await else { return };
        let error = error.message();
        tracing::debug!(vm_id = %vm, error, "the feed of a restore has failed");
        if progress.latest().bytes > before {
            (backoff, good_at) = (RETRY, Instant::now());
        }
        if target.has_task {
            // The failure is expected while a start or migration is in progress, and that task reports its own errors.
            good_at = Instant::now();
        } else if target.mark.error.is_none() && good_at.elapsed() >= STALL_MIN {
            let stalled = BackupChange::NoteFeed { vm, error: Some(error.into()) };
            let _repeated_after_the_next_failure = backup::change(&controller, stalled).await;
        }
        // Retry after the backoff delay. If the VM had a task, such as a start, retry as soon as that task ends.
        let mut states = controller.raft.watch_state();
        let is_free = |vm: &Vm| target.has_task && vm.task.is_none();
        let freed = states.wait_for(|view| view.state.vms.get(&vm).is_none_or(is_free));
        drop(timeout(backoff.next_delay(), freed).await);
    }
}

async fn attempt(
    controller: &Controller,
    vm: VmId,
    Target { node, name, mark, .. }: &Target,
    progress: &Progress,
) -> Result<(), Error> {
    let job = Job::Feed(v1::FeedJob {
        backup_id: mark.backup.clone(),
        runner: Some(v1::RunnerRef { vm_id: vm.to_string() }),
        files: mark.files.clone(),
    });
    let mut mover = if let Some(repository) = &mark.repository {
        Mover::on(controller, node, &Access::to(controller, repository)?, job).await?
    } else {
        Mover::start(controller, node, v1::MoverJob { kind: Some(job), ..<_>::default() }).await?
    };
    let (mut is_stalled, mut first_bytes) = (mark.error.is_some(), None);
    loop {
        let Output::Progress(report) = mover.next().await? else { continue };
        if report.done {
            let ended = BackupChange::EndRestore { vm, backup: mark.backup.clone() };
            return backup::change(controller, ended).await.map(drop);
        }
        // The mover has no byte counts until it has connected to the VMM.
        if report.total_bytes == 0 {
            continue;
        }
        if report.bytes > *first_bytes.get_or_insert(report.bytes) && is_stalled {
            let continues = BackupChange::NoteFeed { vm, error: None };
            is_stalled = backup::change(controller, continues).await.is_err();
        }
        progress.report(format!("restoring {name}"), report.bytes, report.total_bytes);
    }
}
