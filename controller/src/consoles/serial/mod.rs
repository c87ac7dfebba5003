//! The console of a VM, relayed between the operator and the agent that runs the VM.
//!
//! ```text
//!  connect --> relay --the VMM's stream ends--> where is the VM? --migrated, or the agent restarted--> connect
//!                                                      \--stopped, saved, restarted, lost--> a notice, and the end
//! ```

pub mod follow;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::{Node, Runner};
use bellwether_proto::v1;
use bellwether_raft::StateView;
use bellwether_types::VmId;
use futures::Stream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use self::follow::{Next, is_switching, next};
use crate::base::agents;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Incoming;
use crate::scope::Scope;

type Frames = Pin<Box<dyn Stream<Item = Result<v1::ConsoleOutputFrame, Error>> + Send + 'static>>;

/// How many messages may be queued for a slow reader, in each direction.
const QUEUE: usize = 4;
/// The pause between two attempts to connect, unless the cluster's state changes first.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The timeout for an agent to open a console. After it, the connection is tried again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// Attaches to the console of the VM that the first message names.
pub async fn attach(
    controller: &Arc<Controller>,
    scope: Scope,
    mut input: Incoming<v1::ConsoleInputFrame>,
) -> Result<Frames, Error> {
    let first = input.message().await?;
    let v1::ConsoleInputFrame { vm, data, hvc0 } =
        first.ok_or_else(|| Error::invalid("the first message must name the VM"))?;
    let (id, name) =
        scope.find_vm(&controller.state(), &vm).map(|vm| (vm.id, vm.spec.name.clone()))?;
    let (output, frames) = mpsc::channel(QUEUE);
    let states = controller.raft.watch_state();
    let controller = Arc::clone(controller);
    let relay = Relay {
        controller,
        scope,
        states,
        id,
        name,
        hvc0,
        input: Some(input),
        typed: data,
        output,
    };
    let link = match relay.next(None) {
        Next::Connect(runner, node) => Some(relay.connect(runner, &node, 0).await?),
        Next::Wait => None,
        Next::End(_) => {
            let name = &relay.name;
            return Err(Error::refused(format!(
                "VM {name} is not running, so it has no console; `bell vm log {name}` prints its last output"
            )));
        }
    };
    // The relay task ends when the operator disconnects.
    tokio::spawn(relay.run(link));
    Ok(Box::pin(ReceiverStream::new(frames)))
}

/// One operator's console.
struct Relay {
    controller: Arc<Controller>,
    scope: Scope,
    states: watch::Receiver<StateView>,
    id: VmId,
    name: String,
    hvc0: bool,
    /// The operator's input stream; `None` once it has ended.
    input: Option<Incoming<v1::ConsoleInputFrame>>,
    /// Input that has not been passed on yet.
    typed: Vec<u8>,
    output: mpsc::Sender<Result<v1::ConsoleOutputFrame, Error>>,
}

/// The stream to one VMM.
struct Link {
    runner: Runner,
    up: mpsc::Sender<v1::ConsoleUp>,
    down: Incoming<v1::ConsoleDown>,
    /// This stream's offset in the VMM's output, and the offset up to which the operator has seen that output.
    position: u64,
    seen: u64,
}

impl Relay {
    async fn run(mut self, link: Option<Link>) {
        let output = self.output.clone();
        tokio::select! {
            () = output.closed() => {}
            reason = self.follow(link) => self.notify(reason).await,
        }
    }

    /// Relays from each successive VMM of the VM, and returns the reason why the console ends.
    async fn follow(&mut self, mut link: Option<Link>) -> String {
        let (mut last, mut seen) = (None, 0);
        loop {
            if let Some(mut link) = link.take() {
                self.relay(&mut link).await;
                (last, seen) = (Some(link.runner), link.seen);
            }
            let _changed_or_due = timeout(RETRY_PAUSE, self.states.changed()).await;
            match self.next(last.as_ref()) {
                Next::End(reason) => return reason,
                Next::Wait => {}
                Next::Connect(runner, node) => {
                    let has_moved = last.as_ref().is_some_and(|last| *last != runner);
                    link = self.connect(runner, &node, if has_moved { 0 } else { seen }).await.ok();
                    if has_moved && link.is_some() {
                        self.notify(format!("VM {} migrated to {}", self.name, node.name)).await;
                    }
                }
            }
        }
    }

    /// Copies in both directions until the VMM's stream ends, or the cluster declares its node lost.
    async fn relay(&mut self, link: &mut Link) {
        loop {
            // Input that reached a migration's source after the seal would be lost, so hold the input until the
            // destination runs the guest.
            let may_type = {
                let state = &self.states.borrow_and_update().state;
                let Some(vm) = state.vms.get(&self.id) else { return };
                if follow::is_lost(vm) || !self.scope.allows(&vm.profile.pool) {
                    return;
                }
                let is_here = vm.place.runner().is_some_and(|it| it.node == link.runner.node);
                is_here && !is_switching(state, vm)
            };
            let has_typed = !self.typed.is_empty();
            tokio::select! {
                frame = link.down.message() => {
                    let Ok(Some(frame)) = frame else { return };
                    if let Some(frame) = unseen(frame, &mut link.position, &mut link.seen) {
                        let _operator_gone = self.output.send(Ok(frame)).await;
                    }
                }
                data = read(&mut self.input), if !has_typed => self.typed = data,
                Ok(slot) = link.up.reserve(), if has_typed && may_type => {
                    slot.send(v1::ConsoleUp { data: std::mem::take(&mut self.typed), ..Default::default() });
                }
                Ok(()) = self.states.changed() => {}
            }
        }
    }

    fn next(&self, last: Option<&Runner>) -> Next {
        let state = self.controller.state();
        if state.vms.get(&self.id).is_none_or(|vm| self.scope.allows(&vm.profile.pool)) {
            next(&state, self.id, &self.name, last)
        } else {
            Next::End(format!("VM {} has left your pool", self.name))
        }
    }

    async fn connect(&self, runner: Runner, node: &Node, seen: u64) -> Result<Link, Error> {
        let term = self.controller.raft.status().term;
        let order = Some(agents::order(term, None, self.id, runner.epoch, node)?);
        let (up, requests) = mpsc::channel(QUEUE);
        let _has_room = up.try_send(v1::ConsoleUp { order, data: Vec::new(), hvc0: self.hvc0 });
        let mut agent = self.controller.links.agent(node).map_err(Error::unavailable)?;
        let opened = timeout(CONNECT_TIMEOUT, agent.console(ReceiverStream::new(requests))).await;
        let opened =
            opened.map_err(|_| Error::unavailable(format!("{} does not answer", node.name)))?;
        Ok(Link { runner, up, down: opened?.into_inner().into(), position: 0, seen })
    }

    async fn notify(&self, notice: String) {
        let notice = self.scope.censor(&self.controller.state(), &notice, &self.name);
        let frame = v1::ConsoleOutputFrame { notice, ..Default::default() };
        let _operator_gone = self.output.send(Ok(frame)).await;
    }
}

/// The operator's next input. Never returns once the input has ended.
async fn read(input: &mut Option<Incoming<v1::ConsoleInputFrame>>) -> Vec<u8> {
    if let Some(stream) = input {
        match stream.message().await {
            Ok(Some(frame)) => return frame.data,
            _ => *input = None,
        }
    }
    std::future::pending().await
}

/// Strips from a frame any output that the operator has already seen. A VMM begins every stream by replaying its
/// buffered output.
fn unseen(
    frame: v1::ConsoleDown,
    position: &mut u64,
    seen: &mut u64,
) -> Option<v1::ConsoleOutputFrame> {
    let v1::ConsoleDown { mut data, dropped } = frame;
    let start = position.saturating_add(dropped);
    *position = start.saturating_add(data.len() as u64);
    let dropped = start.saturating_sub(*seen);
    let repeated = seen.saturating_sub(start);
    data.drain(..data.len().min(usize::try_from(repeated).unwrap_or(usize::MAX)));
    *seen = (*position).max(*seen);
    if data.is_empty() {
        return None;
    }
    Some(v1::ConsoleOutputFrame { data, dropped, notice: String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_stream_from_the_same_vmm_repeats_nothing() {
        let (mut position, mut seen) = (0, 6);
        let mut feed = |dropped, data: &str| {
            let frame =
                unseen(v1::ConsoleDown { data: data.into(), dropped }, &mut position, &mut seen);
            frame.map(|frame| (frame.dropped, String::from_utf8(frame.data).unwrap()))
        };
        assert_eq!(feed(1, "bcd"), None);
        assert_eq!(feed(0, "efgh"), Some((0, "gh".into())));
        assert_eq!(feed(2, "k"), Some((2, "k".into())));
    }
}
