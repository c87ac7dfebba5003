//! The `SendJob` of one VM, and what a point records of that VM.

use bellwether_core::dr::Role;
use bellwether_core::{Desired, Node, Place, Rejection, Runner, State, Step, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::BackupStage;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_types::VmId;
use prost::Message;
use tokio::sync::mpsc;

use super::stream::{Stream, input};
use crate::backup::mover::{self, Input, Job, Mover, Output};
use crate::backup::record;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::dr::{Problems, incoming, jobs};

/// Once a stream has been open for this long, any progress clears the error that ended the previous stream.
const RECOVERED_AFTER_MS: u64 = 5_000;

/// A VM as it was when a point was requested.
pub struct Subject {
    pub vm: Vm,
    /// The node that runs the VM, if it is running.
    host: Option<Node>,
    sources: Vec<v1::FileSource>,
    /// The VM's description, without the fields that its mover fills in.
    described: v1::ReplicaVm,
}

/// Why no point of a VM can be taken now.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("VM {0} was deleted")]
    Deleted(VmId),
    /// The VM's disks are being restored or reverted.
    #[error("{}", .0.text)]
    DisksIncomplete(Rejection),
    #[error("VM {name} is being reverted to a checkpoint")]
    Reverting { name: String },
    #[error("the node of VM {name} is unreachable")]
    NodeUnreachable { name: String },
    /// A task is changing the VM's VMM or its devices.
    #[error("{description}")]
    Busy { description: String },
}

/// Returns the VMs to include in a point.
pub fn subjects<'a>(
    state: &State,
    ids: impl IntoIterator<Item = &'a VmId>,
) -> Result<Vec<Subject>, Obstacle> {
    ids.into_iter().map(|id| Subject::of(state, *id)).collect()
}

fn check_capturable(state: &State, vm: &Vm) -> Result<(), Obstacle> {
    let name = &vm.spec.name;
    vm.check_not_restoring("replicate").map_err(Obstacle::DisksIncomplete)?;
    vm.check_not_reverting().map_err(Obstacle::DisksIncomplete)?;
    if vm.coming_back().is_some() {
        return Err(Obstacle::Reverting { name: name.clone() });
    }
    let is_lost = match &vm.place {
        Place::Runner(runner) => !state.nodes.get(&runner.node).is_some_and(Node::is_online),
        Place::Revoked(_) => true,
        Place::Stopped | Place::Sealed { .. } => false,
    };
    if is_lost {
        return Err(Obstacle::NodeUnreachable { name: name.clone() });
    }
    if let Some(id) = state.blocking_task(vm)
        && let Some(task) = state.tasks.get(&id)
        && !allows_point(vm.place.runner().is_some(), &task.step)
    {
        return Err(Obstacle::Busy { description: state.busy_text(name, task.id) });
    }
    Ok(())
}

/// Whether a point can be taken while the VM's task is at this step. That is possible if the step changes neither the
/// VM's VMM nor its devices. Points must not wait for a pre-copy or a disk move, because those can last far longer than
/// the RPO.
fn allows_point(is_running: bool, step: &Step) -> bool {
    use Step::{Abandon, AskGuest, AwaitGuest, Checkpoint, Choose, PreCopy, Prepare, Purge};
    match step {
        Choose | Purge(_) => true,
        Prepare(_) | PreCopy(_) | Abandon { .. } | AskGuest | AwaitGuest { .. } | Checkpoint => {
            is_running
        }
        Step::CopyDisk => is_running,
        // A VMM that has sealed its VM no longer writes to the disks.
        Step::Release(_) => !is_running,
        _ => false,
    }
}

/// Adds what the other site needs to know to resume a VM's memory.
pub fn describe_memory(vm: &Vm, described: &mut v1::ReplicaVm) {
    if vm.place != Place::Stopped {
        described.processor = vm.shown.as_ref().map(v1::Processor::from);
        described.needs = vm.needs.iter().cloned().collect();
        // A site of release 0.2 would ignore the revision in the record.
        if vm.spec.is_revised() {
            described.needs.push(bellwether_types::capability::MACHINE_REVISION_2.into());
        }
    }
}

impl AsRef<Vm> for Subject {
    fn as_ref(&self) -> &Vm {
        &self.vm
    }
}

impl Subject {
    pub fn of(state: &State, id: VmId) -> Result<Self, Obstacle> {
        let vm = state.vms.get(&id).ok_or(Obstacle::Deleted(id))?;
        check_capturable(state, vm)?;
        let runs = match state.replication_of(id).map(|replication| &replication.role) {
            Some(Role::Switching { ran }) => ran.contains(&id),
            _ => vm.desired == Desired::Running,
        };
        let described = v1::ReplicaVm {
            vm_id: id.to_string(),
            name: vm.spec.name.clone(),
            description: record::of(state, vm).encode_to_vec(),
            epoch: vm.epoch.0,
            runs,
            first_paths: incoming::first_paths(state, id),
            has_backup_policy: state.has_backup_policy(vm),
            ..<_>::default()
        };
        let source = |v1::BackupSource { name, file, slot }| v1::FileSource { name, file, slot };
        let sources = record::sources(state, vm).into_iter().map(source).collect();
        let host = vm.place.runner().and_then(|runner| state.nodes.get(&runner.node)).cloned();
        Ok(Self { vm: vm.clone(), host, sources, described })
    }

    pub fn is_running(&self) -> bool {
        self.host.is_some()
    }

    /// Whether the VM is unchanged since this description was made. If so, the description matches the disks that were
    /// captured in the meantime.
    pub fn is_current(&self, state: &State) -> bool {
        let Some(now) = state.vms.get(&self.vm.id) else { return false };
        let (old, new) = (&self.vm.spec, &now.spec);
        check_capturable(state, now).is_ok()
            && now.place.runner() == self.vm.place.runner()
            && new.disks == old.disks
            && new.nics == old.nics
            && new.kernel == old.kernel
            && new.initrd == old.initrd
    }

    /// For a VM that is not running, checks that its files cannot have changed since the point was requested. For a
    /// running VM, the VMM guarantees a consistent point.
    pub fn check_rested(&self, state: &State) -> Result<(), Error> {
        let has_rested = |now: &Vm| now.epoch == self.vm.epoch && self.is_current(state);
        if self.is_running() || state.vms.get(&self.vm.id).is_some_and(has_rested) {
            return Ok(());
        }
        let name = &self.vm.spec.name;
        Err(Error::aborted(format!("VM {name} was started or changed while its disks were read")))
    }

    /// Starts a data mover job on the VM's node. If the VM is not running, any node that can access its files is used.
    pub async fn start(&self, controller: &Controller, job: Job) -> Result<Mover, Error> {
        let node = match &self.host {
            Some(node) => node.clone(),
            None => mover::node_for(controller, &self.vm.spec).await?,
        };
        jobs::on(controller, &node, job).await
    }
}

pub struct Sender {
    name: String,
    mover: Mover,
    /// The runner whose VMM this sender takes points from.
    runner: Option<Runner>,
    /// Whether this sender's last point was committed.
    pub follows: bool,
}

impl Sender {
    pub async fn start(
        controller: &Controller,
        replica: &v1::ReplicaRef,
        subject: &Subject,
        direct: Option<v1::MigrationTarget>,
    ) -> Result<Self, Error> {
        let vm = &subject.vm;
        let job = Job::Send(v1::SendJob {
            replica: Some(replica.clone()),
            vm_id: vm.id.to_string(),
            runs_here: subject.is_running(),
            direct,
        });
        let mover = subject.start(controller, job).await?;
        let runner = vm.place.runner().cloned();
        Ok(Self { name: vm.spec.name.clone(), mover, runner, follows: false })
    }

    /// Whether this sender can take the VM's next point. A running VM needs a sender for its current runner; any sender
    /// can read the files of a VM that is not running.
    pub fn serves(&self, subject: &Subject) -> bool {
        subject.vm.place.runner().is_none_or(|runner| self.runner.as_ref() == Some(runner))
    }

    pub fn mover_input(&self) -> mpsc::Sender<v1::MoverInput> {
        self.mover.sender()
    }

    pub async fn cut(&mut self, subject: &Subject, request: v1::CutRequest) {
        let request = v1::CutRequest {
            sources: subject.sources.clone(),
            follows: std::mem::take(&mut self.follows),
            at_rest: !subject.is_running(),
            ..request
        };
        self.mover.send(input(Kind::Cut(request))).await;
    }

    pub async fn reach(&mut self, stage: BackupStage) -> Result<(), Error> {
        match next_output(&mut self.mover).await? {
            Output::Waiting(reached) if reached == i32::from(stage) => Ok(()),
            _ => Err(unexpected_output(&self.name)),
        }
    }

    pub async fn proceed(&mut self, stage: BackupStage) {
        self.mover.send(Input::Proceed(stage.into())).await;
    }

    /// Returns this VM's description and file list for the point that was just captured. If the mover's job only asked
    /// for sizes (its `survey` flag), this also returns how many bytes the guest has written since its VMM started.
    pub async fn files(&mut self, subject: &Subject) -> Result<(v1::ReplicaVm, u64), Error> {
        let mut written_bytes = 0;
        loop {
            match next_frame(&mut self.mover, &self.name).await? {
                Kind::Sent(sent) => written_bytes = sent.changed_bytes,
                Kind::Files(v1::ReplicaVm { files, consistency, .. }) => {
                    // A saved guest may have unwritten data in its saved memory, so its disks alone are only
                    // crash-consistent.
                    let is_saved =
                        matches!(subject.vm.place, bellwether_core::Place::Sealed { .. });
                    let consistency = if is_saved { "crash".into() } else { consistency };
                    let vm = v1::ReplicaVm { files, consistency, ..subject.described.clone() };
                    return Ok((vm, written_bytes));
                }
                _ => return Err(unexpected_output(&self.name)),
            }
        }
    }

    /// Forwards all disk data of the point to the other site, and returns the size of that data in bytes.
    pub async fn transfer(&mut self, stream: &Stream) -> Result<u64, Error> {
        let mut last = v1::FilesSent::default();
        let mut last_us = stream.controller.clock.now_us();
        while !last.complete {
            match next_frame(&mut self.mover, &self.name).await? {
                pages @ Kind::Pages(_) => stream.send(pages).await?,
                Kind::Sent(sent) => {
                    note_progress(stream, &last, &sent);
                    stream.note_direct(&last, last_us, &sent)?;
                    last = sent;
                    last_us = stream.controller.clock.now_us();
                }
                _ => return Err(unexpected_output(&self.name)),
            }
        }
        Ok(last.changed_bytes)
    }

    /// Runs between two points, and discards the data mover's keep-alive messages. Returns only when the mover fails or
    /// sends anything else.
    pub async fn idle(&mut self) -> Result<(), Error> {
        next_output(&mut self.mover).await?;
        Err(unexpected_output(&self.name))
    }
}

fn note_progress(stream: &Stream, last: &v1::FilesSent, sent: &v1::FilesSent) {
    // Count the data mover's report as progress even if no pages were sent, because a long comparison with the replica
    // may find nothing to send.
    let now_ms = stream.note_progress();
    if now_ms >= stream.opened_ms + RECOVERED_AFTER_MS {
        stream.controller.part::<Problems>().clear(&stream.replication.id);
    }
    let mut figures = stream.flow.figures();
    figures.done_bytes += sent.done_bytes.saturating_sub(last.done_bytes);
    figures.changed.add(now_ms, sent.changed_bytes.saturating_sub(last.changed_bytes));
}

/// Returns the next output that is not just a heartbeat. Cancel-safe.
async fn next_output(mover: &mut Mover) -> Result<Output, Error> {
    loop {
        match mover.next().await? {
            Output::Progress(report) if !report.done => {}
            output => return Ok(output),
        }
    }
}

pub async fn next_frame(mover: &mut Mover, vm_name: &str) -> Result<Kind, Error> {
    match next_output(mover).await? {
        Output::Frame(v1::ReplicaFrame { kind: Some(kind) }) => Ok(kind),
        _ => Err(unexpected_output(vm_name)),
    }
}

pub fn unexpected_output(vm_name: &str) -> Error {
    Error::aborted(format!("the data mover of VM {vm_name} sent an unexpected message"))
}

#[cfg(test)]
mod tests {
    use bellwether_types::{Epoch, VmRules};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn points_continue_during_a_pre_copy_but_not_while_devices_change() {
        assert!(allows_point(true, &Step::PreCopy(None)) && allows_point(false, &Step::Choose));
        assert!(allows_point(true, &Step::CopyDisk));
        assert!(!allows_point(true, &Step::Seal(None)));
        assert!(!allows_point(true, &Step::SettleDisk { switch: true }));
        assert!(!allows_point(true, &Step::Plug { ask: true }));
    }

    #[test]
    fn a_stopped_vms_point_is_invalid_after_a_new_epoch_or_changed_files() {
        let (name, kernel) = ("web".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let id = VmId::from_uuid(Uuid::from_u128(7));
        let mut state = State::default();
        state.vms.insert(id, Vm::new(id, spec.try_into().unwrap(), VmRules::default(), 0));
        let subject = Subject::of(&state, id).unwrap();
        let after = |change: fn(&mut Vm)| {
            let mut state = state.clone();
            change(state.vms.get_mut(&id).unwrap());
            (subject.is_current(&state), subject.check_rested(&state).is_ok())
        };
        assert_eq!(after(|vm| vm.profile.description = "shop".into()), (true, true));
        assert_eq!(after(|vm| vm.epoch = Epoch(1)), (true, false));
        assert_eq!(after(|vm| vm.spec.kernel = Some("/other".into())), (false, false));
    }
}
