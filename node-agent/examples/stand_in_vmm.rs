//! A fake VMM for the agent's tests, which misbehaves on demand. It runs no guest, but it holds the real claim, so
//! takeovers are real.
//!
//! The VM's kernel command line selects the fault:
//!
//! - `create=refused`, `start=hang`, `save=full`, `save=hang`, `stop=hang`: that call fails or hangs.
//! - `load=mute`: the VMM loads the state, creates the file `loaded` next to its exit file, and never replies.
//! - `late=created`, `late=sealed`: a start in that state creates the file `starting`, and waits. It is executed when a
//!   second start arrives, and the second start is refused.
//! - `start=superseded`: a start is refused because a higher epoch holds the claim. Any `late` fault applies first.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use bellwether_claim::{Claim, ClaimRecord};
use bellwether_proto::v1;
use bellwether_proto::v1::vmm_server::{Vmm, VmmServer};
use bellwether_types::{Epoch, NodeId};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status, Streaming};

#[derive(Default)]
struct State {
    state: &'static str,
    reason: String,
    epoch: u64,
    created: v1::CreateRequest,
    claim: Option<Claim>,
    sealed: Option<v1::SealedState>,
    /// The epoch of a delayed start, which is executed when the next start arrives.
    late: Option<u64>,
}

struct StandIn {
    state: Arc<Mutex<State>>,
    exit_file: PathBuf,
}

impl StandIn {
    fn has_fault(&self, what: &str) -> bool {
        let state = self.state.lock();
        let cmdline = state.created.spec.as_ref().map_or("", |spec| spec.cmdline.as_str());
        cmdline.split(' ').any(|word| word == what)
    }

    fn exit(&self, reason: &str) -> Result<(), Status> {
        let text = format!("{{\"reason\":\"{reason}\"}}");
        std::fs::write(&self.exit_file, text).map_err(|error| Status::internal(error.to_string()))
    }
}

impl State {
    fn status(&self) -> v1::VmmStatus {
        v1::VmmStatus {
            vm_id: self.created.vm_id.clone(),
            epoch: self.epoch,
            state: self.state.to_owned(),
            reason: self.reason.clone(),
            locked: self.claim.is_some(),
            pid: std::process::id(),
            sealed: self.sealed.clone(),
            ..v1::VmmStatus::default()
        }
    }

    fn needs(&self, states: &[&str]) -> Result<(), Status> {
        if states.contains(&self.state) {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!("the VMM is {}", self.state)))
        }
    }

    fn take_claim(&mut self, epoch: u64) -> Result<(), Status> {
        let bad = |error: &dyn std::fmt::Display| Status::failed_precondition(error.to_string());
        let record = ClaimRecord {
            vm_id: self.created.vm_id.parse().map_err(|error| bad(&error))?,
            epoch: Epoch(epoch),
            node: NodeId(self.created.node_id),
            boot_id: self.created.boot_id.parse().map_err(|error| bad(&error))?,
            nonce: u64::from(std::process::id()),
        };
        match &mut self.claim {
            Some(claim) => claim.raise(Epoch(epoch), record.nonce).map_err(|error| bad(&error))?,
            none => {
                let path = Path::new(&self.created.claim_path);
                *none = Some(Claim::acquire(path, record).map_err(|error| bad(&error))?);
            }
        }
        self.epoch = epoch;
        Ok(())
    }

    fn start(&mut self, epoch: u64) -> Result<(), Status> {
        self.needs(&["created", "loaded", "sealed"])?;
        self.take_claim(epoch)?;
        (self.state, self.sealed) = ("running", None);
        Ok(())
    }
}

type Answered<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Vmm for StandIn {
    async fn status(&self, _: Request<v1::StatusRequest>) -> Answered<v1::VmmStatus> {
        Ok(Response::new(self.state.lock().status()))
    }

    async fn create(&self, request: Request<v1::CreateRequest>) -> Answered<v1::VmmStatus> {
        self.state.lock().created = request.into_inner();
        if self.has_fault("create=refused") {
            return Err(Status::invalid_argument("kernel `/k`: no PVH entry"));
        }
        let mut state = self.state.lock();
        state.needs(&["empty"])?;
        state.state = "created";
        Ok(Response::new(state.status()))
    }

    async fn lock(&self, request: Request<v1::LockRequest>) -> Answered<v1::VmmStatus> {
        let mut state = self.state.lock();
        state.needs(&["created", "loaded"])?;
        state.take_claim(request.into_inner().epoch)?;
        Ok(Response::new(state.status()))
    }

    async fn load(&self, _: Request<v1::LoadRequest>) -> Answered<v1::LoadReply> {
        if self.has_fault("load=mute") {
            self.state.lock().state = "loaded";
            std::fs::write(self.exit_file.with_file_name("loaded"), "")?;
            std::future::pending::<()>().await;
        }
        let mut state = self.state.lock();
        state.needs(&["created"])?;
        state.state = "loaded";
        Ok(Response::new(v1::LoadReply { status: Some(state.status()), load_us: 7 }))
    }

    async fn start(&self, request: Request<v1::StartRequest>) -> Answered<v1::StartReply> {
        if self.has_fault("start=hang") {
            std::future::pending::<()>().await;
        }
        let epoch = request.into_inner().epoch;
        let late = format!("late={}", self.state.lock().state);
        if self.has_fault(&late) && self.state.lock().late.replace(epoch).is_none() {
            std::fs::write(self.exit_file.with_file_name("starting"), "")?;
            std::future::pending::<()>().await;
        }
        if self.has_fault("start=superseded") {
            return Err(Status::aborted("superseded by a higher epoch"));
        }
        let mut state = self.state.lock();
        if let Some(earlier) = state.late.take() {
            state.start(earlier)?;
        }
        state.start(epoch)?;
        let timings = v1::ActivateTimings { lock_us: 1, resume_us: 2, running_at_ns: 3 };
        Ok(Response::new(v1::StartReply { status: Some(state.status()), timings: Some(timings) }))
    }

    async fn pause(&self, _: Request<v1::PauseRequest>) -> Answered<v1::VmmStatus> {
        let mut state = self.state.lock();
        state.needs(&["running"])?;
        (state.state, state.reason) = ("paused", "administrator".into());
        Ok(Response::new(state.status()))
    }

    async fn resume(&self, _: Request<v1::ResumeRequest>) -> Answered<v1::VmmStatus> {
        let mut state = self.state.lock();
        state.needs(&["paused"])?;
        (state.state, state.reason) = ("running", String::new());
        Ok(Response::new(state.status()))
    }

    async fn hand_over(&self, _: Request<v1::HandOverRequest>) -> Answered<v1::VmmStatus> {
        let state = self.state.lock();
        state.needs(&["sealed"])?;
        Ok(Response::new(state.status()))
    }

    async fn save(&self, request: Request<v1::SaveRequest>) -> Answered<v1::SaveReply> {
        if self.has_fault("save=full") {
            return Err(Status::internal(
                "write state file: No space left on device (os error 28)",
            ));
        }
        if self.has_fault("save=hang") {
            std::future::pending::<()>().await;
        }
        let request = request.into_inner();
        let mut state = self.state.lock();
        state.needs(&["running", "paused"])?;
        let name = format!("{}.{}.{}.state", state.created.vm_id, state.epoch, request.generation);
        let path = Path::new(&request.directory).join(name);
        std::fs::write(&path, "sealed").map_err(|error| Status::internal(error.to_string()))?;
        let file = v1::StateFile {
            path: path.display().to_string(),
            hash: vec![9; 32],
            epoch: state.epoch,
            bytes: 6,
        };
        let timings = v1::SaveTimings { stop_us: 4, ..v1::SaveTimings::default() };
        state.state = "sealed";
        state.sealed = Some(v1::SealedState { file: Some(file.clone()), timings: Some(timings) });
        Ok(Response::new(v1::SaveReply { file: Some(file), timings: Some(timings) }))
    }

    async fn stop(&self, _: Request<v1::StopRequest>) -> Answered<v1::StopReply> {
        if self.has_fault("stop=hang") {
            std::future::pending::<()>().await;
        }
        self.exit("stopped")?;
        self.state.lock().claim = None;
        // Exit from another task, which yields first, so that the reply has a chance to be sent.
        tokio::spawn(async {
            tokio::task::yield_now().await;
            std::process::exit(0);
        });
        Ok(Response::new(v1::StopReply { reason: "stopped".into() }))
    }

    async fn shutdown(&self, _: Request<v1::ShutdownRequest>) -> Answered<v1::VmmStatus> {
        let status = self.state.lock().status();
        self.exit("guest-shutdown")?;
        tokio::spawn(async {
            tokio::task::yield_now().await;
            std::process::exit(0);
        });
        Ok(Response::new(status))
    }

    async fn set_balloon(&self, _: Request<v1::SetBalloonRequest>) -> Answered<v1::VmmStatus> {
        Err(Status::failed_precondition("the stand-in has no guest"))
    }

    async fn adjust(&self, _: Request<v1::AdjustRequest>) -> Answered<v1::VmmStatus> {
        Err(Status::failed_precondition("the stand-in has no devices"))
    }

    async fn plug(&self, _: Request<v1::PlugRequest>) -> Answered<v1::PlugReply> {
        Err(Status::failed_precondition("the stand-in has no devices"))
    }

    async fn take_checkpoint(
        &self,
        _: Request<v1::TakeCheckpointRequest>,
    ) -> Answered<v1::CheckpointReply> {
        Err(Status::unimplemented("the stand-in has no disks to keep"))
    }

    async fn bring_back(&self, _: Request<v1::BringBackRequest>) -> Answered<v1::CopyProgress> {
        Err(Status::unimplemented("the stand-in has no disks to revert"))
    }

    async fn reopen_disk(&self, _: Request<v1::ReopenDiskRequest>) -> Answered<v1::VmmStatus> {
        Err(Status::unimplemented("the stand-in opens no disks"))
    }

    async fn mirror_disk(
        &self,
        _: Request<v1::MirrorDiskRequest>,
    ) -> Answered<v1::MirrorDiskReply> {
        Err(Status::unimplemented("the stand-in opens no disks"))
    }

    async fn sample_dirty_rate(
        &self,
        _: Request<v1::SampleDirtyRateRequest>,
    ) -> Answered<v1::DirtyRate> {
        Err(Status::unimplemented("the stand-in has no memory to watch"))
    }

    async fn ask_agent(&self, _: Request<v1::AskAgentRequest>) -> Answered<v1::AgentInfo> {
        Err(Status::failed_precondition("the stand-in has no guest"))
    }

    type PreCopyStream = Pin<Box<dyn Stream<Item = Result<v1::PreCopyProgress, Status>> + Send>>;

    async fn pre_copy(&self, _: Request<v1::PreCopyRequest>) -> Answered<Self::PreCopyStream> {
        Err(Status::unimplemented("the stand-in has no memory to copy"))
    }

    async fn load_ahead(&self, _: Request<v1::LoadAheadRequest>) -> Answered<v1::LoadAheadReply> {
        Err(Status::unimplemented("the stand-in has no memory to load"))
    }

    async fn receive(&self, _: Request<v1::ReceiveRequest>) -> Answered<v1::ReceiveReply> {
        Err(Status::unimplemented("the stand-in has no memory to receive"))
    }

    async fn acknowledge(
        &self,
        _: Request<v1::AcknowledgeRequest>,
    ) -> Answered<v1::AcknowledgeReply> {
        Ok(Response::new(v1::AcknowledgeReply {}))
    }

    async fn abort_pre_copy(&self, _: Request<v1::AbortPreCopyRequest>) -> Answered<v1::VmmStatus> {
        Ok(Response::new(self.state.lock().status()))
    }

    type ConsoleStream = Outputs;

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleInput>>,
    ) -> Answered<Self::ConsoleStream> {
        Ok(Response::new(echo(request.into_inner(), 5)))
    }

    type ScreenStream = futures::stream::Empty<Result<v1::ScreenFrame, Status>>;

    async fn screen(&self, _: Request<Streaming<v1::ScreenInput>>) -> Answered<Self::ScreenStream> {
        Err(Status::failed_precondition("the stand-in has no display"))
    }

    type VirtioConsoleStream = Outputs;

    async fn virtio_console(
        &self,
        request: Request<Streaming<v1::ConsoleInput>>,
    ) -> Answered<Self::VirtioConsoleStream> {
        Ok(Response::new(echo(request.into_inner(), 6)))
    }
}

type Outputs = Pin<Box<dyn Stream<Item = Result<v1::ConsoleOutput, Status>> + Send>>;

/// Echoes the console's input. The value of `dropped` lets a test tell which console replied.
fn echo(input: Streaming<v1::ConsoleInput>, dropped: u64) -> Outputs {
    let output = move |input: v1::ConsoleInput| v1::ConsoleOutput { data: input.data, dropped };
    Box::pin(input.map(move |input| input.map(output)))
}

fn argument(name: &str) -> PathBuf {
    let mut arguments = std::env::args().skip_while(|argument| argument != name);
    arguments.nth(1).unwrap_or_else(|| panic!("{name} is missing")).into()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let listener = UnixListener::bind(argument("--api-socket"))?;
    let state = Arc::new(Mutex::new(State { state: "empty", ..State::default() }));
    let service = StandIn { state, exit_file: argument("--exit-file") };
    tonic::transport::Server::builder()
        .add_service(VmmServer::new(service))
        .serve_with_incoming(UnixListenerStream::new(listener))
        .await?;
    Ok(())
}
