//! `bell cluster validate --live`: an acceptance test with the built-in guest, through the operations that users have.
//!
//! ```text
//! create --> boot on each node --> round the nodes by storage, then by network --> kill the VMM --> journal --> delete
//! ```
//!
//! The VM is also deleted after a failure or a cancellation. A new leader deletes it, and starts again with another.

use std::sync::Arc;
use std::time::Duration;

use bellwether_builtin_guest::EMBEDDED_GUEST;
use bellwether_core::State;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::tasks::work::Target;
use bellwether_proto::v1;
use bellwether_proto::v1::host_faults_client::HostFaultsClient;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::{TaskId, VmId};
use tokio::time::{Instant, sleep, timeout};

use super::journal;
use crate::base::commit::{require_tasks, until, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::links::Use;
use crate::base::rpc::BoxStream;
use crate::consoles::service::get_console_log;
use crate::scope::Requester;
use crate::scope::lookup::{find_node, find_vm};
use crate::storage::new_volumes::{NewVolumes, volume};
use crate::storage::volumes::write_disk;
use crate::tasks::job::run_task;
use crate::tasks::service::get_task;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::vms::lifecycle::{migrate_vm, start_vm};
use crate::vms::provision::{commit_provision, draft_vm, free_disk_name};
use crate::vms::temporary;
use crate::vms::temporary::{
    check_can_test, delete_test_vm, mark_test_vm, stop_test_vm, unless_interrupted,
};

pub const VALIDATE: Job = job!(Validate, test_with_guest);

const CMDLINE: &str =
    "tick_ms=100 tick_quiet_ms=5000 mem_mib=16 dirty_mib_s=1 verify_mib_s=8 journal_ms=100";
const DISK_BYTES: u64 = 4 << 20;
const CHECK_MAX: Duration = Duration::from_secs(180);
const LOG_INTERVAL: Duration = Duration::from_millis(250);

pub async fn validate_live(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ValidateLiveRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    require_tasks(controller)?;
    check_can_test(controller)?;
    run_task(controller, requester, &VALIDATE, &request).await
}

async fn test_with_guest(
    controller: &Arc<Controller>,
    requester: &Requester,
    _: v1::ValidateLiveRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let name = format!("validate-{}", task.suffix());
    let (subject, targets) = ("live validation".into(), vec![Target::NewVm(name.clone())]);
    task.begin(Begin { subject, pool: String::new(), targets, request: Vec::new() }).await?;
    // The caller chooses nothing about the VM, and so needs no rights on VMs.
    let own = Requester::unlimited(requester.by.clone());
    let mut test = Test { own, task, id: task.new_vm_id(0) };
    for seed in 1.. {
        if task.recall::<()>(&test.vm()).is_none() {
            break;
        }
        delete_test_vm(controller, &test.own, test.id, task).await?;
        test.id = task.new_vm_id(seed);
    }
    task.note(Step::new(test.vm(), &())).await?;
    let checks = async {
        test.create(&name).await?;
        let run = unless_interrupted(controller, temporary::shut_down, Box::pin(test.run()));
        task.unless_cancelled(run).await
    };
    let checks = checks.await;
    let notes = Vec::from_iter(
        delete_test_vm(controller, &test.own, test.id, task)
            .await
            .err()
            .map(|it| it.message().to_owned()),
    );
    task.progress.warn(notes.clone());
    match (checks, notes.first()) {
        (Err(error), Some(note)) => {
            Err(Error::new(error.kind(), format!("{}; {note}", error.message())))
        }
        (checks, _) => Ok(v1::WorkProgress { checks: checks?, notes, ..Default::default() }),
    }
}

struct Test<'a> {
    own: Requester,
    task: &'a Task,
    id: VmId,
}

type Checked = Result<v1::LiveCheck, Error>;

fn passed(text: impl Into<String>, begun: Instant) -> v1::LiveCheck {
    let total_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    v1::LiveCheck { verdict: "ok".into(), text: text.into(), total_ms, ..Default::default() }
}

fn skipped(text: &str) -> Checked {
    Ok(v1::LiveCheck { verdict: "off".into(), text: text.into(), ..Default::default() })
}

impl Test<'_> {
    fn vm(&self) -> String {
        self.id.to_string()
    }

    async fn create(&self, name: &str) -> Result<(), Error> {
        self.task.progress.step("creating the test VM");
        let mut new = NewVolumes::new(&self.task.controller);
        let created = async {
            let kernel = write_kernel(&mut new, name).await?;
            let disk = v1::NewDisk {
                name: free_disk_name(&self.task.controller, name),
                bytes: DISK_BYTES,
                ..Default::default()
            };
            let path = write_disk(&self.task.controller, &self.own.scope, &mut new, 0, &disk, None)
                .await?;
            let disks = vec![v1::Disk { path, format: "raw".into(), ..Default::default() }];
            let (name, cmdline) = (name.into(), CMDLINE.into());
            let spec = v1::VmSpec {
                name,
                vcpus: 1,
                memory_mib: 64,
                kernel,
                cmdline,
                disks,
                ..Default::default()
            };
            let request = v1::CreateVmRequest { spec: Some(spec), ..Default::default() };
            let mut vm = draft_vm(&self.task.controller, &self.own.scope, self.id, request, &[])?;
            vm.profile.description = "The test VM of `bell cluster validate --live`".into();
            mark_test_vm(&self.task.controller, &mut vm, self.task);
            commit_provision(&self.task.controller, vm, &new, None, Step::new("create", &())).await
        };
        let created = created.await;
        new.settle(created).await
    }

    async fn run(&self) -> Result<Vec<v1::LiveCheck>, Error> {
        let nodes =
            Vec::from_iter(self.task.controller.state().compute_nodes().map(|it| it.name.clone()));
        let mut checks = Vec::new();
        let mut ring = Vec::new();
        for node in &nodes {
            let check = self.check("boot", node, self.boot(node)).await;
            if check.verdict == "ok" {
                ring.push(node);
            }
            checks.push(check);
        }
        let Some(last) = ring.last() else {
            let none = async { Err(Error::aborted("the guest has run on no node")) };
            checks.push(self.check("journal", "", none).await);
            return Ok(checks);
        };
        for (check, via) in [("migrate-storage", "storage"), ("migrate-network", "network")] {
            for (from, to) in [last].into_iter().chain(&ring).zip(&ring) {
                checks.push(self.check(check, to, self.migrate(from, to, via)).await);
            }
        }
        checks.push(self.check("restart", last, self.kill(last)).await);
        checks.push(self.check("journal", "", self.read_journal()).await);
        Ok(checks)
    }

    async fn check(
        &self,
        check: &str,
        node: &str,
        work: impl Future<Output = Checked>,
    ) -> v1::LiveCheck {
        self.task.progress.step(format!("checking {check} {node}").trim());
        let result = in_time(work).await.unwrap_or_else(|error| v1::LiveCheck {
            verdict: "failed".into(),
            text: error.message().into(),
            ..Default::default()
        });
        v1::LiveCheck { node: node.into(), check: check.into(), ..result }
    }

    async fn boot(&self, node: &str) -> Checked {
        match find_node(&self.task.controller, node)? {
            it if it.cordoned => return skipped("the node is in maintenance"),
            it if !it.is_online() => return Err(Error::aborted("the node is not online")),
            _ => stop_test_vm(&self.task.controller, &self.own, self.id).await?,
        }
        let (request, begun) =
            (v1::StartVmRequest { vm: self.vm(), node: node.into() }, Instant::now());
        self.finish(
            start_vm(&self.task.controller, &self.own, request, self.own.by.clone()).await?,
        )
        .await?;
        self.if_it_writes(passed("the guest runs and writes to its disk", begun)).await
    }

    /// Boots the guest on this node, if an earlier failure has left it elsewhere.
    async fn ensure_on(&self, node: &str) -> Result<(), Error> {
        let vm = find_vm(&self.task.controller, &self.own.scope, &self.vm())?;
        if vm.task.is_some() || vm.runs_on() != Some(find_node(&self.task.controller, node)?.id) {
            self.boot(node).await?;
        }
        Ok(())
    }

    async fn migrate(&self, from: &str, to: &str, via: &str) -> Checked {
        if from == to {
            return skipped("there is no other working node");
        }
        self.ensure_on(from).await?;
        let (request, begun) = (
            v1::MigrateVmRequest { vm: self.vm(), node: to.into(), via: via.into() },
            Instant::now(),
        );
        let id = self
            .finish(
                migrate_vm(&self.task.controller, &self.own, request, self.own.by.clone()).await?,
            )
            .await?;
        let task = get_task(&self.task.controller, &self.own, v1::TaskRequest { id }).await?;
        if task.via != via || task.destination != to {
            return Err(Error::aborted(format!(
                "the migration from {from} did not get there over the {via}; `bell task show {id}` says why"
            )));
        }
        let outage_us = task.measures.get("outage_us").copied().unwrap_or(0);
        self.if_it_writes(v1::LiveCheck { outage_us, ..passed(format!("from {from}"), begun) })
            .await
    }

    async fn kill(&self, node: &str) -> Checked {
        let controller = &self.task.controller;
        if controller.state().failover_suspended(self.id, controller.clock.now_ms()) {
            self.boot(node).await?;
            return skipped("failover is suspended");
        }
        self.ensure_on(node).await?;
        let (epoch, begun) = (self.epoch()?, Instant::now());
        let channel = controller
            .links
            .host(&find_node(&self.task.controller, node)?, Use::Bulk)
            .map_err(Error::aborted)?;
        let order = v1::Order { vm_id: self.vm(), epoch, ..Default::default() };
        HostFaultsClient::new(channel).kill_vmm(order).await?;
        let is_back = |state: &State| {
            let runner = state.vms.get(&self.id).and_then(|vm| vm.place.runner());
            runner.is_some_and(|it| it.epoch.0 > epoch) && state.is_up(self.id)
        };
        until_true(controller, is_back).await?;
        self.if_it_writes(passed("its VMM was killed, and the cluster restarted it", begun)).await
    }

    async fn read_journal(&self) -> Checked {
        let log = self.log().await?;
        let writes = journal::check(&log)?;
        let last = log.parts.last().map(|part| String::from_utf8_lossy(&part.data));
        if !last.is_some_and(|text| text.contains("\ndisk sectors=")) {
            return Err(Error::aborted("the guest has not read its disk again"));
        }
        Ok(passed(
            format!("all {writes} writes and the memory are intact; a power loss is not tested"),
            Instant::now(),
        ))
    }

    /// Returns `check` once the guest has shown that it works.
    async fn if_it_writes(&self, check: v1::LiveCheck) -> Checked {
        let epoch = self.epoch()?;
        loop {
            let log = self.log().await?;
            journal::check(&log)?;
            if self.epoch()? != epoch {
                return Err(Error::aborted(
                    "the guest was restarted or moved; see `bell event list`",
                ));
            }
            if journal::has_written(&log, epoch) {
                return Ok(check);
            }
            sleep(LOG_INTERVAL).await;
        }
    }

    async fn log(&self) -> Result<v1::ConsoleLog, Error> {
        get_console_log(
            &self.task.controller,
            &self.own,
            v1::ConsoleLogRequest { vm: self.vm(), hvc0: false },
        )
        .await
    }

    fn epoch(&self) -> Result<u64, Error> {
        let epoch = find_vm(&self.task.controller, &self.own.scope, &self.vm())?
            .place
            .runner()
            .map(|runner| runner.epoch.0);
        epoch.ok_or_else(|| Error::aborted("the guest has stopped; see `bell event list`"))
    }

    /// Waits for a task of the VM, and returns its ID. A task that finds no node counts as failed.
    async fn finish(&self, reply: v1::VmReply) -> Result<u64, Error> {
        let outcome = |state: &State| {
            let Some(task) = state.tasks.get(&TaskId(reply.task)) else { return Some(Ok(())) };
            task.outcome.clone().or_else(|| state.vms.get(&self.id)?.pending.clone().map(Err))
        };
        until(&self.task.controller, outcome).await?.map(|()| reply.task).map_err(Error::aborted)
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late = |_| {
        Error::aborted(format!("no result within {} s; see `bell task list`", CHECK_MAX.as_secs()))
    };
    timeout(CHECK_MAX, Box::pin(work)).await.map_err(late)?
}

async fn write_kernel(new: &mut NewVolumes, name: &str) -> Result<String, Error> {
    let mut target = new.add("the kernel", volume(VolumeKind::Kernel, name, "", ""), None).await?;
    let (path, mut data) = (target.file.path.clone(), EMBEDDED_GUEST.to_vec());
    data.resize(data.len().next_multiple_of(SECTOR_BYTES as usize), 0);
    let total_bytes = data.len() as u64;
    let first =
        v1::WriteFileFrame { file: Some(target.file), bytes: total_bytes, ..Default::default() };
    let rest = [(0, data, false), (total_bytes, Vec::new(), true)].map(|(offset, data, last)| {
        let frame = v1::DataFrame { offset, data, total_bytes, last, ..Default::default() };
        v1::WriteFileFrame { data: Some(frame), ..Default::default() }
    });
    let frames = futures::stream::iter(Vec::from_iter([first].into_iter().chain(rest)));
    let written = target.worker.client.write_file(frames).await;
    written.map_err(|status| target.worker.failed(&status.into()))?;
    new.finished.insert(path.clone(), total_bytes);
    Ok(path)
}
