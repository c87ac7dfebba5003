//! Imports a VM of another product from its description (ADR 0069).
//!
//! ```text
//!   description --> examine --> plan --+-- copy:   a mover reads the disks in place --+--> create the VM
//!                   (a mover)          +-- upload: the client sends them -------------+
//!                                      \-- adopt:  reflink or hard link, examine again --> create --> release
//! ```
//!
//! Until the VM exists, the source keeps its files, so a failure or a cancellation removes only the new volumes. A warm
//! import stops before it creates the VM, and a cutover does the rest (ADR 0070).

mod adopt;
mod cutover;
mod examine;
mod guest;
mod nics;
mod plan;
mod run;
mod settings;
mod trial;
mod warm;

use std::sync::Arc;

use bellwether_core::access::auth::Permission;
use bellwether_core::version;
use bellwether_core::vm::profile::{Edit, Profile};
use bellwether_import::source_vm::DESCRIPTION_BYTES_MAX;
use bellwether_proto::v1;
use bellwether_types::DISKS_MAX;
use bellwether_types::text::excerpt;
use prost::Message;

pub use self::cutover::{cut_over_vm, plan_cutover};
pub use self::trial::test_warm_import;
pub use self::warm::{hash_warm_disk, list_warm_imports};
use super::appliance::check_appliance_options;
use super::import::IMPORT;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, in_field};
use crate::base::rpc::BoxStream;
use crate::scope::{Requester, Scope};
use crate::tasks::Task;
use crate::tasks::job::run_task;
use crate::vms::provision::new_id;

const DIRECTORIES_MAX: usize = 16;
const PATH_BYTES_MAX: usize = 4096;
const FILE_NAME_BYTES_MAX: usize = 255;
const MAPPINGS_MAX: usize = 1024;
const MAPPING_BYTES_MAX: usize = 512;
/// The limit on each part of a request that the cluster only stores for the client.
const NOTES_BYTES_MAX: usize = 64 << 10;

/// A request whose form and options are valid.
struct Request {
    source: v1::ImportSource,
    /// Empty for the source's name.
    name: String,
    storage: String,
    /// Whether the caller has named the storage.
    has_storage: bool,
    /// With the pool filled in.
    options: v1::ApplianceOptions,
    /// Set for a cutover.
    update: Option<v1::WarmUpdate>,
}

pub(super) fn applies_to(request: &v1::ImportRequest) -> bool {
    request.source_vm.is_some() || request.cutover.is_some() || request.warm_test.is_some()
}

/// Carries out the task of a request that this module [applies to](applies_to).
pub(super) async fn import(
    controller: &Controller,
    requester: &Requester,
    task: &Arc<Task>,
    request: v1::ImportRequest,
    upload: Option<&v1::UploadHeader>,
) -> Result<v1::WorkProgress, Error> {
    let stored = upload.map_or_else(|| request.encode_to_vec(), Message::encode_to_vec);
    let call = Call { controller, scope: &requester.scope, task, stored, upload };
    if let Some(test) = request.warm_test {
        Box::pin(trial::run(&call, test)).await
    } else if let Some(cutover) = request.cutover {
        Box::pin(cutover::run(&call, cutover)).await
    } else {
        Box::pin(run::run(&call, request)).await
    }
}

/// One run of a task, on one leader.
struct Call<'a> {
    controller: &'a Controller,
    scope: &'a Scope,
    task: &'a Arc<Task>,
    /// The request, as the next leader needs it.
    stored: Vec<u8>,
    /// The header of the upload that brings the data, if one does.
    upload: Option<&'a v1::UploadHeader>,
}

pub async fn import_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::VmImportRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &IMPORT, &stored_form(request)).await
}

pub async fn plan_vm_import(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmImportRequest,
) -> Result<v1::VmImportPlan, Error> {
    let scope = &requester.scope;
    let mut request = Request::check(controller, scope, stored_form(request))?;
    if !scope.may_use_host_paths() {
        request.source.directories.clear();
    }
    let findings = examine::examine(controller, &request).await?;
    let mut plan = plan::plan(controller, scope, new_id(), &request, &findings);
    plan.check_before_start(controller, &request, &findings).await;
    if plan.reply.method == plan::UPLOAD && !scope.may_use_host_paths() {
        plan.reply.why_upload =
            "a node reads disks in place only for users with the permission host.paths".into();
    }
    Ok(plan.reply)
}

fn stored_form(request: v1::VmImportRequest) -> v1::ImportRequest {
    let v1::VmImportRequest { source, name, storage, vm, keep_running, detach } = request;
    // Once it has created the VM, the task must also take the files from the source, under whichever leader.
    let moves_files = source.as_ref().is_some_and(|it| it.adopt && it.moves_files);
    let keep_running = keep_running || moves_files || source.as_ref().is_some_and(|it| it.warm);
    v1::ImportRequest {
        kind: "vm".into(),
        source_vm: Some(source.unwrap_or_default()),
        name,
        storage,
        vm,
        keep_running,
        detach,
        ..Default::default()
    }
}

impl Request {
    fn check(
        controller: &Controller,
        scope: &Scope,
        request: v1::ImportRequest,
    ) -> Result<Self, Error> {
        let support = controller.support(None);
        version::require(&controller.state(), &support, version::SOURCE_VMS).map_err(refusal)?;
        let v1::ImportRequest { source_vm, name, mut storage, vm, .. } = request;
        let (source, mut options) = (source_vm.unwrap_or_default(), vm.unwrap_or_default());
        check_limits(&source)?;
        if !options.configuration.is_empty() {
            let text = "only an OVA has configurations; leave that option out";
            return Err(Error::invalid(text).with_field("configuration"));
        }
        let edit = Edit { set_tags: source.tags.clone().into_iter().collect(), ..Edit::default() };
        Profile::default().edited(edit).map_err(refusal).map_err(in_field("tags"))?;
        if source.warm && source.adopt {
            let text = "an adoption copies nothing, so it cannot be warm; choose one of the two";
            return Err(Error::invalid(text).with_field("warm"));
        }
        scope.require(Permission::VolumeManage, "", "an import")?;
        let has_storage = !storage.is_empty();
        check_appliance_options(controller, scope, "", &mut storage, &mut options)?;
        Ok(Self { source, name, storage, has_storage, options, update: None })
    }
}

fn check_limits(source: &v1::ImportSource) -> Result<(), Error> {
    let invalid = |field, text: String| Err(Error::invalid(text).with_field(field));
    let name = &source.file_name;
    if name.is_empty() || name.len() > FILE_NAME_BYTES_MAX || name.contains('/') {
        let text =
            "the description has no valid file name; give one without a directory, such as web.vmx";
        return invalid("file_name", text.into());
    }
    if source.description.len() > DESCRIPTION_BYTES_MAX {
        let text =
            format!("`{}` exceeds 256 KiB; give the VM's description, not its disk", excerpt(name));
        return invalid("description", text);
    }
    if source.directories.len() > DIRECTORIES_MAX {
        let text = format!("there are too many directories; give at most {DIRECTORIES_MAX}");
        return invalid("directories", text);
    }
    for directory in &source.directories {
        if !directory.starts_with('/')
            || directory.len() > PATH_BYTES_MAX
            || directory.contains('\0')
        {
            let text = format!(
                "`{}` is not an absolute path; give the directory as the nodes see it",
                excerpt(directory)
            );
            return invalid("directories", text);
        }
    }
    let mut longest = 0;
    for (from, to) in &source.networks {
        longest = longest.max(from.len() + to.len());
    }
    if source.networks.len() > MAPPINGS_MAX || longest > MAPPING_BYTES_MAX {
        let text = format!(
            "the network mappings are too large; give at most {MAPPINGS_MAX}, of {MAPPING_BYTES_MAX} bytes each"
        );
        return invalid("networks", text);
    }
    if source.uploaded_bytes.len().max(source.uploaded_sector_bytes.len()) > DISKS_MAX {
        return invalid("uploaded_bytes", format!("a VM has at most {DISKS_MAX} disks"));
    }
    if source.origin.as_ref().map_or(0, Message::encoded_len) > NOTES_BYTES_MAX {
        return invalid("origin", "the origin exceeds 64 KiB; give fewer directories".into());
    }
    let marks_bytes: usize = source.marks.iter().map(Message::encoded_len).sum();
    if source.marks.len() > DISKS_MAX || marks_bytes > NOTES_BYTES_MAX {
        return invalid("marks", "the marks are too large; give one for each disk".into());
    }
    Ok(())
}
