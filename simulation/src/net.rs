//! The simulated network: partitions, delay, loss and duplication.
//!
//! Every message between two hosts is delayed. While the link is cut, a message is either dropped, or held and
//! delivered long after the link has healed, as with retransmission. Under the *lossy* fault messages are lost,
//! duplicated and reordered. Epochs and terms exist to reject late commands, so late commands are common here.
//!
//! A call is answered at most once. It ends without a reply when the peer's process exits (its host resets the
//! connection), when keep-alive fails, or at its deadline. The request may still take effect later.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_types::NodeId;

use crate::kernel::{HostId, Kernel, Nanos, ProcId, SECOND};
use crate::rng::Rng;
use crate::sync::{Promise, within};
use crate::wire::{CallError, Request, Response, Status};

/// The time after which a silent connection is closed.
const KEEP_ALIVE: Nanos = 5 * SECOND;
/// A message that a partition held up is delivered at most this long after the partition heals.
const HEAL_DELAY_MAX: Nanos = 2 * SECOND;
/// The maximum delay of a duplicated message.
const REPEAT_MAX: Nanos = 8 * SECOND;

/// The address of a listener.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Address {
    Controller(u64),
    Agent(NodeId),
    /// The socket of a VMM, on its own host only.
    Vmm(ProcId),
}

/// A callback that receives a request. It may be called while the process is paused, so it must only spawn a task.
pub type Handler = Rc<dyn Fn(Request, Responder)>;

/// Faults that affect the whole network.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NetworkFaults {
    pub loss_permille: u32,
    pub repeat_permille: u32,
    /// The maximum extra delay, which applies to one message in eight.
    pub extra_ns: Nanos,
}

struct State {
    rng: Rng,
    listening: BTreeMap<Address, (ProcId, Handler)>,
    /// The links that are cut, as (sender, receiver).
    cut: BTreeSet<(HostId, HostId)>,
    /// Messages held up inside the network. They outlive their senders.
    held_up: Vec<(HostId, HostId, Delivery)>,
    weather: NetworkFaults,
    /// Hosts whose replies to commands are lost.
    broken: BTreeSet<HostId>,
}

type Delivery = Rc<dyn Fn(bool)>;

/// The network. Clones share the same state.
#[derive(Clone)]
pub struct Net {
    kernel: Kernel,
    state: Rc<RefCell<State>>,
}

impl Net {
    pub fn new(kernel: &Kernel, seed: u64) -> Self {
        let state = State {
            rng: Rng::of(seed, "net"),
            listening: BTreeMap::new(),
            cut: BTreeSet::new(),
            held_up: Vec::new(),
            weather: NetworkFaults::default(),
            broken: BTreeSet::new(),
        };
        Self { kernel: kernel.clone(), state: Rc::new(RefCell::new(state)) }
    }

    pub fn listen(&self, address: Address, process: ProcId, handler: Handler) {
        let old = self.state.borrow_mut().listening.insert(address, (process, handler));
        drop(old);
    }

    pub fn clear(&self) {
        let mut state = self.state.borrow_mut();
        let gone = (std::mem::take(&mut state.listening), std::mem::take(&mut state.held_up));
        drop(state);
        drop(gone);
    }

    pub fn set_weather(&self, weather: NetworkFaults) {
        self.state.borrow_mut().weather = weather;
    }

    /// Makes every command to this host lose its connection before the reply. The host's own reports are not affected.
    pub fn lose_answers(&self, from: HostId, lost: bool) {
        let broken = &mut self.state.borrow_mut().broken;
        if lost {
            broken.insert(from)
        } else {
            broken.remove(&from)
        };
    }

    /// Cuts the link in one direction.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.state.borrow_mut().cut.insert((from, to));
    }

    /// Restores the link in one direction. About half of the messages that were sent while it was cut were held up
    /// rather than lost, and these are now delivered.
    pub fn heal(&self, from: HostId, to: HostId) {
        let mut state = self.state.borrow_mut();
        state.cut.remove(&(from, to));
        let held = std::mem::take(&mut state.held_up);
        let is_open = |(a, b, _): &(HostId, HostId, _)| (*a, *b) == (from, to);
        let (open, still): (Vec<_>, Vec<_>) = held.into_iter().partition(is_open);
        state.held_up = still;
        for (.., delivery) in open {
            let delay = state.rng.below(HEAL_DELAY_MAX);
            self.kernel.after(delay, move |_| delivery(false));
        }
    }

    pub fn heal_all(&self) {
        let cut: Vec<_> = self.state.borrow().cut.iter().copied().collect();
        cut.into_iter().for_each(|(from, to)| self.heal(from, to));
        self.set_weather(NetworkFaults::default());
        self.state.borrow_mut().broken.clear();
    }

    fn is_cut(&self, from: HostId, to: HostId) -> bool {
        from != to && self.state.borrow().cut.contains(&(from, to))
    }

    /// Sends a message, which is delivered once, twice or never. `delivery` receives `true` for a duplicate. Returns
    /// false if the message is lost.
    fn transmit(&self, from: HostId, to: HostId, delivery: Delivery) -> bool {
        let mut state = self.state.borrow_mut();
        if from == to {
            let delay = state.rng.within(10_000, 60_000);
            self.kernel.after(delay, move |_| delivery(false));
            return true;
        }
        if state.cut.contains(&(from, to)) {
            let held = state.rng.permille(500);
            if held {
                state.held_up.push((from, to, delivery));
            }
            return held;
        }
        let NetworkFaults { loss_permille, repeat_permille, extra_ns } = state.weather;
        if state.rng.permille(loss_permille) {
            return false;
        }
        let mut delay = state.rng.within(100_000, 600_000);
        if extra_ns > 0 && state.rng.below(8) == 0 {
            delay += state.rng.below(extra_ns);
        }
        if state.rng.permille(repeat_permille) {
            let (again, later) = (Rc::clone(&delivery), state.rng.below(REPEAT_MAX));
            self.kernel.after(delay + later, move |_| again(true));
        }
        self.kernel.after(delay, move |_| delivery(false));
        true
    }

    /// After the keep-alive timeout, breaks a connection that has permanently lost a message.
    fn break_off(&self, promise: Promise<Result<Response, CallError>>) {
        self.kernel.after(KEEP_ALIVE, move |_| promise.keep(Err(CallError::Lost)));
    }

    pub fn host_of(&self, address: Address) -> HostId {
        match address {
            Address::Controller(id) => HostId(id),
            Address::Agent(node) => HostId(node.0),
            Address::Vmm(process) => self.kernel.host_of(process).unwrap_or_default(),
        }
    }

    /// Sends a message that has no answer.
    pub fn send(&self, from: HostId, to: Address, request: Request) {
        let (net, target) = (self.clone(), self.host_of(to));
        let delivery = move |_| {
            let responder = Responder::nobody(&net, target);
            net.deliver(to, request.clone(), responder);
        };
        self.transmit(from, target, Rc::new(delivery));
    }

    /// Sends a request and waits for the reply.
    pub async fn call(
        &self,
        from: HostId,
        to: Address,
        request: Request,
        at_most: Nanos,
    ) -> Result<Response, CallError> {
        let target = self.host_of(to);
        let promise = Promise::new(&self.kernel);
        let (net, answer) = (self.clone(), promise.clone());
        let delivery = move |again: bool| {
            let answer = (!again).then(|| answer.clone());
            let responder = Responder { net: net.clone(), from: target, to: from, promise: answer };
            let request = if again { request.repeated() } else { request.clone() };
            net.deliver(to, request, responder);
        };
        if !self.transmit(from, target, Rc::new(delivery)) {
            self.break_off(promise.clone());
        }
        let mut left = at_most;
        loop {
            let slice = left.min(KEEP_ALIVE);
            if let Some(answer) = within(&self.kernel, from, slice, promise.clone().wait()).await {
                return answer;
            }
            left -= slice;
            if left == 0 {
                return Err(CallError::Timeout);
            }
            if from != target && !self.can_reach(from, to) {
                return Err(CallError::Lost);
            }
        }
    }

    /// Whether the other side's program would answer a ping.
    pub fn can_reach(&self, from: HostId, to: Address) -> bool {
        let target = self.host_of(to);
        let process = self.state.borrow().listening.get(&to).map(|(process, _)| *process);
        let runs = process.is_some_and(|it| self.kernel.lives(it) && !self.kernel.is_standing(it));
        runs && !self.is_cut(from, target) && !self.is_cut(target, from)
    }

    fn deliver(&self, to: Address, request: Request, responder: Responder) {
        if !self.kernel.is_up(responder.from) {
            return;
        }
        let listener = self.state.borrow().listening.get(&to).cloned();
        // If no process listens, `responder` is dropped without a reply. That simulates a refused connection.
        if let Some((process, handler)) = listener
            && self.kernel.lives(process)
        {
            self.kernel.note(process.0);
            handler(request, responder);
        }
    }
}

/// The reply channel to a caller. Dropping it without a reply tells the caller that the connection is lost.
pub struct Responder {
    net: Net,
    /// The host that answers.
    from: HostId,
    to: HostId,
    promise: Option<Promise<Result<Response, CallError>>>,
}

impl Responder {
    /// A responder for a message that expects no reply.
    fn nobody(net: &Net, from: HostId) -> Self {
        Self { net: net.clone(), from, to: from, promise: None }
    }

    pub fn answer(mut self, answer: Result<Response, Status>) {
        self.reply(answer.map_err(CallError::Status));
    }

    /// Forwards another server's reply, or its failure to reply.
    pub fn relay(mut self, answer: Result<Response, CallError>) {
        self.reply(answer);
    }

    fn reply(&mut self, answer: Result<Response, CallError>) {
        let Some(promise) = self.promise.take() else { return };
        let is_broken = self.net.state.borrow().broken.contains(&self.from);
        if is_broken && matches!(answer, Ok(Response::Order(_))) {
            return self.net.break_off(promise);
        }
        let lost = promise.clone();
        let delivery = move |_| promise.keep(answer.clone());
        if !self.net.transmit(self.from, self.to, Rc::new(delivery)) {
            self.net.break_off(lost);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if self.net.kernel.is_up(self.from) {
            self.reply(Err(CallError::Lost))
        } else {
            // The host is down and cannot reset the connection, so the caller waits for the keep-alive timeout.
            self.promise.take().into_iter().for_each(|lost| self.net.break_off(lost))
        }
    }
}
