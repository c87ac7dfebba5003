//! A controller that serves only the calls of `bell vm import`, and records them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bellwether_import::source_vm::read_description;
use bellwether_proto::v1::*;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::support::Lab;

#[derive(Default)]
pub struct State {
    /// The plans by the names of their VMs. Any other VM is copied by a node.
    pub plans: BTreeMap<String, VmImportPlan>,
    /// The import of the VM with this name fails.
    pub fails: String,
    pub planned: Vec<VmImportRequest>,
    pub imported: Vec<VmImportRequest>,
    pub uploaded: Vec<UploadFrame>,
}

pub type Shared = Arc<Mutex<State>>;

pub fn serve() -> (Lab, Shared) {
    let (lab, state) = (Lab::new(), Shared::default());
    let shared = Arc::clone(&state);
    lab.serve_routes(move |request| route(Arc::clone(&shared), request));
    (lab, state)
}

async fn route(
    state: Shared,
    call: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    macro_rules! answer {
        ($kind:ident, $handler:expr) => {{
            let handler = service_fn(move |request: Request<_>| {
                ready($handler(request.into_inner()).map(Response::new))
            });
            Grpc::new(ProstCodec::default()).$kind(handler, call).await
        }};
    }
    let method = call.uri().path().rsplit('/').next().unwrap().to_owned();
    Ok(match method.as_str() {
        "PlanVmImport" => answer!(unary, |request| state.lock().plan(request)),
        "ImportVm" => answer!(server_streaming, |request| state.lock().import(request)),
        "AwaitTask" => answer!(server_streaming, await_task),
        "GetUpload" => Status::not_found("no such upload").into_http(),
        "Upload" => {
            let handler = service_fn(move |request| upload(Arc::clone(&state), request));
            Grpc::new(ProstCodec::default()).client_streaming(handler, call).await
        }
        _ => Status::unimplemented(method).into_http(),
    })
}

async fn upload(
    state: Shared,
    request: Request<Streaming<UploadFrame>>,
) -> Result<Response<Volume>, Status> {
    let mut frames = request.into_inner();
    while let Some(frame) = frames.message().await? {
        state.lock().uploaded.push(frame);
    }
    Ok(Response::new(Volume { task: 7, ..Default::default() }))
}

type Stream<T> = tokio_stream::Once<Result<T, Status>>;

fn await_task(_: TaskRequest) -> Result<Stream<TaskProgress>, Status> {
    let task = Some(Task { id: 7, outcome: "done".into(), ..Default::default() });
    let work = Some(WorkProgress { done: true, vm_id: "uploaded".into(), ..Default::default() });
    Ok(tokio_stream::once(Ok(TaskProgress { task, work, ..Default::default() })))
}

impl State {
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
        let name = vm.name.clone();
        Ok(VmImportPlan { name, storage: "fast".into(), source: Some(vm), ..plan })
    }

    fn import(&mut self, request: VmImportRequest) -> Result<Stream<WorkProgress>, Status> {
        self.imported.push(request.clone());
        if request.name == self.fails {
            return Err(Status::resource_exhausted("storage fast is full"));
        }
        let mut reply = WorkProgress { done: true, ..Default::default() };
        if request.detach {
            reply.task = self.imported.len() as u64;
        } else {
            reply.vm_id = format!("id-{}", request.name);
        }
        Ok(tokio_stream::once(Ok(reply)))
    }
}
