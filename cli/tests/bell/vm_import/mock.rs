//! A controller that serves only the calls of `bell vm import` and `bell vm cutover`, and records them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::Arc;

use bellwether_import::Scratch;
use bellwether_import::changes::{BlockHasher, HASHED_BLOCK_BYTES, StoredChanges};
use bellwether_import::source_vm::read_description;
use bellwether_proto::v1::*;
use parking_lot::Mutex;
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use crate::support::Lab;
use crate::support::routes::{Call, Replies, Reply, replies};

/// The task of an upload that is not a warm import.
const UPLOAD_TASK: u64 = 7;
const FIRST_WARM_TASK: u64 = 100;

#[derive(Default)]
pub struct State {
    /// The plans by the names of their VMs. Any other VM is copied by a node.
    pub plans: BTreeMap<String, VmImportPlan>,
    /// The import, test or cutover of the VM with this name fails.
    pub fails: String,
    /// The next upload of a warm copy stops after its first data, and can be resumed.
    pub interrupts_upload: bool,
    /// The reply to the next complete upload is lost.
    pub loses_reply: bool,
    /// Runs once, at the next `ImportVm` or at the first data of the next upload.
    pub meanwhile: Option<Box<dyn FnOnce() + Send>>,
    /// Runs once, when `bell` awaits the task of a complete upload. That task then never ends by itself.
    pub after_upload: Option<Box<dyn FnOnce() + Send>>,
    /// The task of the next warm copy fails after its upload.
    pub fails_after_upload: bool,
    pub cancelled: Vec<u64>,
    pub warm: Vec<WarmImport>,
    /// The uploaded disks of each VM, one after the other.
    pub disks: BTreeMap<String, Vec<u8>>,
    pub planned: Vec<VmImportRequest>,
    pub imported: Vec<VmImportRequest>,
    pub uploaded: Vec<UploadFrame>,
    pub tested: Vec<WarmTestRequest>,
    pub cut_over: Vec<CutoverRequest>,
    pub hashed: Vec<WarmDiskRequest>,
    /// The descriptions of the warm imports.
    descriptions: BTreeMap<String, Vec<u8>>,
    interrupted: Option<UploadStatus>,
}

pub type Shared = Arc<Mutex<State>>;

pub fn serve() -> (Lab, Shared) {
    let lab = Lab::new();
    let state = lab.serve_calls(route);
    (lab, state)
}

async fn route(call: Call<State>) -> Reply {
    match call.method.as_str() {
        "PlanVmImport" => call.unary(State::plan).await,
        "ImportVm" => call.stream(State::import).await,
        "ListWarmImports" => call.unary(State::list).await,
        "TestWarmImport" => call.stream(State::test).await,
        "PlanCutover" => call.unary(State::plan_cutover).await,
        "CutOverVm" => call.stream(State::cut_over).await,
        "HashWarmDisk" => call.stream(State::hash).await,
        "AwaitTask" => call.stream(State::await_task).await,
        "CancelTask" => call.unary(State::cancel).await,
        "WatchTask" => call.stream(State::watch_cancelled).await,
        "GetUpload" => call.unary(State::get_upload).await,
        "Upload" => call.receive(upload).await,
        _ => call.unimplemented(),
    }
}

async fn upload(
    state: Shared,
    mut frames: Streaming<UploadFrame>,
) -> Result<Replies<Volume>, Status> {
    let first = frames.message().await?.unwrap();
    let header = first.header.clone().unwrap();
    let (task, mut contents) = state.lock().begin_upload(first, &header)?;
    while let Some(frame) = frames.message().await? {
        let mut state = state.lock();
        state.uploaded.push(frame.clone());
        state.run_meanwhile();
        let DataFrame { offset, data, last, .. } = frame.data.unwrap();
        if last {
            state.finish_upload(header, contents)?;
            return replies([Volume { task, ..Default::default() }]);
        }
        let end = offset as usize + data.len();
        contents[offset as usize..end].copy_from_slice(&data);
        if std::mem::take(&mut state.interrupts_upload) {
            let UploadHeader { name, resume_key, bytes, .. } = header;
            state.interrupted = Some(UploadStatus { task, resume_key, bytes, offset: end as u64 });
            state.disks.insert(name, contents);
            return Err(Status::resource_exhausted("storage fast is full"));
        }
    }
    Err(Status::invalid_argument("the upload is incomplete"))
}

/// Applies a change set to a copy that has one disk.
fn apply(change_set: &[u8], disk: &mut Vec<u8>) {
    let scratch = Scratch::new().unwrap();
    let job = scratch.job(|_, _, _| ControlFlow::Continue(()));
    let mut file = job.file().unwrap();
    file.write_all(change_set).unwrap();
    let changes = StoredChanges::open(&job, file).unwrap();
    let [ranges] = changes.disks() else { panic!("the VM has several disks") };
    disk.resize(ranges.disk_bytes() as usize, 0);
    for range in ranges.all() {
        disk[range.start as usize..range.end as usize].fill(0);
    }
    let flow = changes.read(&job, 0, |offset, data| {
        disk[offset as usize..][..data.len()].copy_from_slice(data);
        ControlFlow::Continue(())
    });
    assert!(flow.unwrap().is_continue());
}

impl State {
    fn run_meanwhile(&mut self) {
        if let Some(action) = self.meanwhile.take() {
            action();
        }
    }

    fn refuse_if_failing(&self, name: &str) -> Result<(), Status> {
        if name == self.fails {
            return Err(Status::resource_exhausted("storage fast is full"));
        }
        Ok(())
    }

    fn plan(&mut self, request: VmImportRequest) -> Result<VmImportPlan, Status> {
        let source = request.source.clone().unwrap();
        self.planned.push(request);
        let vm = read_description(&source.file_name, &source.description)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut plan = self.plans.get(&vm.name).cloned().unwrap_or_default();
        if source.directories.is_empty() {
            plan = VmImportPlan { method: "upload".into(), ..Default::default() };
        } else if plan.method.is_empty() {
            plan.method = "copy".into();
            plan.node = "n1".into();
        }
        plan.may_run_unnoticed |= vm.takes_no_locks && !source.warm;
        let name = vm.name.clone();
        Ok(VmImportPlan { name, storage: "fast".into(), source: Some(vm), ..plan })
    }

    fn import(&mut self, request: VmImportRequest) -> Result<Replies<WorkProgress>, Status> {
        self.imported.push(request.clone());
        self.run_meanwhile();
        self.refuse_if_failing(&request.name)?;
        let source = request.source.unwrap();
        let mut reply = WorkProgress { done: true, ..Default::default() };
        if source.warm {
            reply.task = self.begin_warm(&request.name, source);
        } else if request.detach {
            reply.task = self.imported.len() as u64;
        } else {
            reply.vm_id = format!("id-{}", request.name);
        }
        replies([reply])
    }

    fn begin_warm(&mut self, name: &str, source: ImportSource) -> u64 {
        let task = FIRST_WARM_TASK + self.descriptions.len() as u64;
        self.warm.push(WarmImport {
            name: name.into(),
            task,
            state: "copying".into(),
            product: read_description(&source.file_name, &source.description).unwrap().product,
            storage: "fast".into(),
            tags: source.tags,
            disk_bytes: source.uploaded_bytes,
            marks: source.marks,
            is_uploaded: source.directories.is_empty(),
            directories: source.directories,
            origin: source.origin,
            file_name: source.file_name,
            ..Default::default()
        });
        self.descriptions.insert(name.into(), source.description);
        task
    }

    fn list(&mut self, _: ListWarmImportsRequest) -> Result<WarmImports, Status> {
        Ok(WarmImports { imports: self.warm.clone() })
    }

    /// A warm copy is complete once somebody waits for it, and its task never ends.
    fn await_task(&mut self, request: TaskRequest) -> Result<BoxStream<TaskProgress>, Status> {
        if let Some(action) = self.after_upload.take() {
            action();
            return Ok(Box::pin(tokio_stream::pending()));
        }
        let mut task = Task { id: request.id, outcome: "done".into(), ..Default::default() };
        let mut work = WorkProgress { done: true, vm_id: "uploaded".into(), ..Default::default() };
        if std::mem::take(&mut self.fails_after_upload) {
            self.warm.retain(|import| import.task != request.id);
            (task.outcome, task.error) = ("failed".into(), "storage fast is full".into());
            return Ok(Box::pin(replies([TaskProgress {
                task: Some(task),
                ..Default::default()
            }])?));
        }
        if let Some(import) = self.warm.iter_mut().find(|it| it.task == request.id) {
            import.state = "ready".into();
            (task.outcome, task.warm_copy) = ("running".into(), "waiting".into());
            work = WorkProgress { step: "waiting for the cutover".into(), ..Default::default() };
        }
        let update = TaskProgress { task: Some(task), work: Some(work), ..Default::default() };
        Ok(Box::pin(replies([update])?.chain(tokio_stream::pending())))
    }

    fn cancel(&mut self, request: TaskRequest) -> Result<CancelTaskReply, Status> {
        self.cancelled.push(request.id);
        self.warm.retain(|import| import.task != request.id);
        Ok(CancelTaskReply::default())
    }

    fn watch_cancelled(
        &mut self,
        TaskRequest { id }: TaskRequest,
    ) -> Result<Replies<Task>, Status> {
        assert!(self.cancelled.contains(&id));
        replies([Task { id, outcome: "failed".into(), cancelled: true, ..Default::default() }])
    }

    fn get_upload(&mut self, _: UploadRequest) -> Result<UploadStatus, Status> {
        self.interrupted.clone().ok_or(Status::not_found("no such upload"))
    }

    /// Returns the upload's task, and its contents so far.
    fn begin_upload(
        &mut self,
        first: UploadFrame,
        header: &UploadHeader,
    ) -> Result<(u64, Vec<u8>), Status> {
        self.uploaded.push(first);
        self.refuse_if_failing(&header.name)?;
        if let Some(upload) = self.interrupted.take() {
            assert_eq!((&upload.resume_key, upload.offset), (&header.resume_key, header.offset));
            return Ok((upload.task, self.disks[&header.name].clone()));
        }
        let task = match header.source_vm.clone() {
            Some(source) if source.warm => self.begin_warm(&header.name, source),
            _ => UPLOAD_TASK,
        };
        Ok((task, vec![0; header.bytes as usize]))
    }

    fn finish_upload(&mut self, header: UploadHeader, contents: Vec<u8>) -> Result<(), Status> {
        if let Some(cutover) = header.cutover {
            apply(&contents, self.disks.get_mut(&header.name).unwrap());
            self.warm.retain(|import| import.task != cutover.warm_task);
            self.cut_over.push(cutover);
        } else {
            for import in self.warm.iter_mut().filter(|it| it.name == header.name) {
                import.state = "ready".into();
            }
            self.disks.insert(header.name, contents);
        }
        if std::mem::take(&mut self.loses_reply) {
            return Err(Status::unavailable("the leader has changed"));
        }
        Ok(())
    }

    fn test(&mut self, request: WarmTestRequest) -> Result<Replies<WorkProgress>, Status> {
        self.tested.push(request.clone());
        self.refuse_if_failing(&request.name)?;
        replies([WorkProgress { done: true, ..Default::default() }])
    }

    fn plan_cutover(&mut self, request: CutoverRequest) -> Result<VmImportPlan, Status> {
        let import = self.warm.iter().find(|it| it.name == request.name).unwrap();
        let stored = &self.descriptions[&request.name];
        let description =
            if request.description.is_empty() { stored } else { &request.description };
        let vm = read_description(&import.file_name, description).unwrap();
        let mut plan = self.plans.get(&request.name).cloned().unwrap_or_default();
        plan.may_run_unnoticed |= vm.takes_no_locks;
        if let Some(uploaded) = request.uploaded {
            plan.changes = uploaded.changes;
        }
        Ok(VmImportPlan { name: request.name, source: Some(vm), ..plan })
    }

    fn cut_over(&mut self, request: CutoverRequest) -> Result<Replies<WorkProgress>, Status> {
        self.cut_over.push(request.clone());
        self.refuse_if_failing(&request.name)?;
        self.warm.retain(|import| import.task != request.warm_task);
        let vm_id = format!("id-{}", request.name);
        let start_task = if request.start { 9 } else { 0 };
        replies([WorkProgress { done: true, vm_id, start_task, ..Default::default() }])
    }

    /// Sends a message for each block of a copy that has one disk.
    fn hash(&mut self, request: WarmDiskRequest) -> Result<Replies<BlockHashes>, Status> {
        let block_bytes = HASHED_BLOCK_BYTES;
        let (mut hasher, mut messages) = (BlockHasher::default(), Vec::new());
        for block in self.disks[&request.name].chunks(block_bytes as usize) {
            let Ok(hash) = hasher.of_data(block.len() as u64, |into| {
                into.copy_from_slice(block);
                Ok::<_, Infallible>(())
            });
            let offset = messages.len() as u64 * u64::from(block_bytes);
            messages.push(BlockHashes { offset, block_bytes, hashes: hash.to_vec() });
        }
        self.hashed.push(request);
        replies(messages)
    }
}
