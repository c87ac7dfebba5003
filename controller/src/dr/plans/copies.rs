//! A test failover: creates copies of recovery points, and starts them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication, Test};
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::version::CLOCK_FREE_EXPIRY;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::encryption::KeyId;
use futures::future::try_join_all;
use prost::Message;
use tokio::sync::Semaphore;

use super::cleanup;
use super::isolation::{self, Networks, Port, TestNetwork};
use super::run::{Recovered, Run, about};
use crate::backup::mover::{Job, Output};
use crate::backup::record::{INITRD, KERNEL};
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::jobs;
use crate::dr::plans::Runs;
use crate::network::service::create_network;
use crate::scope::Requester;
use crate::storage::new_volumes::{self, Keying, NewVolumes};
use crate::tasks::Step;
use crate::vms::provision::commit_provision;

/// How many recovery points a test failover copies at once.
const COPY_JOBS_MAX: usize = 4;

const RECORDED_STEP: &str = "record the test";
const PASSED_STEP: &str = "pass the test";

/// The networks and VM copies that a test failover is going to create.
#[derive(Default)]
struct Draft {
    networks: Networks,
    groups: Vec<Group>,
}

/// The test VMs that are copied from one recovery point.
struct Group {
    replication: Replication,
    point: v1::RecoveryPoint,
    vms: Vec<DraftVm>,
}

struct DraftVm {
    id: VmId,
    source: Recovered,
    record: v1::BackedUpVm,
    ports: Vec<Port>,
}

impl Run<'_> {
    pub(super) async fn test(&mut self, keep_s: u64, dry_run: bool) -> Result<(), Error> {
        let (task, name) = (self.task, self.test_name());
        if dry_run {
            return self.draft(&name).await.map(drop);
        }
        let mut claim = self.controller.part::<Runs>().take_over(&name, "its task continues").await;
        let result = tokio::select! {
            result = task.unless_cancelled(self.carry_out(&name, keep_s)) => result,
            why = claim.stopped() => Err(Error::aborted(why)),
        };
        if result.is_ok() && keep_s > 0 {
            self.report.test = name;
            return Ok(());
        }
        // Remove the test only if this task recorded it. Otherwise a test of that name belongs to another task.
        if task.recall::<()>(RECORDED_STEP).is_some() {
            self.progress.step("removing the copies");
            if let Err(error) = cleanup::remove(self.controller, &name).await {
                self.report.notes.push(format!(
                    "{name} is not removed yet: {}; the cluster retries",
                    error.message()
                ));
            }
        }
        result
    }

    /// Chooses the recovery points for a test failover, and checks that the copies of their VMs can be created. Changes
    /// nothing in the cluster.
    async fn draft(&mut self, test: &str) -> Result<Draft, Error> {
        let replications = Vec::from_iter(self.resolved.replications.values().cloned());
        if let Some(owned) = replications.iter().find(|it| it.owns() && self.choice.number == 0) {
            return Err(Error::refused(format!(
                "this site owns {}; run the test at site {}, which has its replica",
                owned.name,
                self.controller.state().site_name(owned.peer)
            )));
        }
        let points: Vec<_> =
            self.points(&replications).await.into_iter().collect::<Result<_, _>>()?;
        if self.plan.is_none() {
            // An older point lacks the VMs that were added to the group since.
            let mut resolved = std::mem::take(&mut self.resolved);
            resolved.members.retain(|member| {
                points.iter().flat_map(|it| &it.1).any(|it| it.vm.id == member.id)
            });
            self.set_members(resolved);
        }
        let state = self.controller.state();
        let mut draft = Draft::default();
        for (replication, (point, sources)) in replications.into_iter().zip(points) {
            let mut vms = Vec::new();
            for source in sources {
                let original = &source.vm;
                let id = self.task.new_vm_id(original.id.uuid().as_u128());
                if !state.vms.contains_key(&id) {
                    let copy = isolation::bare_copy(&state, original, id, test);
                    state.check_new_vm(&copy).map_err(refusal)?;
                }
                let record = v1::BackedUpVm::decode(source.stored.description.as_slice());
                let record = record.map_err(|error| {
                    about(&original.spec.name, &Error::refused(error.to_string()))
                })?;
                let ports =
                    draft.networks.connect(test, replication.peer, original, &record.networks);
                self.note_point(original.id, &point);
                self.add_notes(source.notes.clone());
                vms.push(DraftVm { id, source, record, ports });
            }
            draft.groups.push(Group { replication, point, vms });
        }
        Ok(draft)
    }

    async fn carry_out(&mut self, name: &str, keep_s: u64) -> Result<(), Error> {
        let (controller, task) = (self.controller, self.task);
        if let Some(report) = task.recall(PASSED_STEP) {
            self.report = report;
            return Ok(());
        }
        let draft = &self.draft(name).await?;
        let test = self.record_test(name, draft).await?;
        let cluster = Requester::cluster();
        for network in draft.networks.all() {
            if task.is_resumed && controller.state().network(&network.name).is_ok() {
                continue;
            }
            self.progress.step(format!("creating network {}", network.name));
            create_test_network(controller, &cluster, network).await?;
        }
        let slots = Semaphore::new(COPY_JOBS_MAX);
        let mut jobs = Vec::new();
        for (turn, group) in draft.groups.iter().enumerate() {
            jobs.push(self.copy_group(name, turn, group, &slots));
        }
        let notes = try_join_all(jobs).await?;
        self.report.notes.extend(notes.into_iter().flatten());
        for group in &draft.groups {
            self.copies.extend(group.vms.iter().map(|vm| (vm.source.vm.id, vm.id)));
        }
        for tier in 0..self.resolved.tiers.len() {
            self.bring_up(tier).await?;
        }
        let passed = Step::new(PASSED_STEP, &self.report);
        if keep_s == 0 {
            return task.note(passed).await;
        }
        let keep_ms = keep_s * 1_000;
        let is_recorded = controller.state().version >= CLOCK_FREE_EXPIRY;
        let expires_at = controller.clock.now_ms() + keep_ms;
        let keep_ms = if is_recorded { Some(keep_ms) } else { None };
        let test = Test { expires_at, keep_ms, ..test };
        task.commit(passed, Change::Dr(DrChange::SetTest { name: name.into(), test })).await?;
        Ok(())
    }

    /// Records what the test is going to create. Also records the chosen points, so that the next leader uses the same
    /// ones.
    async fn record_test(&self, name: &str, draft: &Draft) -> Result<Test, Error> {
        for Group { replication, point, .. } in &draft.groups {
            self.task.once(&format!("point of {}", replication.id), point.number).await?;
        }
        let test = Test {
            vms: draft.groups.iter().flat_map(|it| &it.vms).map(|vm| vm.id).collect(),
            networks: draft.networks.all().into_iter().map(|it| it.name.clone()).collect(),
            expires_at: 0,
            keep_ms: None,
        };
        if self.task.recall::<()>(RECORDED_STEP).is_some() {
            if self.controller.state().dr.tests.get(name) != Some(&test) {
                return Err(Error::aborted(format!("{name} was ended or changed")));
            }
            return Ok(test);
        }
        if !is_unused(&self.controller.state(), name, &test) {
            return Err(Error::aborted(format!("{name} is in use; try again")));
        }
        let change = Change::Dr(DrChange::SetTest { name: name.into(), test: test.clone() });
        self.task.commit(Step::new(RECORDED_STEP, &()), change).await?;
        Ok(test)
    }

    /// Creates the volumes and the test VMs for one recovery point. Returns notes for the operator about addresses that
    /// could not be kept. After a failure, the test's clean-up removes whatever was created.
    async fn copy_group(
        &self,
        test: &str,
        turn: usize,
        group: &Group,
        slots: &Semaphore,
    ) -> Result<Vec<String>, Error> {
        let _slot = slots.acquire().await;
        let (controller, replication) = (self.controller, &group.replication);
        let mut targets = BTreeMap::new();
        let mut written = Vec::new();
        for vm in &group.vms {
            if self.task.recall::<()>(&created_step(vm)).is_some() {
                continue;
            }
            let mut new = NewVolumes::of_task(self.task);
            let mut paths = BTreeMap::new();
            let (stored, original) = (&vm.source.stored, &vm.source.vm);
            for (index, file) in stored.files.iter().enumerate() {
                let replica =
                    replication.vms.get(&original.id).and_then(|it| it.files.get(&file.name));
                let volume = new_volumes::volume(
                    kind_of(&vm.record, &file.name),
                    &format!("{}-{test}-{index}", original.spec.name),
                    replica.map_or("", |it| it.storage.as_str()),
                    &cleanup::volume_source(test),
                );
                let role = format!("{}/{}", stored.vm_id, file.name);
                // The journal is applied to the copy as it is stored.
                let keying = Keying::Same(file.file.as_ref().and_then(|it| KeyId::of(&it.path)));
                let target = new.add_with(&role, volume, keying, Some(&original.spec)).await?.file;
                new.finished.insert(target.path.clone(), file.bytes);
                paths.insert(file.name.clone(), target.path.clone());
                targets.insert(role, target);
            }
            written.push((vm, new, paths));
        }
        let step = format!("copy the point of {}", replication.id);
        if self.task.recall::<()>(&step).is_none() {
            let copied = self
                .task
                .retry_while_locked(|| self.copy_point(turn, group, targets.clone()))
                .await;
            copied.map_err(|error| about(&replication.name, &error))?;
            self.task.note(Step::new(step, &())).await?;
        }
        let _naming = controller.part::<Runs>().naming.lock().await;
        let mut notes = Vec::new();
        for (vm, new, paths) in written {
            let (copy, changes) = self.complete(test, replication, vm, &paths)?;
            commit_provision(controller, copy, &new, None, Step::new(created_step(vm), &()))
                .await?;
            notes.extend(changes);
        }
        Ok(notes)
    }

    async fn copy_point(
        &self,
        turn: usize,
        group: &Group,
        targets: BTreeMap<String, v1::FileRef>,
    ) -> Result<(), Error> {
        let step = format!("copying the recovery point of {}", group.replication.name);
        self.progress.step(step.as_str());
        let replica = Some(jobs::replica_ref(&self.controller.state(), &group.replication)?);
        let job = Job::CopyPoint(v1::CopyPointJob { replica, number: group.point.number, targets });
        let mut mover = jobs::anywhere(self.controller, turn, job).await?;
        let relay = |output: Output| {
            if let Output::Progress(done) = output {
                self.progress.report(step.as_str(), done.bytes, done.total_bytes);
            }
        };
        mover.drain(relay).await.map(drop)
    }

    /// Builds a test VM with its files and NICs. Also returns notes for the operator.
    fn complete(
        &self,
        test: &str,
        replication: &Replication,
        vm: &DraftVm,
        paths: &BTreeMap<String, String>,
    ) -> Result<(Vm, Vec<String>), Error> {
        let original = self.recovered(replication, vm.source.stored.clone(), paths)?.vm;
        let state = self.controller.state();
        let mut copy = isolation::bare_copy(&state, &original, vm.id, test);
        let notes = isolation::add_nics(&state, &mut copy, &original, &vm.ports)?;
        Ok((copy, notes))
    }
}

fn created_step(vm: &DraftVm) -> String {
    format!("create {}", vm.id)
}

/// Whether the names that a test would use are all free. They must be, because clean-up deletes by these names.
fn is_unused(state: &State, name: &str, test: &Test) -> bool {
    let source = cleanup::volume_source(name);
    !state.dr.tests.contains_key(name)
        && test.networks.iter().all(|it| state.network(it).is_err())
        && state.catalog.volumes.values().all(|it| it.source != source)
}

fn kind_of(record: &v1::BackedUpVm, file: &str) -> VolumeKind {
    match record.disks.iter().find(|disk| disk.file == file) {
        Some(disk) if disk.kind == VolumeKind::Seed.as_str() => VolumeKind::Seed,
        Some(disk) if disk.kind == VolumeKind::Nvram.as_str() => VolumeKind::Nvram,
        None if [KERNEL, INITRD].contains(&file) => VolumeKind::Kernel,
        _ => VolumeKind::Disk,
    }
}

/// Creates an isolated test network. The network gets the guests' own subnet, unless a network or a host of this site
/// already uses that subnet.
async fn create_test_network(
    controller: &Arc<Controller>,
    requester: &Requester,
    network: &TestNetwork,
) -> Result<(), Error> {
    let request = |subnet: String| v1::CreateNetworkRequest {
        name: network.name.clone(),
        kind: "isolated".into(),
        subnet,
        ..Default::default()
    };
    if let Some(subnet) = network.subnet()
        && create_network(controller, requester, request(subnet)).await.is_ok()
    {
        return Ok(());
    }
    let created = create_network(controller, requester, request(String::new())).await;
    created.map(drop).map_err(|error| about("cannot create the test's network", &error))
}
