//! What administrators ask. Each request is checked, committed as a command, and answered with
//! what stands afterwards; the work itself is done by tasks.

mod checkpoints;
mod cluster;
mod devices;
mod forecast;
mod hardware;
mod nodes;
mod plan;
mod removal;
mod rules;
mod sharing;
mod tasks;
mod validate;
mod vms;

use std::pin::Pin;
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_proto::v1::admin_server::Admin;
use futures::Stream;
use tonic::{Request, Response, Status, Streaming};

use crate::controller::Controller;

type Answer<T> = Result<Response<T>, Status>;
type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send + 'static>>;

/// How the reason of a running VM begins if a disk's file was deleted or replaced (`vmm.proto`).
const DISK_FILE_WARNING: &str = "disk-file: ";

pub struct AdminApi {
    controller: Arc<Controller>,
    requests: sharing::Requests,
}

impl AdminApi {
    pub fn new(controller: Arc<Controller>) -> Self {
        Self { controller, requests: sharing::Requests::default() }
    }
}

/// Of an order that may have been carried out all the same.
fn outcome_unknown(order: &str, status: &Status) -> Status {
    let why = status.message();
    Status::deadline_exceeded(format!("{order}: the outcome is unknown, ask again: {why}"))
}

/// Why an agent did not carry out a request.
fn why(status: &Status) -> &str {
    match status.code() {
        tonic::Code::Unimplemented => "its agent or VMM is of an older release; upgrade the node",
        _ => status.message(),
    }
}

/// The name of who asks, for the log of tasks and events.
fn who<T>(request: &Request<T>) -> Result<String, Status> {
    Ok(bellwether_pki::caller(request)?.name.clone())
}

#[tonic::async_trait]
impl Admin for AdminApi {
    async fn get_cluster_status(
        &self,
        _request: Request<v1::ClusterStatusRequest>,
    ) -> Answer<v1::ClusterStatus> {
        Ok(Response::new(self.cluster_status()))
    }

    async fn create_join_token(
        &self,
        request: Request<v1::CreateJoinTokenRequest>,
    ) -> Answer<v1::CreateJoinTokenReply> {
        self.join_token(request.into_inner()).await.map(Response::new)
    }

    async fn set_cluster(
        &self,
        request: Request<v1::SetClusterRequest>,
    ) -> Answer<v1::ClusterStatus> {
        self.change_cluster(request.into_inner()).await.map(Response::new)
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Answer<v1::ClusterStatus> {
        let who = who(&request)?;
        self.dismiss(request.into_inner(), who).await.map(Response::new)
    }

    async fn list_nodes(
        &self,
        _request: Request<v1::ListNodesRequest>,
    ) -> Answer<v1::ListNodesReply> {
        Ok(Response::new(self.nodes()))
    }

    async fn get_node(&self, request: Request<v1::NodeRequest>) -> Answer<v1::NodeReply> {
        self.node(&request.into_inner().node).map(Response::new)
    }

    async fn drain_node(&self, request: Request<v1::NodeRequest>) -> Answer<v1::NodeReply> {
        self.cordon(&request.into_inner().node, true).await.map(Response::new)
    }

    async fn resume_node(&self, request: Request<v1::NodeRequest>) -> Answer<v1::NodeReply> {
        self.cordon(&request.into_inner().node, false).await.map(Response::new)
    }

    async fn confirm_node_down(&self, request: Request<v1::NodeRequest>) -> Answer<v1::NodeReply> {
        let who = who(&request)?;
        self.confirm_down(request.into_inner(), who).await.map(Response::new)
    }

    async fn unquarantine_node(&self, request: Request<v1::NodeRequest>) -> Answer<v1::NodeReply> {
        let who = who(&request)?;
        self.unquarantine(&request.into_inner().node, who).await.map(Response::new)
    }

    async fn set_vm(&self, request: Request<v1::SetVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.change_vm(request.into_inner(), who).await.map(Response::new)
    }

    async fn set_link(&self, request: Request<v1::SetLinkRequest>) -> Answer<v1::VmReply> {
        self.switch_link(request.into_inner()).await.map(Response::new)
    }

    async fn resize_disk(&self, request: Request<v1::ResizeDiskRequest>) -> Answer<v1::VmReply> {
        self.grow_disk(request.into_inner()).await.map(Response::new)
    }

    async fn accept_disk(&self, request: Request<v1::AcceptDiskRequest>) -> Answer<v1::VmReply> {
        self.accept_disk_file(request.into_inner()).await.map(Response::new)
    }

    async fn create_vm(&self, request: Request<v1::CreateVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.create(request.into_inner(), who).await.map(Response::new)
    }

    async fn list_vms(&self, _request: Request<v1::ListVmsRequest>) -> Answer<v1::ListVmsReply> {
        Ok(Response::new(self.vms()))
    }

    async fn get_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::VmReply> {
        self.vm(&request.into_inner().vm).map(Response::new)
    }

    async fn start_vm(&self, request: Request<v1::StartVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        let message = request.into_inner();
        self.begin(bellwether_core::TaskKind::Start, &message.vm, &message.node, who).await
    }

    async fn shutdown_vm(&self, request: Request<v1::StopVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.begin(bellwether_core::TaskKind::Shutdown, &request.into_inner().vm, "", who).await
    }

    async fn stop_vm(&self, request: Request<v1::StopVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.begin(bellwether_core::TaskKind::Stop, &request.into_inner().vm, "", who).await
    }

    async fn pause_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::VmReply> {
        self.set_paused(&request.into_inner().vm, true).await.map(Response::new)
    }

    async fn resume_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::VmReply> {
        self.set_paused(&request.into_inner().vm, false).await.map(Response::new)
    }

    async fn migrate_vm(&self, request: Request<v1::MigrateVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        let message = request.into_inner();
        self.begin(bellwether_core::TaskKind::Migrate, &message.vm, &message.node, who).await
    }

    async fn plan_migration(
        &self,
        request: Request<v1::MigrateVmRequest>,
    ) -> Answer<v1::MigrationPlan> {
        let who = who(&request)?;
        self.migration_plan(request.into_inner(), who).await.map(Response::new)
    }

    async fn save_vm(&self, request: Request<v1::SaveVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        let v1::SaveVmRequest { vm, compress } = request.into_inner();
        let kind = match compress {
            true => bellwether_core::TaskKind::SavePacked,
            false => bellwether_core::TaskKind::Save,
        };
        self.begin(kind, &vm, "", who).await
    }

    async fn restore_vm(&self, request: Request<v1::StartVmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        let message = request.into_inner();
        self.begin(bellwether_core::TaskKind::Restore, &message.vm, &message.node, who).await
    }

    async fn discard_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.begin(bellwether_core::TaskKind::Discard, &request.into_inner().vm, "", who).await
    }

    async fn delete_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::DeleteVmReply> {
        let who = who(&request)?;
        self.delete(&request.into_inner().vm, who).await.map(Response::new)
    }

    async fn take_checkpoint(
        &self,
        request: Request<v1::CheckpointRequest>,
    ) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.checkpoint(bellwether_core::TaskKind::Checkpoint, request.into_inner(), who).await
    }

    async fn restore_checkpoint(
        &self,
        request: Request<v1::CheckpointRequest>,
    ) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        self.checkpoint(bellwether_core::TaskKind::Restore, request.into_inner(), who).await
    }

    async fn delete_checkpoint(
        &self,
        request: Request<v1::CheckpointRequest>,
    ) -> Answer<v1::VmReply> {
        let who = who(&request)?;
        let kind = bellwether_core::TaskKind::DeleteCheckpoint;
        self.checkpoint(kind, request.into_inner(), who).await
    }

    async fn list_tasks(
        &self,
        request: Request<v1::ListTasksRequest>,
    ) -> Answer<v1::ListTasksReply> {
        Ok(Response::new(self.tasks(request.into_inner().all)))
    }

    async fn get_task(&self, request: Request<v1::TaskRequest>) -> Answer<v1::Task> {
        self.task(request.into_inner().id).map(Response::new)
    }

    type WatchTaskStream = BoxStream<v1::Task>;

    async fn watch_task(&self, request: Request<v1::TaskRequest>) -> Answer<Self::WatchTaskStream> {
        self.watch(request.into_inner().id).map(Response::new)
    }

    type ValidateClusterStream = BoxStream<v1::Finding>;

    async fn validate_cluster(
        &self,
        _request: Request<v1::ValidateClusterRequest>,
    ) -> Answer<Self::ValidateClusterStream> {
        Ok(Response::new(self.validation()))
    }

    async fn what_if(&self, request: Request<v1::WhatIfRequest>) -> Answer<v1::Forecast> {
        self.forecast(request.into_inner()).await.map(Response::new)
    }

    async fn explain_vm(&self, request: Request<v1::VmRequest>) -> Answer<v1::VmExplanation> {
        self.vm_explanation(&request.into_inner().vm).map(Response::new)
    }

    async fn explain_task(&self, request: Request<v1::TaskRequest>) -> Answer<v1::TaskExplanation> {
        self.task_explanation(request.into_inner().id).map(Response::new)
    }

    type ListEventsStream = BoxStream<v1::Event>;

    async fn list_events(
        &self,
        request: Request<v1::EventsRequest>,
    ) -> Answer<Self::ListEventsStream> {
        Ok(Response::new(self.events(request.into_inner())))
    }

    type ConsoleStream = BoxStream<v1::ConsoleOutputFrame>;

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleInputFrame>>,
    ) -> Answer<Self::ConsoleStream> {
        let stream = super::console::attach(&self.controller, request.into_inner()).await?;
        Ok(Response::new(stream))
    }

    async fn get_console_log(
        &self,
        request: Request<v1::ConsoleLogRequest>,
    ) -> Answer<v1::ConsoleLog> {
        self.console_log(request.into_inner()).await.map(Response::new)
    }
}
