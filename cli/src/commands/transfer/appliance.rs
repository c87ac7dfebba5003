//! Uploads an OVA, from which the cluster creates a VM. Before the upload, asks whether the cluster would accept the
//! VM.

use bellwether_import::{Image, Location, describe, pack};
use bellwether_proto::v1;
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::excerpt;

use super::upload::Destination;
use crate::client::{Cluster, Transfers};
use crate::commands::work::{Follower, Local, OnInterrupt, Updates, updates};
use crate::commands::{Session, vm};
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, import_plan};

/// The results of the checks that run before the OVA is read.
pub struct Plan<'a> {
    cluster: &'a Cluster,
    request: v1::PlanImportRequest,
}

impl<'a> Plan<'a> {
    pub async fn check(
        cluster: &'a Cluster,
        name: Option<String>,
        storage: Option<String>,
        options: v1::ApplianceOptions,
    ) -> Result<Self, Failure> {
        name.iter().try_for_each(|name| check_name(name))?;
        let name = name.unwrap_or_default();
        let storage = storage.unwrap_or_default();
        let request = v1::PlanImportRequest { appliance: None, name, storage, vm: Some(options) };
        let plan = Self { cluster, request };
        plan.ask(None).await.map(|_| plan)
    }

    /// The request for an import from a URL. The caller fills in the URL.
    pub fn request(self) -> v1::ImportRequest {
        let v1::PlanImportRequest { name, storage, vm, .. } = self.request;
        v1::ImportRequest { kind: "vm".into(), name, storage, vm, ..Default::default() }
    }

    async fn ask(&self, appliance: Option<v1::Appliance>) -> Result<v1::ImportPlan, Failure> {
        let request = v1::PlanImportRequest { appliance, ..self.request.clone() };
        let call = async |mut client: Transfers| client.plan_import(request.clone()).await;
        self.cluster.query("import the VM", &Subject::Cluster, call).await
    }

    fn configuration(&self) -> Option<String> {
        self.request.vm.as_ref().map(|it| it.configuration.clone()).filter(|it| !it.is_empty())
    }

    /// Reads the appliance's descriptor, and asks which VM it would become.
    async fn ask_about(
        &self,
        local: &mut Local<'_>,
        archive: Image,
    ) -> Result<(v1::ImportPlan, Image), Failure> {
        let wanted = self.configuration();
        let (appliance, archive) = local
            .run(move |job| Ok((describe(job, &archive, wanted.as_deref())?, archive)))
            .await?;
        Ok((local.or_cancelled(self.ask(Some(appliance))).await??, archive))
    }

    /// Prints the VM that the appliance would become.
    pub async fn show(self, mut local: Local<'_>, archive: Image) -> Result<(), Failure> {
        let (plan, _) = self.ask_about(&mut local, archive).await?;
        local.output.result(&plan.to_json(), || import_plan::appliance(&plan))
    }

    pub async fn import(
        self,
        session: &Session<'_>,
        mut local: Local<'_>,
        from: &Location,
        archive: Image,
    ) -> Result<(), Failure> {
        let options = self.request.vm.clone().unwrap_or_default();
        let configuration = self.configuration();
        let (plan, archive) = self.ask_about(&mut local, archive).await?;
        plan.notes.iter().for_each(|note| session.output.note(note));
        plan.warnings.iter().for_each(|warning| session.output.warning(warning));
        let file = local.run(move |job| pack(job, archive, configuration.as_deref())).await?;
        let name = plan.spec.unwrap_or_default().name;
        let bytes = file.bytes();
        let destination = Destination::for_vm(self.cluster, options, self.request.storage, from);
        let task = destination.upload(&mut local, &name, file, bytes).await?.task;
        let what = local.finish();
        let done = follow_upload(session, self.cluster, &what, task).await?;
        conclude(session, self.cluster, done, &plan.warnings).await
    }
}

/// Follows the task that turns a complete upload into a VM.
pub async fn follow_upload(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    task: u64,
) -> Result<v1::WorkProgress, Failure> {
    let begun = task_updates(session, task);
    let mut follower = Follower::new(session, Some(cluster), what, &Subject::Cluster, begun);
    follower.result(OnInterrupt::Cancel).await
}

/// A stream that only names a task, so that a [`Follower`] continues with `AwaitTask`.
pub fn task_updates(session: &Session<'_>, task: u64) -> Updates {
    let begun = v1::WorkProgress { task, done: session.global.detach, ..Default::default() };
    updates(tokio_stream::once(Ok(begun)))
}

/// Shows the new VM once it has started. Also prints the warnings, except those in `printed`.
pub async fn conclude(
    session: &Session<'_>,
    cluster: &Cluster,
    done: v1::WorkProgress,
    printed: &[String],
) -> Result<(), Failure> {
    done.notes.iter().filter(|it| !printed.contains(it)).for_each(|it| session.output.warning(it));
    let vm = Some(vm::get(cluster, &done.vm_id).await?);
    vm::finish(session, cluster, v1::VmReply { vm, task: done.start_task, notes: Vec::new() }).await
}

pub fn check_name(name: &str) -> Result<(), Failure> {
    let is_valid = name.len() <= NAME_LEN_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    if is_valid {
        return Ok(());
    }
    Err(Failure::usage(format!("`{}` is not a valid name for the VM", excerpt(name)))
        .remedy(format!("give --name with up to {NAME_LEN_MAX} letters, digits and hyphens")))
}
