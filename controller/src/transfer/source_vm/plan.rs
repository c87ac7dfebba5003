//! Decides what a source VM becomes, and how its disks arrive. A dry run and the import use the same plan.

use bellwether_core::access::pools::Amounts;
use bellwether_core::{RejectionKind, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::size::{SECTOR_BYTES, describe};
use bellwether_types::text::shorten;

use super::examine::Findings;
use super::{Request, adopt, guest, nics, settings};
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::Worker;
use crate::scope::Scope;
use crate::transfer::appliance::vm_name;
use crate::vms::lifecycle::inspect;
use crate::vms::profile::checked_edit;
use crate::vms::provision::{Extras, draft_vm, make_room, plan_extras};
use crate::vms::settings::shared_uuid_note;

pub const COPY: &str = "copy";
pub const ADOPT: &str = "adopt";
pub const UPLOAD: &str = "upload";

/// The rates that the expected downtime assumes. The manual states them.
const COPY_BYTES_PER_S: u64 = 200 << 20;
const UPLOAD_BYTES_PER_S: u64 = 100 << 20;
/// How much of a disk is assumed to change between a warm copy and its cutover.
const CHANGED_PERCENT: u64 = 1;
/// Limits on each list of sentences. They derive from the source's files, and end up in the replicated state.
const SENTENCES_MAX: usize = 48;
const SENTENCE_CHARS_MAX: usize = 600;

pub struct Plan {
    pub reply: v1::VmImportPlan,
    /// The VM, whose first disks are the source's. `None` only if there is a blocker.
    pub vm: Option<(Vm, Extras)>,
    /// The size of each disk; empty if it is unknown.
    pub disk_bytes: Vec<u64>,
    /// About how much space the disks need on the storage.
    pub needed_bytes: u64,
    /// How much of the disks' size counts against the pool's quota already.
    pub counted_bytes: u64,
}

pub fn plan(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    request: &Request,
    findings: &Findings,
) -> Plan {
    let source = &findings.vm;
    let name = if request.name.is_empty() { vm_name(&source.name) } else { request.name.clone() };
    let mut reply = v1::VmImportPlan {
        name,
        storage: request.storage.clone(),
        source: Some(source.clone()),
        differences: source.differences.clone(),
        blockers: source.blockers.clone(),
        warnings: source.warnings.clone(),
        ..Default::default()
    };
    if request.name.is_empty() && reply.name != source.name {
        reply.differences.push(format!("Its name becomes `{}`", reply.name));
    }
    let disk_bytes = plan_disks(controller, request, findings, &mut reply);
    check_stopped(request, findings, &mut reply);
    guest::plan(request, findings, &mut reply);
    let vm = match draft(controller, scope, id, request, findings, &mut reply) {
        Ok(drafted) => Some(drafted),
        Err(error) => {
            reply.blockers.push(error.message().into());
            None
        }
    };
    for list in [&mut reply.differences, &mut reply.blockers, &mut reply.warnings] {
        bound(list);
    }
    let needed_bytes = match reply.method.as_str() {
        COPY => stored_bytes(findings),
        // Several disks arrive in one file, which is then split.
        UPLOAD if disk_bytes.len() > 1 => request.source.stored_bytes.saturating_mul(2),
        UPLOAD => request.source.stored_bytes,
        _ => 0,
    };
    Plan { reply, vm, disk_bytes, needed_bytes, counted_bytes: 0 }
}

fn check_stopped(request: &Request, findings: &Findings, reply: &mut v1::VmImportPlan) {
    let source = &findings.vm;
    let is_frozen = source.disks.iter().all(|disk| !disk.frozen_file.is_empty());
    let may_run = request.source.warm && (is_frozen || reply.method == UPLOAD);
    if !source.runs.is_empty() && !may_run {
        reply.blockers.push(source.runs.clone());
    }
    let is_on_device = findings.report.disks.iter().any(|disk| disk.is_on_device);
    reply.may_run_unnoticed = !request.source.warm && (source.takes_no_locks || is_on_device);
}

/// The marks of a warm import: the node's for the disks that it reads, and otherwise the client's.
pub fn marks<'a>(request: &'a Request, findings: &'a Findings) -> &'a [v1::CopyMark] {
    if findings.report.disks.is_empty() { &request.source.marks } else { &findings.report.marks }
}

/// How long it takes to bring this much data by the plan's method.
pub fn duration_s(reply: &v1::VmImportPlan, bytes: u64) -> u64 {
    bytes.div_ceil(if reply.method == UPLOAD { UPLOAD_BYTES_PER_S } else { COPY_BYTES_PER_S })
}

/// Chooses the method and the storage, and returns the size of each disk.
fn plan_disks(
    controller: &Controller,
    request: &Request,
    findings: &Findings,
    reply: &mut v1::VmImportPlan,
) -> Vec<u64> {
    let source = &request.source;
    let is_found = !findings.report.disks.is_empty() || !findings.report.refusal.is_empty();
    if is_found {
        reply.node.clone_from(&findings.node.name);
        reply.disks.clone_from(&findings.report.disks);
    }
    if !findings.report.refusal.is_empty() {
        reply.blockers.push(findings.report.refusal.clone());
    }
    if findings.vm.disks.is_empty() && findings.vm.blockers.is_empty() {
        reply.blockers.push("it has no hard disk; create such a VM with `bell vm create`".into());
    }
    let mut sizes = Vec::from_iter(findings.report.disks.iter().map(|it| whole_sectors(it.bytes)));
    if source.adopt {
        reply.method = ADOPT.into();
        reply.downtime_s = Some(0);
        adopt::plan(&controller.state(), request, findings, reply);
    } else if is_found {
        reply.method = COPY.into();
        if !findings.report.disks.is_empty() {
            reply.downtime_s = Some(duration_s(reply, stored_bytes(findings)));
        }
    } else {
        reply.method = UPLOAD.into();
        reply.why_upload.clone_from(&findings.report.not_found);
        sizes.clone_from(&source.uploaded_bytes);
        if !sizes.is_empty() {
            reply.downtime_s = Some(duration_s(reply, source.stored_bytes));
        }
    }
    let lists_changes = |it: &v1::CopyMark| !it.bitmap.is_empty() || !it.version.is_empty();
    let marks = marks(request, findings);
    if source.warm && !marks.is_empty() && marks.iter().all(lists_changes) {
        reply.downtime_s = reply.downtime_s.map(|all| all.div_ceil(100 / CHANGED_PERCENT));
    }
    for bytes in &sizes {
        if let Err(rejection) = bellwether_core::check_size(*bytes) {
            reply.blockers.push(rejection.text);
        }
    }
    let encrypts = controller.state().catalog.encrypting.contains(&reply.storage);
    if encrypts && request.update.is_some() {
        let text = "Its disks are not encrypted, although their storage now encrypts new ones";
        reply.warnings.push(text.into());
    } else if encrypts {
        reply.blockers.push(format!(
            "storage {} encrypts its disks, and an import would put plaintext there; import to another storage, and \
             then move the disks with `bell vm disk move`",
            reply.storage
        ));
    }
    sizes
}

fn stored_bytes(findings: &Findings) -> u64 {
    findings.report.disks.iter().map(|it| it.stored_bytes).fold(0, u64::saturating_add)
}

fn whole_sectors(bytes: u64) -> u64 {
    bytes.div_ceil(SECTOR_BYTES).saturating_mul(SECTOR_BYTES)
}

/// Builds the VM, and runs the checks of any new VM.
fn draft(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    request: &Request,
    findings: &Findings,
    reply: &mut v1::VmImportPlan,
) -> Result<(Vm, Extras), Error> {
    let source = &findings.vm;
    let spec = {
        let state = controller.state();
        scope.check_storage(&state, &request.options.pool, &reply.storage)?;
        let nics = nics::map(&state, scope, request, &source.nics, reply);
        settings::spec(&state, request, findings, nics, reply)?
    };
    let mut edit = settings::labels(source, reply);
    edit.set_tags.extend(request.source.tags.clone());
    if reply.name.is_empty() {
        return Err(Error::invalid("its name has no letter or digit; give it another name"));
    }
    let pool = request.options.pool.clone();
    let mut create = v1::CreateVmRequest { spec: Some(spec), pool, ..Default::default() };
    let places = make_room(&mut create, source.disks.len())?;
    let mut vm = draft_vm(controller, scope, id, create, &places)?;
    vm.profile = vm.profile.edited(checked_edit(scope, &vm, edit)?).map_err(refusal)?;
    reply.warnings.extend(shared_uuid_note(controller, scope, id, &vm.spec.ext.settings));
    let extras = plan_extras(controller, &mut vm, None)?;
    let state = controller.state();
    if let Err(mut rejection) = state.check_new_vm(&vm) {
        if rejection.kind == RejectionKind::AlreadyExists {
            rejection.text += "; leave it out if it is imported already, or give it another name";
        }
        return Err(refusal(rejection));
    }
    if let Err(mut rejection) = state.check_macs_free(id, &vm.spec, &[]) {
        let (cause, _) = rejection.text.split_once(';').unwrap_or((&rejection.text, ""));
        rejection.text = format!(
            "{cause}; leave it out if it is imported already, or change the address in its description"
        );
        return Err(refusal(rejection));
    }
    Ok((vm, extras))
}

impl Plan {
    pub fn refuse_blockers(&self) -> Result<(), Error> {
        match self.reply.blockers.as_slice() {
            [] => Ok(()),
            [only] => Err(Error::refused(only.clone())),
            [first, others @ ..] => {
                Err(Error::refused(format!("{first} (a dry run shows {} more)", others.len())))
            }
        }
    }

    /// Adds the blockers that would otherwise show only after the copy. A resumed task skips this, because its own
    /// volumes and links would fail it.
    pub async fn check_before_start(
        &mut self,
        controller: &Controller,
        request: &Request,
        findings: &Findings,
    ) {
        let Some((vm, _)) = &self.vm else { return };
        let bytes = self.disk_bytes.iter().copied().fold(0, u64::saturating_add);
        let growth = vm.share().plus(Amounts::disk(bytes.saturating_sub(self.counted_bytes)));
        let quota = controller.state().check_quota(&vm.profile.pool, growth);
        if let Err(rejection) = quota {
            self.reply.blockers.push(rejection.text);
        }
        // The disks do not exist yet. Their problems are ignored, because the VM without NICs has them too.
        let mut without_nics = vm.spec.clone();
        without_nics.nics.clear();
        if let Err(error) = inspect(controller, &vm.spec, Some(&without_nics)).await {
            // The clients put the VM's name before each blocker.
            let label = format!("VM {}: ", vm.spec.name);
            self.reply.blockers.push(error.message().replace(&label, ""));
        }
        adopt::check(controller, request, findings, self).await;
        // This is only a warning, because zeros and overwritten blocks of a chain take no space here.
        if let Some(free_bytes) = self.free_bytes(controller, findings).await
            && free_bytes < self.needed_bytes
        {
            self.reply.warnings.push(format!(
                "It needs about {}, and storage {} has only {} free",
                describe(self.needed_bytes),
                self.reply.storage,
                describe(free_bytes)
            ));
        }
    }

    async fn free_bytes(&self, controller: &Controller, findings: &Findings) -> Option<u64> {
        let storage = controller.state().storage(&self.reply.storage).ok()?;
        let worker = Worker::on(controller, &findings.node).ok()?;
        Some(worker.check(&storage).await.ok()?.free_bytes)
    }
}

fn bound(sentences: &mut Vec<String>) {
    if sentences.len() > SENTENCES_MAX {
        let omitted = sentences.split_off(SENTENCES_MAX - 1).len();
        sentences.push(format!("{omitted} more are not listed"));
    }
    for sentence in sentences {
        *sentence = shorten(sentence, SENTENCE_CHARS_MAX);
    }
}
