//! Asks the cluster what a cutover would do, with the source as it is now.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bellwether_import::Job;
use bellwether_import::source_vm::qemu::Status;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::changes::SourceChanges;
use crate::args::CutoverArgs;
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::source_vm::DISK_DIRS_MAX;
use crate::commands::transfer::source_vm::local_source::{LocalSource, compare_disks, require_off};
use crate::commands::transfer::source_vm::search::{self, Description};
use crate::commands::transfer::source_vm::wave::{Planned, sentence};
use crate::commands::transfer::warm_copies::{COPYING, this_host};
use crate::exit::{Failure, Subject};

/// The command line, with its files read.
pub struct Given<'a> {
    pub args: &'a CutoverArgs,
    pub description: Option<Description>,
    pub directories: Vec<String>,
    pub networks: BTreeMap<String, String>,
}

pub struct Cutover {
    pub import: v1::WarmImport,
    /// The request that the plan answers.
    pub request: v1::CutoverRequest,
    pub source: LocalSource,
    /// The disks of an upload, if they are still open and locked.
    pub opened: Cell<Option<SourceChanges>>,
}

/// Plans one VM. Fails only for reasons that would affect the other VMs too.
pub async fn plan(
    session: &Session<'_>,
    cluster: &Cluster,
    given: &Given<'_>,
    import: v1::WarmImport,
) -> Result<Planned<Cutover>, Failure> {
    let mut vm = new_cutover(given, import);
    if let Some(blocker) = why_impossible(given, &vm.work.import) {
        vm.block(blocker);
        return Ok(vm);
    }
    let mut why_stored = vm.read_description(given);
    if why_stored.is_some() {
        vm.take_stored_description(cluster).await?;
    }
    if !vm.plan.blockers.is_empty() {
        return Ok(vm);
    }
    let status = vm.work.source.examine(session, |source, _| source.status()).await?;
    if let (None, Some(present)) = (&given.description, &status.description) {
        why_stored = None;
        vm.describe(present.clone());
    }
    if !vm.plan.blockers.is_empty() {
        return Ok(vm);
    }
    if vm.work.import.is_uploaded {
        vm.plan_upload(session, cluster, &status).await?;
    } else {
        if vm.work.source.directories != vm.work.import.directories {
            vm.work.request.directories.clone_from(&vm.work.source.directories);
        }
        vm.ask(cluster).await?;
    }
    require_off(&mut vm, &status);
    let source = vm.work.source.clone();
    compare_disks(&mut vm, &source, &status);
    let is_dump = vm.work.import.product == "libvirt" && given.description.is_none();
    if is_dump && status.description.is_none() && why_stored.is_none() {
        vm.check_dump();
    }
    if let Some(why) = why_stored {
        vm.plan.blockers.clear();
        vm.block(format!("{why}; give the source's present description with --description"));
    }
    Ok(vm)
}

pub fn new_cutover(given: &Given<'_>, import: v1::WarmImport) -> Planned<Cutover> {
    let origin = import.origin.clone().unwrap_or_default();
    let request = v1::CutoverRequest {
        name: import.name.clone(),
        compare: given.args.compare,
        start: given.args.start,
        convert: given.args.convert,
        skips_conversion: given.args.no_convert,
        networks: given.networks.clone().into_iter().collect(),
        warm_task: import.task,
        ..Default::default()
    };
    let mut source = LocalSource {
        file_name: import.file_name.clone(),
        directories: directories(given, &import, &origin),
        ..Default::default()
    };
    if !origin.qmp.is_empty() && origin.host == this_host() {
        source.qmp = Some(PathBuf::from(&origin.qmp));
    }
    let file = given.description.as_ref().map_or(origin.file, |it| it.path.clone());
    let work = Cutover { import, request, source, opened: Cell::new(None) };
    let mut vm = Planned::new(file, work);
    vm.plan.name.clone_from(&vm.work.import.name);
    vm
}

/// As for an import, the description's directory is among them.
fn directories(
    given: &Given<'_>,
    import: &v1::WarmImport,
    origin: &v1::ClientOrigin,
) -> Vec<String> {
    let mut directories = if !given.directories.is_empty() {
        given.directories.clone()
    } else if import.is_uploaded {
        origin.directories.clone()
    } else {
        import.directories.clone()
    };
    let own = match &given.description {
        Some(description) => Some(description.directory()),
        None if given.directories.is_empty() => None,
        None => Path::new(&origin.file).parent().and_then(Path::to_str),
    };
    if let Some(own) = own
        && directories.len() <= DISK_DIRS_MAX
        && !directories.iter().any(|it| it == own)
    {
        directories.push(own.to_owned());
    }
    directories
}

/// The blocker if there is no point in looking at the source. The cluster knows whether a busy copy may be used, as it
/// may to resume an upload.
fn why_impossible(given: &Given<'_>, import: &v1::WarmImport) -> Option<String> {
    if import.state == COPYING {
        return super::why_not_ready(import);
    }
    let extension = |name: &str| Path::new(name).extension().map(|it| it.to_ascii_lowercase());
    if let Some(description) = &given.description
        && extension(description.file_name()) != extension(&import.file_name)
    {
        return Some(format!(
            "`{}` is not a description like `{}`, which was imported; give one of the same product",
            excerpt(&description.path),
            excerpt(&import.file_name)
        ));
    }
    let host = import.origin.as_ref().map(|it| it.host.as_str()).unwrap_or_default();
    let has_paths = given.description.is_some() || !given.directories.is_empty();
    if !import.is_uploaded || has_paths || host == this_host() {
        return None;
    }
    let from = if host.is_empty() { "another client".to_owned() } else { excerpt(host) };
    Some(format!(
        "its disks were uploaded from {from}; run the command there, or give --description and --disk-dir if this \
         machine has the same disks"
    ))
}

impl Planned<Cutover> {
    /// Reads the description that was given, or else the file of the import. If there is none, returns why.
    pub fn read_description(&mut self, given: &Given<'_>) -> Option<String> {
        let bytes = match &given.description {
            Some(description) => description.bytes.clone(),
            None if self.file.is_empty() => return Some("The import has recorded no file".into()),
            None => match search::read(Path::new(&self.file)) {
                Ok(description) => description.bytes,
                Err(failure) => return Some(format!("This machine {}", failure.message)),
            },
        };
        self.describe(bytes);
        None
    }

    /// An old dump does not name the overlay of a later snapshot, whose data the cutover would then miss.
    fn check_dump(&mut self) {
        let begun = UNIX_EPOCH + Duration::from_millis(self.work.import.begun_at_ms);
        let written = Path::new(&self.file).metadata().and_then(|it| it.modified());
        let file = excerpt(&self.file);
        if written.is_ok_and(|it| it > begun) {
            self.warn(format!("libvirt cannot be asked here, so `{file}` must be a present dump"));
        } else {
            self.block(format!(
                "libvirt cannot be asked here, and `{file}` is older than the copy; after the shutdown, replace it by \
                 a new dump with `virsh dumpxml`, or confirm this one with --description"
            ));
        }
    }

    fn describe(&mut self, description: Vec<u8>) {
        self.work.request.description.clone_from(&description);
        if let Err(error) = self.work.source.describe(description) {
            self.block(sentence(&error));
        }
    }

    async fn ask(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let call =
            async |mut client: Transfers| client.plan_cutover(self.work.request.clone()).await;
        let answer = cluster.query("plan the cutover", &Subject::Cluster, call).await;
        self.take_plan(answer)
    }

    /// Finds out how the changes can be found, without comparing anything.
    async fn plan_upload(
        &mut self,
        session: &Session<'_>,
        cluster: &Cluster,
        status: &Status,
    ) -> Result<(), Failure> {
        require_off(self, status);
        if !self.plan.blockers.is_empty() {
            return Ok(());
        }
        let (import, compares) = (self.work.import.clone(), self.work.request.compare);
        let find = move |source: &LocalSource, job: &Job| {
            SourceChanges::find(job, source, &import, compares)
        };
        let changes = match self.work.source.examine(session, find).await? {
            Ok(changes) => changes,
            Err(error) => {
                self.block(sentence(&error));
                return Ok(());
            }
        };
        self.work.request.uploaded = Some(changes.summary(self.work.import.revision));
        self.ask(cluster).await?;
        self.plan.warnings.extend(changes.disks.files.lock().warnings());
        self.plan.may_run_unnoticed |= changes.disks.has_block_device();
        self.uploaded = Some(changes.disks.found.clone());
        self.work.opened.set(Some(changes));
        Ok(())
    }

    /// Learns about the source from a plan, which has the VM as the cluster's description gives it.
    async fn take_stored_description(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        self.ask(cluster).await?;
        if let Some(stored) = &self.plan.source {
            self.work.source.assume(stored.clone());
            self.plan =
                v1::VmImportPlan { name: self.work.import.name.clone(), ..Default::default() };
        }
        Ok(())
    }
}
