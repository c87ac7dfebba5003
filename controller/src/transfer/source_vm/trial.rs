//! Tests a warm copy: boots a clone of it as a temporary VM, on a network of its own.
//!
//! ```text
//!   network --> clone --> prepare the guest --> start --> the guest agent answers --> record --> keep --> delete
//! ```
//!
//! The last step also follows a failure or a cancellation. The copy itself is only read.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::check_test_wait;
use bellwether_core::tasks::work::Target;
use bellwether_proto::v1;
use tokio::time::sleep;

use super::examine;
use super::run::{Import, attach};
use super::warm::WarmCopy;
use super::{Call, Request, guest, plan};
use crate::base::clock::wall_ms;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::storage::new_volumes::{Content, NewVolumes};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Step};
use crate::transfer::import::IMPORT;
use crate::transfer::movers::stored_bytes;
use crate::vms::provision::{commit_provision, write_extras};
use crate::vms::start::{await_vm_task, start_as_step};
use crate::vms::temporary::{IMPORT_TEST_PREFIX, check_can_test};
use crate::vms::test_boot::{TestVm, why_no_node};

/// The step that records the task of the warm copy.
const CHOSEN: &str = "the warm copy";
/// The step after which the clone's disks may differ from the copy.
const COPIED: &str = "disks cloned";
/// The step that creates the test VM, and records the notes on it.
const CLONED: &str = "cloned";
/// The step that records the `WarmTest`.
const TESTED: &str = "tested";
const KEEP_S_MAX: u32 = 86_400;

pub async fn test_warm_import(
    controller: &Arc<Controller>,
    requester: &Requester,
    test: v1::WarmTestRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    check_test_wait(test.wait_s).map_err(refusal)?;
    if test.keep_s > KEEP_S_MAX {
        return Err(Error::invalid("a test VM is kept for at most a day").with_field("keep_s"));
    }
    check_can_test(controller)?;
    let request = v1::ImportRequest {
        kind: "vm".into(),
        keep_running: true,
        detach: test.detach,
        warm_test: Some(test),
        ..Default::default()
    };
    run_task(controller, requester, &IMPORT, &request).await
}

pub async fn run(call: &Call<'_>, test: v1::WarmTestRequest) -> Result<v1::WorkProgress, Error> {
    let Call { controller, scope, task, .. } = call;
    let vm = TestVm::of(task, IMPORT_TEST_PREFIX);
    let copy = WarmCopy::find(&controller.state(), &test.name)?;
    copy.check_ready(task.id())?;
    if task.once(CHOSEN, copy.listed.task).await? != copy.listed.task {
        return Err(Error::refused("the warm copy was replaced meanwhile; try again"));
    }
    let request = Request::check(controller, scope, clone_request(&copy, &vm, &test)?)?;
    let subject = format!("test of the warm copy of VM {}", test.name);
    let targets = vec![copy.target(), Target::NewVm(vm.name.clone())];
    task.begin(Begin { subject, pool: String::new(), targets, request: call.stored.clone() })
        .await?;
    let outcome = Trial { call, copy, vm: &vm, test }.run(request).await;
    match (outcome, vm.clean_up().await) {
        (outcome, Ok(())) => outcome,
        (Ok(_), Err(left)) => Err(Error::refused(format!("the test passed; {}", left.message()))),
        (Err(error), Err(left)) => {
            Err(Error::refused(format!("{}; {}", error.message(), left.message())))
        }
    }
}

/// The import of the test VM, whose disks are the copy's and whose NICs are all on the test's network.
fn clone_request(
    copy: &WarmCopy,
    vm: &TestVm<'_>,
    test: &v1::WarmTestRequest,
) -> Result<v1::ImportRequest, Error> {
    let mut request = copy.request()?;
    request.name.clone_from(&vm.name);
    let options = request.vm.get_or_insert_default();
    options.start = true;
    options.pool.clear();
    options.network.clear();
    let source = request.source_vm.get_or_insert_default();
    source.convert |= test.convert;
    source.uploaded_bytes.clone_from(&copy.listed.disk_bytes);
    source.directories.clear();
    source.networks.clear();
    Ok(request)
}

struct Trial<'a> {
    call: &'a Call<'a>,
    copy: WarmCopy,
    vm: &'a TestVm<'a>,
    test: v1::WarmTestRequest,
}

impl Trial<'_> {
    async fn run(&self, request: Request) -> Result<v1::WorkProgress, Error> {
        let task = self.call.task;
        if task.value(CLONED).is_none() {
            let mut new = NewVolumes::of_task(task);
            let cloned = Box::pin(self.clone_copy(request, &mut new)).await;
            new.settle(cloned).await?;
        }
        let result = match task.recall(TESTED) {
            Some(result) => result,
            None => task.once(TESTED, self.boot().await?).await?,
        };
        self.copy.note_test(task, &result).await?;
        self.keep(result.at_ms).await;
        let done: v1::WorkProgress = task.recall(CLONED).unwrap_or_default();
        if result.error.is_empty() {
            return Ok(done);
        }
        let notes = String::from_iter(done.notes.iter().map(|note| format!(" ({note})")));
        Err(Error::refused(format!("{}{notes}", result.error)))
    }

    async fn clone_copy(&self, request: Request, new: &mut NewVolumes) -> Result<(), Error> {
        let Call { controller, scope, task, .. } = self.call;
        let mut findings = task.unless_cancelled(examine::examine(controller, &request)).await?;
        let mut notes = Vec::new();
        if self.copy.listed.revision > 0 {
            notes.push("a cutover that has failed may have left the copy half updated".into());
        }
        if !findings.vm.nics.is_empty() && self.vm.create_network().await?.is_none() {
            findings.vm.nics.clear();
            notes.push("the VM had no NICs, because no node manages networks".into());
        }
        for nic in &mut findings.vm.nics {
            nic.network.clone_from(&self.vm.name);
            nic.vlan = 0;
            nic.trunk.clear();
        }
        findings.vm.runs.clear();
        let import = Import { call: self.call, request, findings };
        let mut plan = plan::plan(controller, scope, self.vm.id, &import.request, &import.findings);
        plan.refuse_blockers()?;
        let (vm, extras) = plan.vm.take().ok_or_else(|| Error::internal("the plan has no VM"))?;
        let mut vm = self.vm.draft(&vm);
        vm.profile.description =
            format!("A temporary clone of the warm copy of {}", self.test.name);
        let no_node = why_no_node(&controller.state(), &vm);
        if let Some(why) = no_node {
            return Err(Error::exhausted(why));
        }
        let targets = import.add_volumes(new, &vm, &plan).await?;
        for (index, source) in self.copy.disks(controller).await?.iter().enumerate() {
            // A cutover that has failed may have resized the copy.
            plan.disk_bytes[index] = stored_bytes(source).await?;
            if task.value(COPIED).is_none() {
                let content = Content::CopyOf(&source.file.path);
                new.fill(targets[index].clone(), content, "cloning the warm copy").await?;
            }
        }
        task.once(COPIED, ()).await?;
        notes.extend(guest::prepare(&import, new, &vm, &targets).await?);
        attach(new, &mut vm, &targets, &plan.disk_bytes).await?;
        write_extras(controller, new, &mut vm, extras).await?;
        let done = v1::WorkProgress { notes, ..Default::default() };
        commit_provision(controller, vm, new, None, Step::new(CLONED, &done)).await
    }

    /// An error means that the test says nothing about the guest.
    async fn boot(&self) -> Result<v1::WarmTest, Error> {
        let Call { controller, task, .. } = self.call;
        let TestVm { own, id, .. } = self.vm;
        let booted = self.vm.unless_interrupted(async {
            if let Some(start) = start_as_step(controller, own, *id, task).await? {
                await_vm_task(task, start, "starting the test VM").await?;
            }
            self.vm.await_agent(self.test.wait_s).await
        });
        match booted.await {
            Ok(()) => Ok(v1::WarmTest { at_ms: wall_ms(), error: String::new() }),
            Err(cancelled) if task.has_given_up() => Err(cancelled),
            Err(error) if error.kind() == ErrorKind::Aborted => Err(Error::refused(format!(
                "the test was interrupted, and has no result: {}; repeat it later",
                error.message()
            ))),
            Err(error) => Ok(v1::WarmTest { at_ms: wall_ms(), error: error.message().into() }),
        }
    }

    /// Leaves the VM running for a look at its screen. A cancellation or an interruption only ends that early.
    async fn keep(&self, tested_at_ms: u64) {
        let task = self.call.task;
        let passed = Duration::from_millis(wall_ms().saturating_sub(tested_at_ms));
        let left = Duration::from_secs(self.test.keep_s.into()).saturating_sub(passed);
        if left.is_zero() {
            return;
        }
        task.progress.step(format!("keeping VM {} for a look at its screen", self.vm.name));
        let kept = self.vm.unless_interrupted(async {
            sleep(left).await;
            Ok(())
        });
        let _ended_early = kept.await;
    }
}
