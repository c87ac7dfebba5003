//! Asks the cluster what an import would do, and adds what only this machine can know: its own view of the source, and
//! the other VMs of the command.

use std::path::PathBuf;

use bellwether_import::source_vm::qemu::State;
use bellwether_import::{Error, Job};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::local_source::{LocalSource, compare_disks, differ, require_off};
use super::search::Description;
use super::warm_disks::{Outlook, WarmDisks};
use super::wave::{Planned, sentence};
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::warm_copies::{COPYING, too_old};
use crate::commands::vm::if_implemented;
use crate::exit::{Failure, Subject};

const OTHER_FILES: &str = "the node has other files than this machine at the paths of the disks";
const ON_DEVICE: &str = "a disk is on a block device of this machine";
const LIVE: &str = "this machine reads the disks from the source's QEMU";

pub struct Import {
    /// The request that the plan answers.
    pub request: v1::VmImportRequest,
    pub source: LocalSource,
    /// The warm import that an earlier command has begun for this source.
    pub begun: Option<v1::WarmImport>,
}

/// The disks as this machine finds them.
struct Survey {
    disks: Vec<v1::FoundDisk>,
    is_live: bool,
    outlook: Outlook,
}

impl Survey {
    fn cold(job: &Job, source: &LocalSource) -> Result<Self, Error> {
        let files = source.open(job)?;
        let outlook = Outlook { marks: Vec::new(), warnings: files.warnings() };
        Ok(Self { disks: files.found(), is_live: false, outlook })
    }

    fn warm(job: &Job, source: &LocalSource, state: State) -> Result<Self, Error> {
        let disks = WarmDisks::open(job, source, state)?;
        Ok(Self { is_live: disks.is_live(), outlook: disks.plan_marks()?, disks: disks.found })
    }

    fn has_block_device(&self) -> bool {
        self.disks.iter().any(|disk| disk.is_on_device)
    }
}

impl Planned<Import> {
    fn source_mut(&mut self) -> &mut v1::ImportSource {
        self.work.request.source.get_or_insert_default()
    }

    async fn ask(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let call = async |mut client: Transfers| {
            if_implemented(client.plan_vm_import(self.work.request.clone()).await)
        };
        let answer = cluster.query("plan the import", &Subject::Cluster, call).await;
        self.take_plan(answer.transpose().ok_or_else(too_old)?)
    }

    /// Decides who reads the disks, from the cluster's plan and this machine's view of them.
    async fn choose_reader(
        &mut self,
        cluster: &Cluster,
        survey: Result<Survey, Error>,
    ) -> Result<(), Failure> {
        let needs_upload = self.plan.method == "upload";
        let adopts = self.source_mut().adopt;
        let why_upload = self.plan.why_upload.clone();
        match survey {
            Err(error @ Error::SourceRuns { .. }) => self.block(sentence(&error)),
            _ if needs_upload && adopts => self.block(format!(
                "its disks cannot be adopted: {why_upload}; put them on a storage of the cluster, or omit --adopt"
            )),
            Err(error @ Error::DiskNotFound { .. })
                if needs_upload && !why_upload.is_empty() && sentence(&error) != why_upload =>
            {
                self.block(format!(
                    "no node can read its disks ({why_upload}), and on this machine {}",
                    sentence(&error)
                ));
            }
            Err(error) if needs_upload => self.block(sentence(&error)),
            // The node's view is the one that counts.
            Err(_) => {}
            Ok(survey) if survey.is_live => self.plan_upload(cluster, survey, LIVE).await?,
            Ok(survey) if needs_upload => self.plan_upload(cluster, survey, &why_upload).await?,
            // A node may have another device of the same name and size.
            Ok(survey) if survey.has_block_device() && !adopts => {
                self.plan_upload(cluster, survey, ON_DEVICE).await?;
            }
            Ok(survey) if !differ(&self.plan.disks, &survey.disks) => {}
            Ok(_) if adopts => self.block(format!(
                "{OTHER_FILES}; check that the source is off, and run the command on a node or omit --adopt"
            )),
            Ok(survey) => self.plan_upload(cluster, survey, OTHER_FILES).await?,
        }
        Ok(())
    }

    async fn plan_upload(
        &mut self,
        cluster: &Cluster,
        survey: Survey,
        why: &str,
    ) -> Result<(), Failure> {
        let has_block_device = survey.has_block_device();
        let source = self.source_mut();
        source.directories.clear();
        source.uploaded_bytes = survey.disks.iter().map(|disk| disk.bytes).collect();
        source.uploaded_sector_bytes = survey.disks.iter().map(|it| it.sector_bytes).collect();
        source.stored_bytes =
            survey.disks.iter().map(|it| it.stored_bytes).fold(0, u64::saturating_add);
        source.marks = survey.outlook.marks;
        let is_warm = source.warm;
        self.ask(cluster).await?;
        self.plan.warnings.extend(survey.outlook.warnings);
        // Nothing shows another host's writes to a block device.
        self.plan.may_run_unnoticed |= has_block_device && !is_warm;
        self.plan.why_upload = why.to_owned();
        self.uploaded = Some(survey.disks);
        Ok(())
    }

    /// Plans a VM whose name a warm import has already.
    async fn plan_repeated(
        &mut self,
        session: &Session<'_>,
        begun: &v1::WarmImport,
        state: State,
    ) -> Result<(), Failure> {
        let v1::WarmImport { name, task, .. } = begun;
        let ours = self.source_mut().origin.clone();
        let is_same_source = match (&ours, &begun.origin) {
            (Some(ours), Some(theirs)) => ours.host == theirs.host && ours.file == theirs.file,
            _ => false,
        };
        if !is_same_source {
            let origin = begun.origin.clone().unwrap_or_default();
            self.block(match ours {
                Some(_) => format!(
                    "a warm import of another source ({}) has the name {name}; give this VM another --name, or \
                     discard that copy with `bell task cancel {task}`",
                    describe_origin(&origin)
                ),
                None => format!(
                    "a warm import has the name {name}; finish it with `bell vm cutover {name}`, or discard it with \
                     `bell task cancel {task}`"
                ),
            });
            return Ok(());
        }
        // The cluster has accepted that import, and its plan for a second one does not matter.
        self.plan = v1::VmImportPlan {
            name: name.clone(),
            storage: begun.storage.clone(),
            source: self.plan.source.take(),
            method: if begun.is_uploaded { "upload" } else { "copy" }.into(),
            ..Default::default()
        };
        self.work.begun = Some(begun.clone());
        if begun.state != COPYING {
            self.plan.differences.push(format!(
                "Task {task} has copied it already, so it is skipped, and keeps the options of that import"
            ));
            return Ok(());
        }
        self.plan.differences.push(format!("Its copy continues in task {task}"));
        if begun.is_uploaded {
            self.plan_resume(session, begun, state).await?;
        }
        Ok(())
    }

    async fn plan_resume(
        &mut self,
        session: &Session<'_>,
        begun: &v1::WarmImport,
        state: State,
    ) -> Result<(), Failure> {
        // The description may have been written while a source ran that is off now.
        self.work.source.vm.runs.clear();
        let source = self.source_mut();
        source.directories.clear();
        source.uploaded_bytes.clone_from(&begun.disk_bytes);
        source.marks.clone_from(&begun.marks);
        let (sizes, marks) = (begun.disk_bytes.clone(), begun.marks.clone());
        let check = move |source: &LocalSource, job: &Job| {
            let disks = WarmDisks::open(job, source, state)?;
            Ok::<_, Error>((disks.check_resumable(&sizes, &marks)?, disks.found))
        };
        match self.work.source.examine(session, check).await? {
            Ok((warnings, disks)) => {
                self.plan.warnings = warnings;
                self.uploaded = Some(disks);
            }
            Err(error) => self.block(sentence(&error)),
        }
        Ok(())
    }
}

fn describe_origin(origin: &v1::ClientOrigin) -> String {
    if origin.file.is_empty() {
        return "not begun by `bell`".to_owned();
    }
    format!("`{}` on {}", excerpt(&origin.file), excerpt(&origin.host))
}

/// Plans one VM. Fails only for reasons that would affect the other VMs too.
pub async fn plan(
    session: &Session<'_>,
    cluster: &Cluster,
    description: Description,
    common: &v1::VmImportRequest,
    warm_imports: &[v1::WarmImport],
) -> Result<Planned<Import>, Failure> {
    let mut vm = Planned::new(description.path.clone(), new_import(&description, common));
    if let Err(error) = vm.work.source.describe(description.bytes) {
        vm.block(sentence(&error));
        return Ok(vm);
    }
    let status = vm.work.source.examine(session, |source, _| source.status()).await?;
    let is_warm = vm.source_mut().warm;
    let is_live = is_warm && matches!(status.state, State::Running(_));
    if is_live {
        vm.source_mut().directories.clear();
    }
    vm.ask(cluster).await?;
    if let Some(begun) = warm_imports.iter().find(|it| it.name == vm.plan.name) {
        vm.plan_repeated(session, begun, status.state).await?;
        return Ok(vm);
    }
    if !is_warm {
        let survey = vm.work.source.examine(session, |source, job| Survey::cold(job, source));
        let survey = survey.await?;
        vm.choose_reader(cluster, survey).await?;
        require_off(&mut vm, &status);
        let source = vm.work.source.clone();
        compare_disks(&mut vm, &source, &status);
        return Ok(vm);
    }
    let state = status.state;
    let survey = vm.work.source.examine(session, |source, job| Survey::warm(job, source, state));
    let survey = survey.await?;
    vm.choose_reader(cluster, survey).await?;
    if let Some(socket) = &vm.work.source.qmp
        && !is_live
    {
        let socket = excerpt(&socket.to_string_lossy());
        if vm.plan.blockers.is_empty() {
            vm.warn(format!(
                "No QEMU answers at `{socket}`, so its disks are read from their files"
            ));
        } else {
            vm.block(format!("no QEMU answers at `{socket}`; if the VM runs, correct --qmp"));
        }
    }
    Ok(vm)
}

fn new_import(description: &Description, common: &v1::VmImportRequest) -> Import {
    let mut source = common.source.clone().unwrap_or_default();
    source.directories.retain(|directory| directory != description.directory());
    source.directories.insert(0, description.directory().to_owned());
    source.file_name = description.file_name().to_owned();
    source.description.clone_from(&description.bytes);
    let mut local = LocalSource {
        file_name: source.file_name.clone(),
        directories: source.directories.clone(),
        ..Default::default()
    };
    if let Some(origin) = &mut source.origin {
        origin.file.clone_from(&description.path);
        origin.directories.clone_from(&source.directories);
        if !origin.qmp.is_empty() {
            local.qmp = Some(PathBuf::from(&origin.qmp));
        }
    }
    let request = v1::VmImportRequest { source: Some(source), ..common.clone() };
    Import { request, source: local, begun: None }
}
