//! The screen and keyboard of a VM, reached through the agent that runs it: VNC sessions, screenshots and keystrokes.

mod keystrokes;
mod link;
pub mod service;
mod slots;
mod vnc;

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::{Desired, Place, Runner, Vm};
use bellwether_proto::v1;
use bellwether_screen::Framebuffer;
use bellwether_types::VmId;
use bellwether_types::capability::PC_HARDWARE;
use bellwether_types::vm::Display;
use tokio::time::{Instant, sleep};

use self::link::Link;
use self::slots::Slot;
use super::serial::follow::{self, Next};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;

pub use self::keystrokes::send_keys;
pub use self::slots::Slots;
pub use self::vnc::attach;

/// The size limit of a request to the `Screens` service. It also bounds how much input can be queued for a guest.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The pause between two attempts to connect.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for a VM that is starting or migrating.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(4);

/// The device that a request needs the VM to have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Display,
    Keyboard,
}

/// One caller's access to the screen of one VM, on whichever node the VM runs.
pub struct Screen {
    controller: Arc<Controller>,
    scope: Scope,
    id: VmId,
    name: String,
    needs: Needs,
    _slot: Slot,
}

impl Screen {
    pub fn find(
        controller: &Arc<Controller>,
        scope: &Scope,
        caller: &str,
        vm: &str,
        needs: Needs,
    ) -> Result<Self, Error> {
        let (id, name) =
            scope.find_vm(&controller.state(), vm).map(|vm| (vm.id, vm.spec.name.clone()))?;
        let slot = controller.part::<Slots>().take(caller)?;
        let (controller, scope) = (Arc::clone(controller), scope.clone());
        Ok(Self { controller, scope, id, name, needs, _slot: slot })
    }

    /// Decides which VMM to connect to. `last` is the runner of the previous connection, if there was one. If the guest
    /// has stopped or booted again since that connection, this returns `Next::End`. If there was no connection yet and
    /// the cluster is about to start the VM, it returns `Next::Wait`.
    fn next(&self, last: Option<&Runner>) -> Next {
        let (state, name) = (self.controller.state(), &self.name);
        let Some(vm) = state.vms.get(&self.id) else {
            return Next::End(format!("VM {name} was deleted"));
        };
        if !self.scope.allows(&vm.profile.pool) {
            return Next::End(format!("VM {name} has left your pool"));
        }
        if let Some(reason) = lack_of(vm, self.needs) {
            return Next::End(reason);
        }
        let will_run = vm.desired == Desired::Running && vm.halted.is_none();
        match follow::next(&state, self.id, name, last) {
            Next::End(_) if will_run && last.is_none() => Next::Wait,
            Next::End(reason) if last.is_none() => {
                let verb =
                    if matches!(vm.place, Place::Sealed { .. }) { "restore" } else { "start" };
                Next::End(format!("{reason}; `bell vm {verb} {name}` runs it"))
            }
            Next::Connect(_, node) if !node.capabilities.contains(PC_HARDWARE) => {
                Next::End(format!(
                    "the agent on {} is too old to relay screens; upgrade it, or migrate VM {name}",
                    node.name
                ))
            }
            other => other,
        }
    }

    /// Whether input sent to this runner reaches the guest; `None` if the VM has left the runner. Input that reached a
    /// migration's source after the seal would be lost, so it has to wait for the destination.
    fn takes_input(&self, runner: &Runner) -> Option<bool> {
        let state = self.controller.state();
        let vm = state.vms.get(&self.id).filter(|vm| self.scope.allows(&vm.profile.pool))?;
        match &vm.place {
            Place::Runner(current) if current == runner => Some(!follow::is_switching(&state, vm)),
            _ => None,
        }
    }

    /// Connects to the VMM that [`Self::next`] chooses, and fetches the screen's contents unless only the keyboard is
    /// needed.
    async fn open(&self, last: Option<&Runner>) -> Result<(Link, Framebuffer), Error> {
        let (deadline, name) = (Instant::now() + OPEN_WAIT_MAX, &self.name);
        loop {
            let problem = match self.next(last) {
                Next::End(reason) => return Err(Error::refused(reason)),
                Next::Wait => format!("VM {name} is waiting to start or is changing nodes"),
                Next::Connect(runner, node) => match Link::open(self, runner, &node).await {
                    Ok(opened) => return Ok(opened),
                    Err(error) => {
                        format!("cannot reach VM {name} on {}: {}", node.name, error.message())
                    }
                },
            };
            if Instant::now() >= deadline {
                return Err(Error::refused(format!("{problem}; try again later")));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub async fn screenshot(self) -> Result<v1::ScreenshotReply, Error> {
        let (_, picture) = self.open(None).await?;
        let (width, height) = (picture.width(), picture.height());
        let encode = move || {
            // Keep counting against the limit of open screens while the picture is in memory, even if the caller has
            // disconnected.
            let _screen = self;
            picture.to_png()
        };
        let png = tokio::task::spawn_blocking(encode).await.map_err(internal)?;
        Ok(v1::ScreenshotReply { png: png.map_err(internal)?, width, height })
    }
}

/// Explains which hardware a VM lacks for a request, regardless of its power state, and how to fix that.
fn lack_of(vm: &Vm, needs: Needs) -> Option<String> {
    let (name, hardware) = (&vm.spec.name, &vm.spec.options.hardware);
    match needs {
        _ if !hardware.is_pc() => Some(format!(
            "VM {name} has the machine type {}, which has no display or keyboard; use `bell vm console {name}`, \
             or add a screen with `bell vm set {name} --machine pc-1 --display vga`",
            hardware.machine
        )),
        Needs::Display if hardware.display == Display::None => Some(format!(
            "VM {name} has no display; `bell vm set {name} --display vga` adds one at its next stop"
        )),
        Needs::Keyboard if vm.paused => {
            Some(format!("VM {name} is paused and takes no keys; run `bell vm resume {name}`"))
        }
        _ => None,
    }
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::internal(error.to_string())
}
