//! Turns an upload or a download into a disk, an image or a VM.

use std::sync::Arc;

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::DEFAULT_STORAGE;
use bellwether_core::storage::catalog::{Volume, VolumeKind};
use bellwether_core::tasks::work;
use bellwether_import::{Checksum, Format, Location};
use bellwether_proto::v1;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::{excerpt, shorten};
use prost::Message;

use super::movers::{self, stored_bytes};
use super::source_vm;
use crate::backup::mover;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::storage::volumes::{as_finished, grow_file};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::transfer::appliance::check_appliance_options;
use crate::transfer::movers::require_conversions;
use crate::transfer::upload::receive_staged;
use crate::vms::start::create_and_start;

pub const IMPORT: Job = job!(Import, import_from_url);

/// The key under which the task records the volume with the unconverted file.
pub(super) const SOURCE: &str = "the source";
/// The step that records that the unconverted file is complete.
pub(super) const STORED: &str = "stored";
pub(super) const SOURCE_CHARS_MAX: usize = 256;
const URL_BYTES_MAX: usize = 8 << 10;

/// The kind of object that an import creates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Product {
    Volume(VolumeKind),
    Vm,
}

impl Product {
    pub fn of(kind: &str) -> Result<Self, Error> {
        match kind {
            "disk" => Ok(Self::Volume(VolumeKind::Disk)),
            "image" => Ok(Self::Volume(VolumeKind::Image)),
            "vm" => Ok(Self::Vm),
            _ => Err(Error::invalid("the kind of an import is disk, image or vm")),
        }
    }
}

/// One import whose request has been checked.
pub(super) struct Import<'a> {
    pub requester: &'a Requester,
    pub task: &'a Arc<Task>,
    /// The request, with its storage and pool filled in.
    pub request: v1::ImportRequest,
    /// Where the file comes from, for display.
    pub source: String,
}

pub async fn import_url(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ImportRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    if source_vm::applies_to(&request) {
        let text = "`source_vm`, `cutover` and `warm_test` do not apply to a URL; use their own operations";
        return Err(Error::invalid(text));
    }
    run_task(controller, requester, &IMPORT, &request).await
}

async fn import_from_url(
    controller: &Controller,
    requester: &Requester,
    request: v1::ImportRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    if source_vm::applies_to(&request) {
        return source_vm::import(controller, requester, task, request, None).await;
    }
    requester.scope.require(Permission::VolumeManage, "", "an import")?;
    let url = Location::parse(request.url.as_str().into()).ok();
    let url = url.filter(|it| matches!(it, Location::Url(_)) && request.url.len() <= URL_BYTES_MAX);
    let url = url.ok_or_else(|| {
        Error::invalid("the URL is invalid; give an http or https URL of at most 8 KiB")
    })?;
    import(controller, requester, task, request, &url.to_string(), None).await
}

/// Runs an import. For an `upload`, the client sends the file. Otherwise the file is downloaded from the request's
/// URL.
pub(super) async fn import(
    controller: &Controller,
    requester: &Requester,
    task: &Arc<Task>,
    request: v1::ImportRequest,
    source: &str,
    upload: Option<&v1::UploadHeader>,
) -> Result<v1::WorkProgress, Error> {
    let product = Product::of(&request.kind)?;
    let start = product == Product::Vm && request.vm.as_ref().is_some_and(|it| it.start);
    let create = async {
        let stored = upload.map_or_else(|| request.encode_to_vec(), Message::encode_to_vec);
        let source = shorten(source, SOURCE_CHARS_MAX);
        let mut import = Import { requester, task, request, source };
        import.check(product)?;
        import.begin(product, upload.is_some(), stored).await?;
        let mut new = NewVolumes::of_task(task);
        let done = import.run(&mut new, product, upload).await;
        new.settle(done).await
    };
    create_and_start(controller, &requester.scope, task, start, Box::pin(create)).await
}

impl Import<'_> {
    /// Runs the checks that are possible before the file has arrived.
    fn check(&mut self, product: Product) -> Result<(), Error> {
        let controller = &self.task.controller;
        let request = &mut self.request;
        require_conversions(controller)?;
        if request.format.is_empty() {
            request.format = "auto".into();
        } else if request.format != "auto" {
            request.format.parse::<Format>().map_err(|error| Error::invalid(error.to_string()))?;
        }
        if !request.checksum.is_empty() {
            request
                .checksum
                .parse::<Checksum>()
                .map_err(|error| Error::invalid(error.to_string()))?;
        }
        match product {
            Product::Vm => {
                let options = request.vm.get_or_insert_default();
                check_appliance_options(
                    controller,
                    &self.requester.scope,
                    &request.name,
                    &mut request.storage,
                    options,
                )
            }
            Product::Volume(_) if request.vm.is_some() => {
                Err(Error::invalid("`vm` is only for the kind vm"))
            }
            Product::Volume(kind) => {
                let volume = new_volumes::volume(kind, &request.name, &request.storage, "");
                let state = controller.state();
                state.storage(&volume.storage).map_err(refusal)?;
                if !self.task.is_resumed {
                    state.check_new_volume(&volume).map_err(refusal)?;
                }
                request.storage = volume.storage;
                Ok(())
            }
        }
    }

    async fn begin(
        &self,
        product: Product,
        is_upload: bool,
        request: Vec<u8>,
    ) -> Result<(), Error> {
        let v1::ImportRequest { kind, name, vm, .. } = &self.request;
        let noun = if product == Product::Vm { "VM" } else { kind };
        let subject = match (is_upload, name.as_str()) {
            (true, _) => format!("upload of {noun} {}", excerpt(name)),
            (false, "") => format!("import of a VM from {}", self.source),
            (false, _) => format!("import of {noun} {} from {}", excerpt(name), self.source),
        };
        let is_named_vm = product == Product::Vm && !name.is_empty();
        let targets =
            if is_named_vm { vec![work::Target::NewVm(name.clone())] } else { Vec::new() };
        let pool = vm.as_ref().map(|it| it.pool.clone()).unwrap_or_default();
        self.task.begin(Begin { subject, pool, targets, request }).await
    }

    async fn run(
        &self,
        new: &mut NewVolumes,
        product: Product,
        upload: Option<&v1::UploadHeader>,
    ) -> Result<v1::WorkProgress, Error> {
        let v1::ImportRequest { name, storage, .. } = &self.request;
        let on = if storage.is_empty() { DEFAULT_STORAGE } else { storage };
        if product != Product::Volume(VolumeKind::Image)
            && self.task.controller.state().catalog.encrypting.contains(on)
        {
            return Err(Error::refused(format!(
                "storage {on} encrypts its disks, and a conversion would put plaintext there; convert the file on your \
                 machine with `bell disk import --name`, or import it to another storage and move it"
            )));
        }
        // If the import produces a volume, record that volume before the file arrives, to reserve its name.
        let target = match product {
            Product::Volume(kind) => {
                Some(new.add("the result", self.volume(kind, name), None).await?)
            }
            Product::Vm => None,
        };
        let staged = self.volume(VolumeKind::Upload, &self.task.suffix());
        let source = match upload {
            Some(header) => receive_staged(self.task, new, staged, header).await?,
            None => self.fetch_staged(new, staged).await?,
        };
        let job = v1::ImportJob {
            source: Some(source),
            name: self.source.rsplit('/').next().filter(|it| !it.is_empty()).unwrap_or(name).into(),
            format: self.request.format.clone(),
            checksum: self.request.checksum.clone(),
            ..Default::default()
        };
        let Some(target) = target else { return self.create_vm(new, job).await };
        let job = v1::ImportJob { disks: [(0, target.file.clone())].into(), ..job };
        let convert = || async {
            if stored_bytes(&target).await? == 0 {
                movers::run(self.task, &[storage], None, mover::Job::Import(job.clone())).await?;
            }
            Ok(())
        };
        self.task.retry_while_locked(convert).await?;
        let may_pad = upload.is_some_and(|it| it.pad || self.request.format == "raw");
        if !may_pad && !stored_bytes(&target).await?.is_multiple_of(SECTOR_BYTES) {
            let remedy = if upload.is_some() {
                "check the file, or upload it with the format `raw` to have it padded"
            } else {
                "check that the URL leads to the file and not to a web page"
            };
            return Err(Error::invalid(format!(
                "the file is not a disk image: it has no known format, and its size is not a multiple of 512 bytes; \
                 {remedy}"
            )));
        }
        self.finish(new, &target).await?;
        new.finish_one(as_finished(
            &self.task.controller,
            &self.requester.scope,
            new,
            &target.file.path,
        )?)
        .await
    }

    pub fn volume(&self, kind: VolumeKind, name: &str) -> Volume {
        new_volumes::volume(kind, name, &self.request.storage, &self.source)
    }

    async fn fetch_staged(
        &self,
        new: &mut NewVolumes,
        staged: Volume,
    ) -> Result<v1::FileRef, Error> {
        let file = new.add(SOURCE, staged, None).await?.file;
        if self.task.recall::<()>(STORED).is_none() {
            self.task.retry_while_locked(|| self.fetch(&file)).await?;
            self.task.note(Step::new(STORED, &())).await?;
        }
        Ok(file)
    }

    async fn fetch(&self, target: &v1::FileRef) -> Result<(), Error> {
        let job = v1::FetchJob {
            url: self.request.url.clone(),
            target: Some(target.clone()),
            has_checksum: !self.request.checksum.is_empty(),
            ..Default::default()
        };
        movers::run(self.task, &[&self.request.storage], None, mover::Job::Fetch(job))
            .await
            .map(drop)
    }

    /// Records the size of a converted file, after padding the file to whole sectors.
    pub async fn finish(&self, new: &mut NewVolumes, target: &Target) -> Result<(), Error> {
        let (path, stored) = (target.file.path.clone(), stored_bytes(target).await?);
        if stored == 0 {
            return Err(Error::invalid(format!("`{}` has an empty disk", self.source)));
        }
        let bytes = stored.next_multiple_of(SECTOR_BYTES);
        bellwether_core::check_size(bytes).map_err(refusal)?;
        if bytes != stored {
            grow_file(&self.task.controller, &v1::DiskSize { path: path.clone(), bytes }, None)
                .await?;
        }
        new.finished.insert(path, bytes);
        Ok(())
    }
}
