//! The `Screen` call: sends frames to a viewer, and passes its keys and pointer to the guest.
//!
//! ```text
//! viewer --> receive --keys, pointer--> Controls --> the guest
//!               | requests
//! viewer <-- send_frames <-- Renderer (one for all viewers) <-- the graphics adapter
//! ```
//!
//! A stream ends without an error when the VM is sealed or stops, so that the viewer can look for it elsewhere.

mod controls;
mod frames;

use std::sync::Arc;

use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{ScreenFrame, ScreenInput};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::devices::vga::Vga;
use crate::driver::status_cache::StatusCache;
use crate::lifecycle::Phase;
use crate::machine::Machine;
use controls::Controls;
use frames::{Renderer, Requests, send_frames, size};

/// The maximum number of viewers. Each viewer's stream keeps a copy of the last picture, which takes up to 16 MiB.
const STREAMS_MAX: usize = 8;

pub type Frames = ReceiverStream<Result<ScreenFrame, Status>>;
type FrameSender = mpsc::Sender<Result<ScreenFrame, Status>>;

/// The state shared by all screen streams of one VMM.
pub struct Screens {
    streams: Arc<Semaphore>,
    renderer: Renderer,
}

impl Default for Screens {
    fn default() -> Self {
        Self { streams: Arc::new(Semaphore::new(STREAMS_MAX)), renderer: Renderer::default() }
    }
}

/// Whether the screen can be shown in this phase. Before the guest is loaded or started, video RAM must not be touched.
/// Once the VM is sealed or the VMM has exited, the VM may be running elsewhere.
fn has_guest(phase: Phase) -> bool {
    matches!(phase, Phase::Loaded | Phase::Running)
}

impl Screens {
    /// Serves one viewer, in a task that ends with the stream.
    pub fn attach(
        &self,
        status: &Arc<StatusCache>,
        input: Streaming<ScreenInput>,
    ) -> Result<Frames, Status> {
        let view = status.view();
        let machine = if has_guest(view.phase) { view.machine.clone() } else { None };
        let Some(machine) = machine else {
            let state = view.shown().0;
            return Err(Status::unavailable(format!("the VM is not running here: it is {state}")));
        };
        drop(view);
        let permit = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "the VM's screen already has {STREAMS_MAX} viewers; close one of them"
            ))
        })?;
        let (to, output) = mpsc::channel(1);
        let (status, renderer) = (Arc::clone(status), self.renderer.clone());
        tokio::spawn(async move {
            let outcome = serve(&machine, &status, &renderer, input, &to).await;
            drop(permit);
            if let Err(error) = outcome {
                let _viewer_gone = to.send(Err(error)).await;
            }
        });
        Ok(ReceiverStream::new(output))
    }
}

async fn serve(
    machine: &Machine,
    status: &StatusCache,
    renderer: &Renderer,
    input: Streaming<ScreenInput>,
    to: &FrameSender,
) -> Result<(), Status> {
    let pc = machine.pc.as_ref();
    let vga = pc.and_then(|pc| pc.display.as_ref());
    let mut controls = pc.map(|pc| Controls::new(&*pc.input, &machine.gate));
    let (requests, requested) = watch::channel(Requests::default());
    let receiving = receive(input, controls.as_mut(), vga, requests);
    let sending = send_frames(renderer, vga, requested, to);
    let mut has_left = false;
    tokio::select! {
        outcome = async { tokio::try_join!(receiving, sending) } => outcome.map(drop)?,
        () = status.wait_until(|view| !has_guest(view.phase)) => has_left = true,
        () = to.closed() => {}
    }
    controls.map_or(Ok(()), |it| if has_left { it.interrupted() } else { it.finished() })
}

/// Takes the viewer's messages until its stream ends.
async fn receive(
    mut from: Streaming<ScreenInput>,
    mut controls: Option<&mut Controls<'_>>,
    vga: Option<&Arc<Vga>>,
    requests: watch::Sender<Requests>,
) -> Result<(), Status> {
    while let Some(ScreenInput { input }) = from.message().await? {
        match (input, controls.as_deref_mut()) {
            // Ignore unknown kinds of input, which a later version may send.
            (None, _) => {}
            (Some(Input::Frame(request)), _) => requests.send_modify(|it| it.add(request.full)),
            (Some(Input::Key(key)), Some(controls)) => controls.key(key).await,
            (Some(Input::Pointer(pointer)), Some(controls)) => {
                controls.pointer(pointer, size(vga).await?)
            }
            (Some(_), None) => {
                return Err(Status::failed_precondition(
                    "the VM has no keyboard or pointer: only the machine type pc-1 has them",
                ));
            }
        }
        // Wake the frame sender, because input is likely to change the screen.
        requests.send_modify(|_| {});
    }
    Ok(())
}
