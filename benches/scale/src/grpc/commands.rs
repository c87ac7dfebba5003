//! The Agent service of one simulated host. It answers every command at once, as if a VMM had executed it. Commands
//! that the benchmark does not send are unimplemented.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_agent::node::Node;
use bellwether_agent_core::Observation;
use bellwether_proto::v1;
use bellwether_proto::v1::agent_server::Agent;
use bellwether_types::{Arbiter, Epoch, VmId, VmState};
use futures::stream::Empty;
use tonic::{Request, Response, Status, Streaming};

use super::claims::Claims;

type Answered<T> = Result<Response<T>, Status>;

/// One host without a hypervisor.
#[derive(Clone)]
pub struct Host {
    pub node: Arc<Node>,
    pub claims: Arc<Claims>,
    /// The host has lost power: it answers nothing any more.
    pub dark: Arc<AtomicBool>,
}

/// The VM and epoch that a command is for. The command's boot ID and term have passed the same checks as in a real
/// agent.
struct CommandTarget {
    vm: VmId,
    epoch: Epoch,
}

impl Host {
    async fn about(&self, order: Option<v1::Order>) -> Result<CommandTarget, Status> {
        if self.dark.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let order = order.ok_or_else(|| Status::invalid_argument("`order` is missing"))?;
        if order.boot_id != self.node.boot_id.to_string() {
            return Err(Status::unavailable("the command is for another boot"));
        }
        let highest = self.node.terms.record_term(order.term);
        if highest.map_err(|error| Status::internal(error.to_string()))? > order.term {
            return Err(Status::failed_precondition("the leader is deposed"));
        }
        let vm = order.vm_id.parse();
        let vm = vm.map_err(|_| Status::invalid_argument("vm_id is not a UUID"))?;
        Ok(CommandTarget { vm, epoch: Epoch(order.epoch) })
    }

    /// Sets the VM's state for the next report. As in a real agent, a change is reported at once.
    fn post(&self, vm: VmId, epoch: Epoch, state: VmState) {
        let observation = Observation {
            epoch,
            arbiter: Arbiter::Storage,
            state,
            reason: None,
            memory_loaded_bytes: 0,
            memory_total_bytes: 0,
            guest_agent: false,
            balloon: None,
            standby: None,
            fencing: None,
        };
        self.node.status_cache.post(vm, Some(observation));
    }
}

fn absent<T>(what: &str) -> Answered<T> {
    Err(Status::unimplemented(format!("a simulated host has no {what}")))
}

#[tonic::async_trait]
impl Agent for Host {
    async fn inspect(&self, _: Request<v1::InspectRequest>) -> Answered<v1::InspectReply> {
        if self.dark.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(v1::InspectReply::default()))
    }

    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> Answered<v1::PrepareReply> {
        let CommandTarget { vm, epoch } = self.about(request.into_inner().order).await?;
        self.post(vm, epoch, VmState::Starting);
        Ok(Response::new(v1::PrepareReply::default()))
    }

    async fn take_over(
        &self,
        request: Request<v1::TakeOverRequest>,
    ) -> Answered<v1::TakeOverReply> {
        let CommandTarget { vm, epoch } = self.about(request.into_inner().order).await?;
        let reply = match self.claims.take(vm, epoch, self.node.id) {
            Ok(()) => v1::TakeOverReply { held: true, ..Default::default() },
            Err(holder) => v1::TakeOverReply {
                held: false,
                holder: format!("node {} under epoch {}", holder.node, holder.epoch),
                ..Default::default()
            },
        };
        Ok(Response::new(reply))
    }

    async fn activate(&self, request: Request<v1::ActivateRequest>) -> Answered<v1::ActivateReply> {
        let CommandTarget { vm, epoch } = self.about(request.into_inner().order).await?;
        self.claims.run(vm, epoch, self.node.id)?;
        self.post(vm, epoch, VmState::Running);
        Ok(Response::new(v1::ActivateReply { timings: None }))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Answered<v1::ReleaseReply> {
        let CommandTarget { vm, epoch } = self.about(request.into_inner().order).await?;
        self.claims.record_exit(vm, epoch, self.node.id);
        self.node.status_cache.post(vm, None);
        let boot_id = self.node.boot_id.to_string();
        Ok(Response::new(v1::ReleaseReply { boot_id, reason: "stopped".into() }))
    }

    async fn remove_state(
        &self,
        request: Request<v1::RemoveStateRequest>,
    ) -> Answered<v1::RemoveStateReply> {
        self.about(request.into_inner().order).await?;
        Ok(Response::new(v1::RemoveStateReply { files_removed: 0 }))
    }

    async fn load_state(&self, _: Request<v1::LoadStateRequest>) -> Answered<v1::LoadStateReply> {
        absent("state files")
    }

    type PreCopyStream = Empty<Result<v1::PreCopyProgress, Status>>;

    async fn pre_copy(&self, _: Request<v1::StartPreCopyRequest>) -> Answered<Self::PreCopyStream> {
        absent("memory")
    }

    async fn end_pre_copy(
        &self,
        _: Request<v1::EndPreCopyRequest>,
    ) -> Answered<v1::EndPreCopyReply> {
        absent("memory")
    }

    async fn acknowledge(
        &self,
        _: Request<v1::AcknowledgePiecesRequest>,
    ) -> Answered<v1::AcknowledgeReply> {
        absent("memory")
    }

    async fn load_ahead(&self, _: Request<v1::LoadPiecesRequest>) -> Answered<v1::LoadAheadReply> {
        absent("memory")
    }

    async fn receive(&self, _: Request<v1::ReceiveVmRequest>) -> Answered<v1::MigrationTarget> {
        absent("memory")
    }

    async fn seal(&self, _: Request<v1::SealRequest>) -> Answered<v1::SealReply> {
        absent("memory")
    }

    async fn claim_back(&self, _: Request<v1::ClaimBackRequest>) -> Answered<v1::ClaimBackReply> {
        absent("state files")
    }

    async fn pause_vm(&self, _: Request<v1::PauseVmRequest>) -> Answered<v1::PauseVmReply> {
        absent("guests")
    }

    async fn resume_vm(&self, _: Request<v1::ResumeVmRequest>) -> Answered<v1::ResumeVmReply> {
        absent("guests")
    }

    async fn shutdown_vm(
        &self,
        _: Request<v1::ShutdownVmRequest>,
    ) -> Answered<v1::ShutdownVmReply> {
        absent("guests")
    }

    async fn adjust_vm(&self, _: Request<v1::AdjustVmRequest>) -> Answered<v1::AdjustVmReply> {
        absent("devices")
    }

    async fn checkpoint_vm(
        &self,
        _: Request<v1::CheckpointVmRequest>,
    ) -> Answered<v1::CheckpointReply> {
        absent("disks")
    }

    async fn bring_back_vm(
        &self,
        _: Request<v1::BringBackVmRequest>,
    ) -> Answered<v1::CopyProgress> {
        absent("disks")
    }

    async fn plug_vm(&self, _: Request<v1::PlugVmRequest>) -> Answered<v1::PlugReply> {
        absent("devices")
    }

    async fn reopen_vm_disk(
        &self,
        _: Request<v1::ReopenVmDiskRequest>,
    ) -> Answered<v1::ReopenVmDiskReply> {
        absent("disks")
    }

    async fn mirror_vm_disk(
        &self,
        _: Request<v1::MirrorVmDiskRequest>,
    ) -> Answered<v1::MirrorDiskReply> {
        absent("disks")
    }

    async fn accept_saved_disk(
        &self,
        _: Request<v1::AcceptSavedDiskRequest>,
    ) -> Answered<v1::AcceptSavedDiskReply> {
        absent("disks")
    }

    async fn identify_disks(
        &self,
        _: Request<v1::IdentifyDisksRequest>,
    ) -> Answered<v1::IdentifyDisksReply> {
        absent("disks")
    }

    async fn read_console_log(
        &self,
        _: Request<v1::ReadConsoleLogRequest>,
    ) -> Answered<v1::ConsoleLog> {
        absent("consoles")
    }

    async fn selftest(&self, _: Request<v1::SelftestRequest>) -> Answered<v1::SelftestReply> {
        absent("VMM")
    }

    async fn sample_vm(&self, _: Request<v1::SampleVmRequest>) -> Answered<v1::DirtyRate> {
        absent("samples")
    }

    type ConsoleStream = Empty<Result<v1::ConsoleDown, Status>>;

    async fn console(&self, _: Request<Streaming<v1::ConsoleUp>>) -> Answered<Self::ConsoleStream> {
        absent("consoles")
    }

    type HoldTrialStream = Empty<Result<v1::TrialHeld, Status>>;

    async fn hold_trial(&self, _: Request<v1::TrialRequest>) -> Answered<Self::HoldTrialStream> {
        absent("storage")
    }

    async fn look_at_trial(&self, _: Request<v1::TrialRequest>) -> Answered<v1::TrialSight> {
        absent("storage")
    }

    async fn begin_owner_probe(
        &self,
        _: Request<v1::OwnerProbeRequest>,
    ) -> Answered<v1::BeginOwnerProbeReply> {
        absent("storage")
    }

    async fn change_probe_owner(
        &self,
        _: Request<v1::OwnerProbeRequest>,
    ) -> Answered<v1::ChangeProbeOwnerReply> {
        absent("storage")
    }

    async fn end_owner_probe(
        &self,
        _: Request<v1::EndOwnerProbeRequest>,
    ) -> Answered<v1::StorageFencing> {
        absent("storage")
    }
}
