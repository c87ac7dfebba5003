//! Runs a plan as a failover or a switchover. Both skip what this site already owns, so a run can be repeated.
//!
//! A switchover changes nothing unless all VMs can move. A failover recovers as many VMs as it can: a VM that fails
//! blocks only its consistency group and the later tiers.

use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_proto::v1;
use bellwether_types::VmId;
use futures::future::join_all;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::run::{MOVERS_MAX, Mode, NOT_READY, Recovered, Run, about};
use super::{cleanup, is_running, reports};
use crate::base::commit;
use crate::base::error::{Error, ErrorKind};
use crate::dr::incoming::Takeover;
use crate::dr::{self, Problems, incoming, link};

/// How long a run of a recovery plan waits for the VMs of one tier to arrive at this site. An earlier run may have
/// begun to move them.
const ARRIVAL_WAIT_MAX: Duration = Duration::from_secs(300);

type Moved = Result<v1::RecoveryReport, Error>;

impl Run<'_> {
    /// Runs the plan as a failover. If the run is cancelled, it takes over no further VMs, and reports where the VMs are.
    pub(super) async fn fail_over(&mut self, dry_run: bool) -> Result<(), Error> {
        if dry_run {
            let away = self.check().await?;
            self.warn_of_losses(&away);
            return Ok(());
        }
        let result = self.fail_tiers().await;
        if result.is_err() && self.canceller().is_some() {
            self.note_sites();
        }
        result
    }

    async fn fail_tiers(&mut self) -> Result<(), Error> {
        let task = self.task;
        let away = task.unless_cancelled(self.check()).await?;
        self.keep_report().await?;
        task.unless_cancelled(self.prepare(&away)).await?;
        self.progress.step("failing over");
        let slots = Semaphore::new(MOVERS_MAX);
        let moves = Vec::from_iter(away.iter().map(|it| self.fail_one(it, &slots)));
        let results = join_all(moves).await;
        self.end_moves(&away, results)?;
        self.keep_report().await?;
        for tier in 0..self.resolved.tiers.len() {
            self.start_tier(tier).await?;
        }
        Ok(())
    }

    async fn start_tier(&mut self, tier: usize) -> Result<(), Error> {
        let task = self.task;
        let started = async {
            self.await_arrivals(tier).await;
            self.bring_up(tier).await
        };
        task.unless_cancelled(started).await
    }

    /// Adds general warnings about a failover to the report of a plan's dry run. [`Self::check`] adds each VM's data
    /// loss. Neither function dry-runs the failovers of the individual replications, because those dry runs would
    /// ignore the plan's networks.
    fn warn_of_losses(&mut self, away: &[Replication]) {
        let mut notes = Vec::new();
        for replication in away {
            let forgotten = incoming::forgotten_note(&self.controller.state(), replication);
            if let Some(note) = forgotten {
                notes.push(note);
                continue;
            }
            let site = self.controller.state().site_name(replication.peer);
            if link::contact(self.controller, replication.peer).reachable {
                notes.push(format!("site {site} answers now, so a switchover would lose nothing"));
            }
            if replication.automatic.is_none() {
                notes.push(format!("site {site} may keep running the VMs until the link returns"));
            }
        }
        if self.is_point_chosen() {
            notes.push("recovery points that are newer than the chosen ones are discarded".into());
        }
        self.add_notes(notes);
    }

    fn is_point_chosen(&self) -> bool {
        self.choice.at_ms != 0 || self.choice.frozen
    }

    pub(super) fn add_notes(&mut self, notes: Vec<String>) {
        for note in notes {
            if !self.report.notes.contains(&note) {
                self.report.notes.push(note);
            }
        }
    }

    async fn fail_one(&self, replication: &Replication, slots: &Semaphore) -> Moved {
        let _slot = slots.acquire().await;
        let point = Some(self.choice_for(replication));
        // `check` has already decided whether the VMs may fail over.
        let request =
            v1::FailoverRequest { point, no_start: true, force: true, ..Default::default() };
        incoming::failover_in_plan(self.task, &replication.id, &request).await
    }

    /// Runs the plan as a switchover. If the run is cancelled, it waits until each switchover under way has been aborted
    /// or has completed, and reports where the VMs are.
    pub(super) async fn switch_over(
        &mut self,
        request: &v1::RunRecoveryPlanRequest,
    ) -> Result<(), Error> {
        if request.dry_run {
            return self.check().await.map(drop);
        }
        let mut result = self.switch_tiers(request.cold).await;
        if result.is_ok() || self.canceller().is_none() {
            return result;
        }
        // The owner may still be serving a request of the previous leader, for a tier that this run has not reached.
        let unsettled = self.unsettled();
        if self.task.is_resumed && !unsettled.is_empty() {
            // This begins no switchover: for a cancelled task, `switchover_here` only waits for the owner.
            let settled = self.switch_all(&unsettled, request.cold).await;
            // Keep an earlier error which says that the outcome of a switchover is unknown.
            if !result.as_ref().is_err_and(|it| it.kind() == ErrorKind::Aborted) {
                result = settled;
            }
        }
        self.note_sites();
        result
    }

    /// A consistency group switches over with the first tier that has one of its VMs.
    async fn switch_tiers(&mut self, cold: bool) -> Result<(), Error> {
        let task = self.task;
        let mut away = task.unless_cancelled(self.check()).await?;
        task.unless_cancelled(self.prepare(&away)).await?;
        for tier in 0..self.resolved.tiers.len() {
            let (now, later): (Vec<_>, Vec<_>) =
                away.into_iter().partition(|it| self.is_in(tier, it));
            away = later;
            self.switch_all(&now, cold).await?;
            self.keep_report().await?;
            self.start_tier(tier).await?;
        }
        Ok(())
    }

    /// Switches the replications over together, and notes the result of each. Fails only if the run is cancelled. Each
    /// switchover sees the cancellation itself, so none is dropped before its outcome is known.
    async fn switch_all(&mut self, replications: &[Replication], cold: bool) -> Result<(), Error> {
        let moves = Vec::from_iter(replications.iter().map(|it| self.switch_one(it, cold)));
        let results = join_all(moves).await;
        self.end_moves(replications, results)
    }

    /// Notes the result of each move. Fails only if the run is cancelled.
    fn end_moves(
        &mut self,
        replications: &[Replication],
        results: Vec<Moved>,
    ) -> Result<(), Error> {
        let mut unknown = None;
        for result in &results {
            if let Err(error) = result
                && error.kind() == ErrorKind::Aborted
            {
                unknown = Some(error.clone());
                break;
            }
        }
        self.note_moves(replications, results);
        match self.canceller() {
            Some(who) => Err(unknown.unwrap_or_else(|| self.task.give_up(&who))),
            None => Ok(()),
        }
    }

    fn canceller(&self) -> Option<String> {
        self.task.canceller(&self.controller.state())
    }

    /// The replications that this site does not own, and for which the report has no result.
    fn unsettled(&self) -> Vec<Replication> {
        let has_result = |id: &str| {
            let mut entries = self.resolved.members.iter().zip(&self.report.vms);
            entries.any(|(member, entry)| member.replication == id && !entry.error.is_empty())
        };
        let state = self.controller.state();
        let mut unsettled = Vec::new();
        for planned in self.resolved.replications.values() {
            if let Some(current) = state.dr.replications.get(&planned.id)
                && current.role == Role::Replica
                && !has_result(&current.id)
            {
                unsettled.push(current.clone());
            }
        }
        unsettled
    }

    /// Adds its present site to the report of each VM that is not ready.
    fn note_sites(&mut self) {
        let controller = self.controller;
        let state = controller.state();
        for (member, entry) in self.resolved.members.iter().zip(&mut self.report.vms) {
            let is_ready = entry.rto_ms != 0;
            if is_ready {
                continue;
            }
            let Some(replication) = state.dr.replications.get(&member.replication) else {
                continue;
            };
            let peer = state.site_name(replication.peer);
            let place = match replication.role {
                Role::Arriving { .. } => "arriving at this site".to_owned(),
                Role::Surrendered { .. } => format!("switching over to site {peer}"),
                _ if replication.owns() => "at this site".to_owned(),
                _ => format!("still at site {peer}"),
            };
            let why = if entry.error.is_empty() { NOT_READY } else { entry.error.as_str() };
            entry.error = format!("it is {place}: {why}");
        }
    }

    async fn switch_one(&self, replication: &Replication, cold: bool) -> Moved {
        let current = dr::find(self.controller, &replication.id)?;
        incoming::switchover_here(self.task, &current, cold).await
    }

    fn is_in(&self, tier: usize, replication: &Replication) -> bool {
        self.resolved.members.iter().any(|it| it.tier == tier && it.replication == replication.id)
    }

    /// Runs the checks that are possible before anything moves. Returns the replications that have to move.
    async fn check(&mut self) -> Result<Vec<Replication>, Error> {
        let mut away = Vec::new();
        let mut failures = Vec::new();
        for replication in self.resolved.replications.values() {
            if replication.owns() && self.task.is_resumed {
                continue;
            } else if replication.owns() {
                self.report.notes.push(format!(
                    "this site already owns {}, so this run does not measure its recovery",
                    replication.name
                ));
            } else if let Err(error) = self.check_movable(replication) {
                failures.push((replication.id.clone(), error));
            } else {
                away.push(replication.clone());
            }
        }
        // Check the points of replicas only. If this site has surrendered the VMs in an unfinished switchover, it still
        // has their disks and needs no recovery point.
        let replicas = Vec::from_iter(away.iter().filter(|it| it.role == Role::Replica).cloned());
        for (replica, point) in replicas.iter().zip(self.points(&replicas).await) {
            let checked = match point {
                Ok((point, vms)) => self.check_start(replica, &point, vms).await,
                Err(error) => Err(error),
            };
            if let Err(error) = checked {
                away.retain(|it| it.id != replica.id);
                failures.push((replica.id.clone(), error));
            }
        }
        let is_hopeless =
            self.mode == Mode::Switchover || failures.len() == self.resolved.replications.len();
        for (id, error) in &failures {
            self.note_failure(id, error.message());
        }
        match failures.into_iter().next() {
            Some((_, error)) if is_hopeless => Err(error),
            _ => Ok(away),
        }
    }

    /// Checks that the VMs of a replica's point could be created here, and would start.
    async fn check_start(
        &mut self,
        replica: &Replication,
        summary: &v1::RecoveryPoint,
        vms: Vec<Recovered>,
    ) -> Result<(), Error> {
        let stored = vms.iter().map(|it| it.stored.clone()).collect();
        self.check_point(summary, vms)?;
        let point = v1::ReplicaPoint { vms: stored, ..Default::default() };
        let takeover = match self.mode {
            Mode::Switchover => Takeover::Switchover,
            _ => Takeover::Failover { start: true, force: self.is_forced },
        };
        let plan = self.plan.as_ref();
        let note = incoming::preflight(self.controller, replica, &point, plan, takeover).await?;
        self.add_notes(Vec::from_iter(note));
        Ok(())
    }

    fn check_point(
        &mut self,
        point: &v1::RecoveryPoint,
        mut vms: Vec<Recovered>,
    ) -> Result<(), Error> {
        let state = self.controller.state();
        for new in &mut vms {
            if !state.vms.contains_key(&new.vm.id) {
                incoming::check_creatable(&state, &mut new.vm)?;
            }
        }
        for recovered in vms {
            if self.mode == Mode::Failover {
                self.note_point(recovered.vm.id, point);
                self.add_notes(Vec::from_iter(state.missing_backup_policy(&recovered.vm)));
            }
            self.add_notes(recovered.notes);
        }
        Ok(())
    }

    fn note_failure(&mut self, replication: &str, why: &str) {
        for (member, entry) in self.resolved.members.iter().zip(&mut self.report.vms) {
            if member.replication == replication {
                why.clone_into(&mut entry.error);
            }
        }
    }

    fn check_movable(&self, replication: &Replication) -> Result<(), Error> {
        let is_running = |plan: &String| is_running(self.controller, plan);
        let other = reports::arrival_plan(replication).filter(|it| *it != self.report.plan);
        let contact = link::contact(self.controller, replication.peer);
        // A new leader that has not contacted the site yet has `reachable` false and no `problem`. That does not mean
        // that the link is down.
        let is_cut_off = !contact.reachable && contact.problem.is_some();
        let problem = match (&replication.role, other.filter(is_running)) {
            (_, Some(other)) => format!("recovery plan {other} is moving it; wait for its end"),
            (Role::Replica, _) if self.mode == Mode::Switchover && is_cut_off => format!(
                "site {} does not answer; restore the link, or run the plan as a failover",
                self.controller.state().site_name(replication.peer)
            ),
            (Role::Replica, _) => return Ok(()),
            (Role::Surrendered { .. }, _) if self.is_point_chosen() => {
                "it is switching over, and has no recovery points here; choose no point".into()
            }
            (Role::Surrendered { .. }, _) if self.mode == Mode::Failover => return Ok(()),
            _ => "it is leaving this site or being removed; see `bell replication status`".into(),
        };
        Err(about(&replication.name, &Error::refused(problem)))
    }

    /// Ends each test failover whose VMs use the MAC addresses of the VMs that are about to move to this site. Then
    /// stores the plan's networks and addresses in the replications of the moving VMs.
    async fn prepare(&mut self, away: &[Replication]) -> Result<(), Error> {
        if !away.is_empty() {
            self.task.check_recent()?;
        }
        let tests = blocking_tests(&self.controller.state(), away);
        for test in tests {
            self.progress.step(format!("removing {test}"));
            // If the test failover cannot be removed now, only add a note to the report: the recovery is more
            // important.
            let ended = cleanup::end_test(self.controller, &test, cleanup::ORIGINAL_ARRIVES).await;
            self.report.notes.push(match ended {
                Ok(()) => format!("{test} was removed, because it had the VMs' MAC addresses"),
                Err(error) => {
                    format!("{test} still has the VMs' MAC addresses: {}", error.message())
                }
            });
        }
        let mut commits = Vec::new();
        for replication in away {
            if replication.role != Role::Replica {
                continue;
            }
            let plan = match &self.plan {
                Some(plan) => part_for(plan, replication).encode_to_vec(),
                None => Vec::new(),
            };
            let id = replication.id.clone();
            commits.push(dr::change(self.controller, DrChange::SetArrivalPlan { id, plan }));
        }
        for committed in join_all(commits).await {
            committed?;
        }
        Ok(())
    }

    /// Adds the result of each replication's failover or switchover to the report.
    fn note_moves(&mut self, moved: &[Replication], results: Vec<Moved>) {
        for (replication, result) in moved.iter().zip(results) {
            let report = match result {
                Ok(report) => report,
                Err(error) => {
                    self.note_failure(&replication.id, error.message());
                    continue;
                }
            };
            for (member, entry) in self.resolved.members.iter().zip(&mut self.report.vms) {
                if member.replication == replication.id
                    && let Some(vm) = report.vms.iter().find(|it| it.vm == entry.vm)
                {
                    entry.rpo_ms = vm.rpo_ms;
                    entry.downtime_ms = vm.downtime_ms;
                    entry.point.clone_from(&vm.point);
                }
            }
            self.add_notes(report.notes);
        }
    }

    /// Waits until the VMs of a tier exist at this site, and notes those that do not come in time.
    async fn await_arrivals(&mut self, tier: usize) {
        let deadline = Instant::now() + ARRIVAL_WAIT_MAX;
        for (member, entry) in self.resolved.members.iter().zip(&mut self.report.vms) {
            if member.tier != tier || !entry.error.is_empty() {
                continue;
            }
            let arrived = commit::until_true(self.controller, |state| {
                let role = state.dr.replications.get(&member.replication).map(|it| &it.role);
                !matches!(role, Some(Role::Arriving { .. }))
            });
            if !matches!(timeout_at(deadline, arrived).await, Ok(Ok(()))) {
                let why = self.controller.part::<Problems>().of(&member.replication);
                entry.error = format!(
                    "it has not arrived yet: {}; run the plan again once it has",
                    why.as_deref().unwrap_or("its disks are being prepared")
                );
            }
        }
    }
}

fn blocking_tests(state: &State, away: &[Replication]) -> Vec<String> {
    let moves = |vm: VmId| away.iter().any(|it| it.vms.contains_key(&vm));
    let mut blocking = Vec::new();
    for (name, test) in &state.dr.tests {
        if cleanup::originals_blocked(state, test).into_iter().any(moves) {
            blocking.push(name.clone());
        }
    }
    blocking
}

/// The part of a plan that is needed to set up one replication's VMs at this site. Each replication stores its own
/// part, so the entries for other VMs are omitted.
fn part_for(plan: &v1::RecoveryPlan, replication: &Replication) -> v1::RecoveryPlan {
    let mut addresses = plan.addresses.clone();
    addresses.retain(|key, _| {
        replication.vms.iter().any(|(id, vm)| vm.name == *key || id.to_string() == *key)
    });
    let (name, networks) = (plan.name.clone(), plan.networks.clone());
    v1::RecoveryPlan { name, networks, addresses, ..Default::default() }
}
