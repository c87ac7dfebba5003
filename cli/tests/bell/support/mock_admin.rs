//! The mock Admin service: records each call and returns canned responses.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::admin_server::Admin;
use bellwether_proto::v1::*;
use tokio::sync::Notify;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::mock_vm::vm;
use super::{Behaviour, Calls};

pub struct MockAdmin {
    pub behaviour: Behaviour,
    pub calls: Calls,
    pub down: Arc<Notify>,
}

pub type Answer<T> = Result<Response<T>, Status>;
pub type Stream_<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn node(name: &str, id: u64) -> Node {
    let phase = "online".into();
    Node { id, name: name.into(), phase, vms: vec!["web-1".into()], ..Default::default() }
}

fn draining(name: &str, id: u64, reason: &str) -> Node {
    Node { phase: "draining".into(), reason: reason.into(), ..node(name, id) }
}

fn in_maintenance(name: &str, id: u64) -> Node {
    Node { phase: "maintenance".into(), vms: vec![], ..node(name, id) }
}

/// Task 13 fails, all others succeed.
fn task(id: u64, step: &str, outcome: &str) -> Task {
    Task {
        id,
        kind: "migrate".into(),
        vm_name: "web-1".into(),
        step: step.into(),
        outcome: outcome.into(),
        error: if outcome == "failed" { "n2 has no memory left".into() } else { String::new() },
        source: "n1".into(),
        destination: "n2".into(),
        measures: [("outage_us".to_owned(), 18_260), ("stop_us".to_owned(), 1_200)].into(),
        ..Default::default()
    }
}

fn steps(id: u64) -> Vec<Task> {
    let end = if id == 13 { "failed" } else { "done" };
    vec![task(id, "prepare", "running"), task(id, "seal", "running"), task(id, "resume", end)]
}

impl MockAdmin {
    /// Records the call, and applies the server's configured behaviour before any reply.
    async fn enter(&self, call: impl Into<String>) -> Result<(), Status> {
        self.calls.lock().push(call.into());
        match self.behaviour {
            Behaviour::Serve
            | Behaviour::ServeAll
            | Behaviour::BreakWatching
            | Behaviour::Stall => Ok(()),
            Behaviour::Answer(status) => Err(status()),
            Behaviour::Silent => std::future::pending().await,
            Behaviour::Leaderless => {
                tokio::time::sleep(Duration::from_secs(2)).await;
                Err(bellwether_member::not_started("no leader is known"))
            }
            Behaviour::Break => {
                self.down.notify_one();
                std::future::pending().await
            }
        }
    }

    /// How many node queries the mock has received since the last drain request, or 0 if there was no drain.
    fn looks_since_drain(&self) -> usize {
        let calls = self.calls.lock();
        let drained = calls.iter().rposition(|call| call.starts_with("drain "));
        drained.map_or(0, |at| calls[at + 1..].iter().filter(|c| c.starts_with("node ")).count())
    }

    async fn work(&self, call: &str, name: &str, task: u64) -> Answer<VmReply> {
        // This VM is renamed after the first call about it.
        if name == "renamed" && self.calls.lock().iter().any(|it| it.ends_with(" renamed")) {
            return Err(Status::not_found("there is no VM renamed"));
        }
        let name = name.trim_start_matches("id-of-");
        self.enter(format!("{call} {name}")).await?;
        if name == "locked" && call != "get" {
            return Err(Status::failed_precondition("VM locked is busy"));
        }
        if name == "gone" {
            return Err(Status::not_found("there is no VM gone"));
        }
        let (state, node) = if name == "idle" { ("stopped", "") } else { ("running", "n1") };
        Ok(Response::new(VmReply { vm: Some(vm(name, state, node)), task, notes: Vec::new() }))
    }
}

#[tonic::async_trait]
impl Admin for MockAdmin {
    async fn get_cluster_status(&self, _: Request<ClusterStatusRequest>) -> Answer<ClusterStatus> {
        self.enter("status").await?;
        let controller = |id: u64| ControllerStatus {
            member: Some(Member {
                id,
                name: format!("c{id}"),
                address: format!("127.0.0.{id}"),
                ports: Some(Ports { api: 7400, raft: 7401, join: 7402, agent: 7410 }),
            }),
            leader: id == 1,
            ..Default::default()
        };
        let controllers = vec![controller(1), controller(2)];
        let status = ClusterStatus { name: "lab".into(), controllers, ..Default::default() };
        Ok(Response::new(status))
    }
    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Answer<CreateJoinTokenReply> {
        let request = request.into_inner();
        self.enter(format!("token {} {}", request.role, request.ttl_s)).await?;
        let reply = CreateJoinTokenReply {
            token: "bw1.secret.sum".into(),
            expires_at_ms: u64::MAX,
            ..<_>::default()
        };
        Ok(Response::new(reply))
    }
    async fn remove_member(&self, request: Request<RemoveMemberRequest>) -> Answer<ClusterStatus> {
        let RemoveMemberRequest { role, member } = request.into_inner();
        self.enter(format!("remove {role} {member}")).await?;
        let controllers = vec![ControllerStatus::default(); 2];
        Ok(Response::new(ClusterStatus { controllers, nodes_total: 3, ..Default::default() }))
    }
    async fn list_nodes(&self, _: Request<ListNodesRequest>) -> Answer<ListNodesReply> {
        self.enter("nodes").await?;
        Ok(Response::new(ListNodesReply { nodes: vec![node("n1", 1), node("n2", 2)] }))
    }
    async fn get_node(&self, request: Request<NodeRequest>) -> Answer<NodeReply> {
        let name = request.into_inner().node;
        self.enter(format!("node {name}")).await?;
        let looks = self.looks_since_drain();
        let (node, tasks) = match (looks, name.as_str()) {
            (0, _) => (node("n1", 1), vec![]),
            (_, "n2") => (draining("n2", 2, "web-1: n1 has 128 MiB left, 256 wanted"), vec![]),
            (2.., "resumed") => (node("resumed", 3), vec![]),
            (1, name) => (draining(name, 1, "its VMs are moving away"), vec![7]),
            (_, name) => (in_maintenance(name, 1), vec![]),
        };
        Ok(Response::new(NodeReply { node: Some(node), tasks, warnings: vec![] }))
    }
    async fn drain_node(&self, request: Request<NodeRequest>) -> Answer<NodeReply> {
        let name = request.into_inner().node;
        self.enter(format!("drain {name}")).await?;
        let node = match name.as_str() {
            "empty" => in_maintenance("empty", 4),
            name => draining(name, 1, "its VMs are moving away"),
        };
        Ok(Response::new(NodeReply { node: Some(node), tasks: vec![7, 8], warnings: vec![] }))
    }
    async fn resume_node(&self, request: Request<NodeRequest>) -> Answer<NodeReply> {
        self.enter(format!("resume-node {}", request.get_ref().node)).await?;
        Ok(Response::new(NodeReply { node: Some(node("n1", 1)), tasks: vec![], warnings: vec![] }))
    }
    async fn confirm_node_down(&self, request: Request<NodeRequest>) -> Answer<NodeReply> {
        self.enter(format!("confirm {}", request.get_ref().confirm)).await?;
        Ok(Response::new(NodeReply { node: Some(node("n1", 1)), tasks: vec![], warnings: vec![] }))
    }
    async fn create_vm(&self, request: Request<CreateVmRequest>) -> Answer<VmReply> {
        let CreateVmRequest { spec, start, .. } = request.into_inner();
        let spec = spec.unwrap();
        self.enter(format!("create {} {:?} start={start}", spec.name, spec.possible_owners))
            .await?;
        Ok(Response::new(VmReply {
            vm: Some(vm(&spec.name, "stopped", "")),
            task: 0,
            notes: Vec::new(),
        }))
    }
    async fn set_vm(&self, request: Request<SetVmRequest>) -> Answer<VmReply> {
        let SetVmRequest { vm: name, changes, hardware, .. } = request.into_inner();
        let (changes, hardware) = (changes.unwrap_or_default(), hardware.unwrap_or_default());
        if name == "locked" {
            return self.work("set", &name, 0).await;
        }
        if let Some(nic) = hardware.add_nics.first() {
            return self.work(&format!("nic {} {}", nic.bridge, nic.vlan), &name, 0).await;
        }
        if let Some(path) = hardware.remove_disks.first() {
            return self.work(&format!("remove {path}"), &name, 0).await;
        }
        if hardware != HardwareChanges::default() {
            let disks = hardware.add_disks.iter().map(|disk| &disk.path).collect::<Vec<_>>();
            let (memory, nics) = (hardware.memory_mib.unwrap_or_default(), hardware.remove_nics);
            self.enter(format!("hardware {name} {memory} {disks:?} {nics:?}")).await?;
            let task = if name == "busy" { 12 } else { 0 };
            return Ok(Response::new(VmReply {
                vm: Some(vm(&name, "running", "n1")),
                task,
                notes: Vec::new(),
            }));
        }
        let prefer = changes.preferred_owners.map(|names| names.nodes).unwrap_or_default();
        self.enter(format!("set {name} {prefer:?} {}", changes.failback)).await?;
        let rules = VmRules {
            failback: changes.failback,
            anti_affinity: changes.anti_affinity.unwrap_or_default().groups,
            ..Default::default()
        };
        let vm = Vm { rules: Some(rules), ..vm(&name, "running", "n1") };
        Ok(Response::new(VmReply { vm: Some(vm), task: 0, notes: Vec::new() }))
    }
    async fn set_link(&self, request: Request<SetLinkRequest>) -> Answer<VmReply> {
        let SetLinkRequest { vm, mac, up } = request.into_inner();
        self.work(&format!("link {mac} {up}"), &vm, 0).await
    }
    async fn resize_disk(&self, request: Request<ResizeDiskRequest>) -> Answer<VmReply> {
        let ResizeDiskRequest { vm, disk } = request.into_inner();
        self.work(&format!("resize {}", disk.unwrap_or_default().bytes), &vm, 0).await
    }
    async fn set_cluster(&self, request: Request<SetClusterRequest>) -> Answer<ClusterStatus> {
        let reserve_nodes = request.get_ref().reserve_nodes.unwrap_or_default();
        self.enter(format!("set-cluster {reserve_nodes}")).await?;
        let settings = Some(ClusterSettings { reserve_nodes, ..Default::default() });
        Ok(Response::new(ClusterStatus { name: "lab".into(), settings, ..Default::default() }))
    }
    async fn unquarantine_node(&self, request: Request<NodeRequest>) -> Answer<NodeReply> {
        self.enter(format!("unquarantine {}", request.get_ref().node)).await?;
        Ok(Response::new(NodeReply { node: Some(node("n1", 1)), tasks: vec![], warnings: vec![] }))
    }
    async fn set_node(&self, request: Request<SetNodeRequest>) -> Answer<HostLabels> {
        let SetNodeRequest { node, site, rack } = request.into_inner();
        self.enter(format!("label {node} {site:?} {rack:?}")).await?;
        let (site, rack) = (site.unwrap_or_default(), rack.unwrap_or_default());
        Ok(Response::new(HostLabels { name: node, site, rack }))
    }
    async fn list_vms(&self, _: Request<ListVmsRequest>) -> Answer<ListVmsReply> {
        self.enter("vms").await?;
        Ok(Response::new(ListVmsReply { vms: vec![vm("web-1", "running", "n1")] }))
    }
    async fn get_vm(&self, request: Request<VmRequest>) -> Answer<VmReply> {
        self.work("get", &request.get_ref().vm, 0).await
    }
    async fn start_vm(&self, request: Request<StartVmRequest>) -> Answer<VmReply> {
        self.work("start", &request.get_ref().vm, 12).await
    }
    async fn shutdown_vm(&self, request: Request<StopVmRequest>) -> Answer<VmReply> {
        let vm = &request.get_ref().vm;
        self.work("shutdown", vm, if vm.ends_with("hung") { 13 } else { 12 }).await
    }
    async fn stop_vm(&self, request: Request<StopVmRequest>) -> Answer<VmReply> {
        self.work("stop", &request.get_ref().vm, 12).await
    }
    async fn pause_vm(&self, request: Request<VmRequest>) -> Answer<VmReply> {
        self.work("pause", &request.get_ref().vm, 0).await
    }
    async fn resume_vm(&self, request: Request<VmRequest>) -> Answer<VmReply> {
        self.work("resume", &request.get_ref().vm, 0).await
    }
    async fn migrate_vm(&self, request: Request<MigrateVmRequest>) -> Answer<VmReply> {
        let request = request.into_inner();
        let task = if request.node == "n2" { 13 } else { 12 };
        self.work("migrate", &request.vm, task).await
    }
    async fn plan_migration(&self, request: Request<MigrateVmRequest>) -> Answer<MigrationPlan> {
        let MigrateVmRequest { vm, node, .. } = request.into_inner();
        self.enter(format!("plan {vm} {node}")).await?;
        let plan = MigrationPlan { vm, destination: "n2".into(), ..Default::default() };
        Ok(Response::new(plan))
    }
    async fn save_vm(&self, request: Request<SaveVmRequest>) -> Answer<VmReply> {
        self.work("save", &request.get_ref().vm, 12).await
    }
    async fn restore_vm(&self, request: Request<StartVmRequest>) -> Answer<VmReply> {
        self.work("restore", &request.get_ref().vm, 12).await
    }
    async fn discard_vm(&self, request: Request<VmRequest>) -> Answer<VmReply> {
        self.work("discard", &request.get_ref().vm, 12).await
    }
    async fn take_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<VmReply> {
        let CheckpointRequest { vm, name, .. } = request.into_inner();
        self.work(&format!("take {name} of"), &vm, 12).await
    }
    async fn restore_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<VmReply> {
        let CheckpointRequest { vm, name, node, .. } = request.into_inner();
        self.work(&format!("back to {name} on {node}"), &vm, 12).await
    }
    async fn delete_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<VmReply> {
        let CheckpointRequest { vm, name, .. } = request.into_inner();
        self.work(&format!("delete {name} of"), &vm, 12).await
    }
    async fn delete_vm(&self, request: Request<VmRequest>) -> Answer<DeleteVmReply> {
        self.work("delete", &request.get_ref().vm, 0).await?;
        Ok(Response::new(DeleteVmReply {}))
    }
    async fn list_tasks(&self, _: Request<ListTasksRequest>) -> Answer<ListTasksReply> {
        self.enter("tasks").await?;
        Ok(Response::new(ListTasksReply { tasks: steps(12) }))
    }
    async fn get_task(&self, request: Request<TaskRequest>) -> Answer<Task> {
        self.enter("task").await?;
        Ok(Response::new(task(request.get_ref().id, "seal", "running")))
    }

    async fn cancel_task(&self, request: Request<TaskRequest>) -> Answer<CancelTaskReply> {
        let id = request.get_ref().id;
        self.enter(format!("cancel-task {id}")).await?;
        let (task, note) = (Some(task(id, "abandon", "running")), "the drain waits".into());
        Ok(Response::new(CancelTaskReply { task, note }))
    }

    type WatchTaskStream = Stream_<Task>;
    async fn watch_task(&self, request: Request<TaskRequest>) -> Answer<Self::WatchTaskStream> {
        let id = request.get_ref().id;
        self.enter(format!("watch {id}")).await?;
        if matches!(self.behaviour, Behaviour::BreakWatching) {
            let (sender, receiver) = tokio::sync::mpsc::channel(1);
            sender.send(Ok(steps(id).remove(0))).await.unwrap();
            let down = Arc::clone(&self.down);
            // The connection must carry the first update before it breaks.
            tokio::spawn(async move {
                sender.reserve().await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
                down.notify_one();
            });
            let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
            return Ok(Response::new(Box::pin(stream)));
        }
        Ok(Response::new(Box::pin(tokio_stream::iter(steps(id).into_iter().map(Ok)))))
    }

    async fn what_if(&self, request: Request<WhatIfRequest>) -> Answer<Forecast> {
        let WhatIfRequest { nodes_down, drain, add_vm, site_down, rack_down } =
            request.into_inner();
        if !site_down.is_empty() {
            self.enter(format!("what-if {site_down}/{rack_down}")).await?;
            let quorum = Some(ForecastQuorum { kept: false, left: 1, voters: 3 });
            return Ok(Response::new(Forecast { quorum, finished: true, ..Default::default() }));
        }
        let vm = add_vm.and_then(|new| new.spec).map(|spec| spec.name).unwrap_or_default();
        self.enter(format!("what-if {nodes_down:?} {drain:?} {vm}")).await?;
        let to = ForecastMove { vm: "web-1".into(), to: "n2".into(), ..Default::default() };
        Ok(Response::new(Forecast { moves: vec![to], finished: true, ..Default::default() }))
    }
    async fn explain_vm(&self, request: Request<VmRequest>) -> Answer<VmExplanation> {
        let vm = request.into_inner().vm;
        self.enter(format!("explain {vm}")).await?;
        let placed =
            Placement { node: "n1".into(), why: "n1 had room".into(), ..Default::default() };
        let verdict = |node: &str, reason: &str| NodeVerdict {
            node: node.into(),
            could_take_it: reason.is_empty(),
            reason: reason.into(),
            ..Default::default()
        };
        let nodes = vec![verdict("n1", "runs the VM now"), verdict("n2", "")];
        Ok(Response::new(VmExplanation { vm, placed: Some(placed), nodes, ..Default::default() }))
    }
    async fn explain_task(&self, request: Request<TaskRequest>) -> Answer<TaskExplanation> {
        let id = request.get_ref().id;
        self.enter(format!("explain-task {id}")).await?;
        let event = Event { seq: 4, text: "n1 is unreachable".into(), ..Default::default() };
        let task = Some(task(id, "prepare", "running"));
        Ok(Response::new(TaskExplanation { task, events: vec![event], last_contact_ms: 0 }))
    }

    type ValidateClusterStream = Stream_<Finding>;
    async fn validate_cluster(
        &self,
        _: Request<ValidateClusterRequest>,
    ) -> Answer<Self::ValidateClusterStream> {
        self.enter("validate").await?;
        let finding = |check: &str, verdict: &str| Finding {
            node: "n1".into(),
            check: check.into(),
            verdict: verdict.into(),
            text: format!("{check} was tried"),
        };
        let found =
            [finding("storage", "ok"), finding("watchdog", "off"), finding("power", "failed")];
        let found = tokio_stream::iter(found.map(Ok));
        Ok(Response::new(match self.behaviour {
            Behaviour::Stall => Box::pin(found.chain(tokio_stream::pending())),
            _ => Box::pin(found),
        }))
    }

    type ListEventsStream = Stream_<Event>;
    async fn list_events(&self, request: Request<EventsRequest>) -> Answer<Self::ListEventsStream> {
        let EventsRequest { after, follow } = request.into_inner();
        self.enter(format!("events {after}")).await?;
        let event = |seq| Event {
            seq,
            level: "info".into(),
            text: format!("event {seq}"),
            ..Default::default()
        };
        // With `follow`, the stream ends early so that the client has to resume it.
        let end = if follow { after + 2 } else { 5 };
        let events: Vec<_> = (after + 1..=end).map(|seq| Ok(event(seq))).collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(events))))
    }

    async fn get_console_log(&self, request: Request<ConsoleLogRequest>) -> Answer<ConsoleLog> {
        self.enter(format!("log {}", request.get_ref().vm)).await?;
        Ok(Response::new(ConsoleLog::default()))
    }

    async fn accept_disk(&self, request: Request<AcceptDiskRequest>) -> Answer<VmReply> {
        self.work("accept", &request.get_ref().vm, 0).await
    }

    type ConsoleStream = Stream_<ConsoleOutputFrame>;
    async fn console(
        &self,
        request: Request<Streaming<ConsoleInputFrame>>,
    ) -> Answer<Self::ConsoleStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.unwrap_or_default();
        let device = if first.hvc0 { " hvc0" } else { "" };
        self.enter(format!("console {}{device}", first.vm)).await?;
        let frame = |data: &[u8]| ConsoleOutputFrame { data: data.to_vec(), ..Default::default() };
        let greeting = tokio_stream::iter([Ok(frame(b"tick 1\ntick")), Ok(frame(b" 2\n"))]);
        // The guest echoes, and its console never ends by itself.
        let echo = input.map(move |typed| typed.map(|typed| frame(&typed.data)));
        Ok(Response::new(Box::pin(greeting.chain(echo).chain(tokio_stream::pending()))))
    }
}
