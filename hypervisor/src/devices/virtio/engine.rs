//! The queues of a device whose requests complete quickly, and the single thread that serves them.
//!
//! ```text
//! wait for a doorbell or the host -> enter the gate -> serve until nothing is left -> interrupt -> leave
//!                                       | closed
//!                                       v
//!                                  wait until the gate opens; requests stay in the queues
//! ```
//!
//! The thread returns every descriptor chain that it has taken before it leaves the vCPU gate. So while the thread is
//! outside the gate, no request is outstanding. A save relies on that.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use virtio_queue::{Queue, QueueOwnedT, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::suppression::{Suppressed, has_available, negotiate, wants_interrupt};
use super::{Chain, ChainError, Link, Piece, QueueV1};
use crate::GuestMemory;
use crate::base::barrier::{Barrier, Outlet, Window};
use crate::base::gate::Gate;
use crate::devices::StateError;
use crate::devices::warnings::Warnings;
use crate::kvm::kick::borrow_event;

/// The most queues that one engine serves.
const QUEUES_MAX: usize = 8;

/// A fatal device error, usually a malformed queue. The device stops until it is reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    #[error("its available ring has more entries than the queue size, or is outside guest memory")]
    Available,
    #[error("cannot add an entry to its used ring")]
    Used,
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("{} bytes at {:#x} are not in guest memory", .0.len, .0.address.0)]
    Outside(Piece),
    #[error("{0}")]
    Host(&'static str),
}

/// The device-specific code that an engine's thread runs.
pub trait Backend: Send {
    /// A file descriptor on the host that the thread polls in addition to the doorbells. `None` if there is no such
    /// descriptor, or while the device cannot accept data from it.
    fn host(&self) -> Option<BorrowedFd<'_>>;
    /// The timeout for the thread's next wait. If a rate limit has deferred work, that work continues after the
    /// timeout.
    fn rest(&self) -> Option<Duration> {
        None
    }
    /// Whether to suppress the driver's notifications while the queues are being served.
    const SUPPRESSES: bool = false;
    /// Processes a batch of work, and returns true if there may be more. Every descriptor chain that it takes from a
    /// queue must be handed back, with `push` or `unpop`.
    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken>;
}

/// The device's queues, which the thread borrows while it is inside the vCPU gate.
pub struct Queues<'a> {
    queues: &'a mut [Option<Queue>],
    windows: &'a mut [Window; QUEUES_MAX],
    barrier: &'a Barrier,
    /// The number of newly used buffers in each queue.
    used: [usize; QUEUES_MAX],
    /// Whether to suppress the driver's notifications for a queue that is being served.
    suppresses: bool,
    suppressed: Suppressed,
    pub memory: &'a GuestMemory,
    /// The negotiated features.
    pub features: u64,
}

impl Queues<'_> {
    /// Takes the next available chain. The caller must return it with `push` or `unpop`.
    pub fn pop(&mut self, queue: usize) -> Result<Option<Chain>, Broken> {
        self.pop_for(queue, usize::MAX)
    }

    /// Like `pop`, for a chain whose contents leave the VM. It returns `None` while the barrier holds the chain back.
    pub fn pop_output(&mut self, queue: usize) -> Result<Option<Chain>, Broken> {
        if !self.barrier.is_open() {
            let Some(Some(ring)) = self.queues.get(queue) else { return Ok(None) };
            if !has_available(ring, self.memory) || !self.windows[queue].admits(self.barrier) {
                return Ok(None);
            }
            self.windows[queue].advance();
        }
        self.pop(queue)
    }

    /// Like `pop`, but stops reading the chain once its writable descriptors add up to at least `writable_bytes` bytes.
    pub fn pop_for(
        &mut self,
        queue: usize,
        writable_bytes: usize,
    ) -> Result<Option<Chain>, Broken> {
        let Some(queue) = self.queues.get_mut(queue).and_then(Option::as_mut) else {
            return Ok(None);
        };
        let next = queue.iter(self.memory).map_err(|_| Broken::Available)?.next();
        Ok(next.map(|chain| Chain::read_for(chain, writable_bytes)).transpose()?)
    }

    /// Puts back the chain that was taken last, as if it had never been taken.
    pub fn unpop(&mut self, queue: usize) {
        if let Some(queue) = self.queues.get_mut(queue).and_then(Option::as_mut) {
            queue.go_to_previous_position();
        }
    }

    /// Asks for a notification when the driver adds to a queue from which everything was taken. Returns true if it has
    /// added something already.
    pub fn await_more(&mut self, queue: usize) -> bool {
        let ring =
            self.queues.get_mut(queue).and_then(Option::as_mut).filter(|it| it.event_idx_enabled());
        ring.is_some_and(|ring| ring.enable_notification(self.memory).unwrap_or(false))
    }

    pub fn size(&self, queue: usize) -> usize {
        self.queues.get(queue).and_then(Option::as_ref).map_or(0, |ring| ring.size().into())
    }

    /// Like `push`, but the driver sees the chain only together with the next one that is pushed.
    pub fn stage(&mut self, queue: usize, head: u16, written: u32) -> Result<(), Broken> {
        let Some(ring) = self.queues.get_mut(queue).and_then(Option::as_mut) else { return Ok(()) };
        let at = ring.used_ring() + 4 + 8 * u64::from(ring.next_used() % ring.size());
        self.memory
            .write_obj([head.into(), written], GuestAddress(at))
            .map_err(|_| Broken::Used)?;
        ring.set_next_used(ring.next_used().wrapping_add(1));
        self.used[queue] += 1;
        Ok(())
    }

    /// Adds a chain to the used ring, with `written` bytes written into it.
    pub fn push(&mut self, queue: usize, head: u16, written: u32) -> Result<(), Broken> {
        let Some(ring) = self.queues.get_mut(queue).and_then(Option::as_mut) else { return Ok(()) };
        self.used[queue] += 1;
        if self.suppresses {
            self.suppressed.add(queue, ring, self.memory);
        }
        ring.add_used(self.memory, head, written).map_err(|_| Broken::Used)
    }
}

impl Chain {
    /// Copies the readable buffers into `into`, truncating what does not fit. Returns the number of bytes copied.
    pub fn gather(&self, memory: &GuestMemory, into: &mut [u8]) -> Result<usize, Broken> {
        let mut done = 0;
        for &piece in &self.readable {
            let len = (piece.len as usize).min(into.len() - done);
            let part = &mut into[done..done + len];
            memory.read_slice(part, piece.address).map_err(|_| Broken::Outside(piece))?;
            done += len;
        }
        Ok(done)
    }

    /// Copies `bytes` into the writable buffers. Returns the number of bytes that fitted.
    pub fn scatter(&self, memory: &GuestMemory, bytes: &[u8]) -> Result<u32, Broken> {
        let mut done = 0;
        for &piece in &self.writable {
            let len = (piece.len as usize).min(bytes.len() - done);
            let part = &bytes[done..done + len];
            memory.write_slice(part, piece.address).map_err(|_| Broken::Outside(piece))?;
            done += len;
        }
        Ok(done as u32)
    }
}

/// The saved state of a device's queues, which is embedded in the device's saved form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineV1 {
    pub features: u64,
    pub is_broken: bool,
    /// One entry for each queue; `None` if no guest driver has activated the device.
    pub queues: Option<Vec<Option<QueueV1>>>,
}

/// Why the thread has stopped serving the queues and left the vCPU gate.
enum Pass {
    Done,
    More,
    Closed,
}

struct Active {
    features: u64,
    queues: Vec<Option<Queue>>,
    windows: [Window; QUEUES_MAX],
    is_broken: bool,
}

impl Active {
    fn new(features: u64, queues: Vec<Option<Queue>>, is_broken: bool) -> Self {
        Self { features, queues, windows: <_>::default(), is_broken }
    }
}

/// The state that a device and its thread share.
pub struct Engine {
    name: &'static str,
    /// The indices of this engine's queues within the device.
    numbers: Vec<usize>,
    memory: GuestMemory,
    gate: Arc<Gate>,
    link: Arc<Link>,
    doorbells: Vec<EventFd>,
    active: Mutex<Option<Active>>,
    /// The number of threads that are waiting to lock `active`. If there are any, the engine's thread releases the lock
    /// early.
    waiters: AtomicUsize,
    /// Tells the thread to exit, because the device was dropped.
    is_over: AtomicBool,
    warnings: Warnings,
}

impl Outlet for Engine {
    fn cut(&self, is_first: bool) {
        if let Some(Active { windows, queues, .. }) = self.active().as_mut() {
            Window::cut_all(windows, queues, &self.memory, is_first);
        }
    }

    fn release(&self, _: bool) {
        let _rung = self.doorbells.first().map(|doorbell| doorbell.write(1));
    }
}

impl Engine {
    /// Starts a thread that serves all queues of a device. `name` is used in logs and as the thread's name.
    pub fn start(
        name: &'static str,
        queues: usize,
        memory: GuestMemory,
        gate: Arc<Gate>,
        link: Arc<Link>,
        backend: impl Backend + 'static,
    ) -> io::Result<Arc<Self>> {
        Self::start_for(name, (0..queues).collect(), memory, gate, link, backend)
    }

    /// Like `start`, for only the queues in `numbers`. Other engines serve the device's other queues.
    pub fn start_for(
        name: &'static str,
        numbers: Vec<usize>,
        memory: GuestMemory,
        gate: Arc<Gate>,
        link: Arc<Link>,
        backend: impl Backend + 'static,
    ) -> io::Result<Arc<Self>> {
        let doorbells =
            numbers.iter().map(|_| EventFd::new(EFD_NONBLOCK)).collect::<Result<_, _>>()?;
        let engine = Arc::new(Self {
            name,
            numbers,
            memory,
            gate,
            link,
            doorbells,
            active: Mutex::new(None),
            waiters: AtomicUsize::new(0),
            is_over: AtomicBool::new(false),
            warnings: Warnings::default(),
        });
        engine.gate.barrier.register(&engine);
        let runner = Arc::clone(&engine);
        thread::Builder::new().name(name.to_owned()).spawn(move || runner.run(backend))?;
        Ok(engine)
    }

    pub fn doorbells(&self) -> &[EventFd] {
        &self.doorbells
    }

    pub fn numbers(&self) -> &[usize] {
        &self.numbers
    }

    pub fn activate(&self, features: u64, mut queues: Vec<Option<Queue>>) {
        negotiate(&mut queues, features);
        *self.active() = Some(Active::new(features, queues, false));
        // Wake the thread, so that it also starts to poll the backend's file descriptor (`Backend::host`).
        self.ring();
    }

    /// Tells the thread to exit, which drops the backend and its resources.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.ring();
    }

    /// Wakes the thread, so that it re-evaluates what it waits for.
    pub fn ring(&self) {
        for doorbell in &self.doorbells {
            let _rung = doorbell.write(1);
        }
    }

    /// Deactivates the queues. The thread holds their lock for as long as it serves them, so no request is outstanding
    /// when this returns.
    pub fn reset(&self) {
        *self.active() = None;
    }

    pub fn save(&self) -> EngineV1 {
        let active = self.active();
        EngineV1 {
            features: active.as_ref().map_or(0, |active| active.features),
            is_broken: active.as_ref().is_some_and(|active| active.is_broken),
            queues: active.as_ref().map(|active| {
                active.queues.iter().map(|queue| queue.as_ref().map(QueueV1::of)).collect()
            }),
        }
    }

    /// Restores the queues. They must match this device and lie in guest memory.
    pub fn restore(&self, state: &EngineV1) -> Result<(), StateError> {
        let mut queues = match &state.queues {
            None => None,
            Some(queues) if queues.len() != self.doorbells.len() => {
                return Err(StateError::QueueCount {
                    saved: queues.len(),
                    actual: self.doorbells.len(),
                });
            }
            Some(queues) => {
                let queues = queues.iter().map(|queue| self.to_queue(queue.as_ref()));
                Some(queues.collect::<Result<Vec<_>, StateError>>()?)
            }
        };
        let (features, is_broken) = (state.features, state.is_broken);
        queues.iter_mut().for_each(|queues| negotiate(queues, features));
        *self.active() = queues.map(|queues| Active::new(features, queues, is_broken));
        Ok(())
    }

    fn to_queue(&self, state: Option<&QueueV1>) -> Result<Option<Queue>, StateError> {
        let Some(state) = state else { return Ok(None) };
        let queue = state.to_queue()?;
        if queue.is_valid(&self.memory) {
            Ok(Some(queue))
        } else {
            Err(StateError::QueueOutsideMemory)
        }
    }

    fn run(&self, mut backend: impl Backend) {
        loop {
            if let Err(error) = self.wait(&backend) {
                tracing::error!(%error, device = self.name, "poll failed; stopping the device");
                return;
            }
            if self.is_over.load(Ordering::SeqCst) {
                return;
            }
            loop {
                match self.pass(&mut backend) {
                    Pass::Done => break,
                    Pass::More => {}
                    Pass::Closed => self.gate.wait_open(),
                }
            }
        }
    }

    fn wait(&self, backend: &impl Backend) -> io::Result<()> {
        let is_active = self.active().as_ref().is_some_and(|active| self.serves(active));
        let host = if is_active { backend.host() } else { None };
        let mut fds: Vec<PollFd<'_>> = self
            .doorbells
            .iter()
            .map(borrow_event)
            .chain(host)
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        let rest = if is_active { backend.rest() } else { None };
        let rest = rest.and_then(|rest| Timespec::try_from(rest).ok());
        match poll(&mut fds, rest.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for (doorbell, _) in
            self.doorbells.iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty())
        {
            let _rung = doorbell.read();
        }
        Ok(())
    }

    /// Enters the gate and serves the queues.
    fn pass<B: Backend>(&self, backend: &mut B) -> Pass {
        // This thread leaves the gate when `_pass` is dropped, which happens last. So the interrupts have already been
        // sent when another thread sees that it has left.
        let Some(_pass) = self.gate.try_enter(None) else { return Pass::Closed };
        let mut active = self.active();
        let Some(active) = active.as_mut().filter(|active| self.serves(active)) else {
            return Pass::Done;
        };
        let mut queues = Queues {
            used: [0; QUEUES_MAX],
            suppresses: B::SUPPRESSES,
            suppressed: Suppressed::default(),
            queues: &mut active.queues,
            windows: &mut active.windows,
            barrier: &self.gate.barrier,
            memory: &self.memory,
            features: active.features,
        };
        let served = if B::SUPPRESSES {
            self.serve_while_busy(backend, &mut queues)
        } else {
            backend.serve(&mut queues)
        };
        let was_suppressed = queues.suppressed.clear(queues.queues, &self.memory);
        self.notify(&mut queues);
        match served {
            Ok(has_more) if has_more || was_suppressed => Pass::More,
            Ok(_) => Pass::Done,
            Err(why) => {
                if self.warnings.may_warn() {
                    let device = self.name;
                    tracing::warn!(device, %why, "device stopped until its driver resets it");
                }
                active.is_broken = true;
                self.link.set_needs_reset();
                Pass::Done
            }
        }
    }

    /// Serves the queues until they are idle, and then returns false. Returns true if it stops early, because another
    /// thread waits for the queues, the gate has closed, or the device needs a reset.
    fn serve_while_busy(
        &self,
        backend: &mut impl Backend,
        queues: &mut Queues<'_>,
    ) -> Result<bool, Broken> {
        let mut has_more = backend.serve(queues)?;
        while self.notify(queues) || has_more {
            let is_awaited = self.waiters.load(Ordering::SeqCst) > 0 || !self.gate.is_open();
            if is_awaited || self.gate.is_freezing() || self.link.needs_reset() {
                return Ok(true);
            }
            has_more = backend.serve(queues)?;
        }
        Ok(false)
    }

    /// Interrupts the driver for each queue with newly used buffers, unless the driver has suppressed interrupts.
    /// Returns whether any queue had such buffers.
    fn notify(&self, queues: &mut Queues<'_>) -> bool {
        let used = std::mem::take(&mut queues.used);
        for (index, queue) in queues.queues.iter().enumerate() {
            let Some(queue) = queue else { continue };
            if used[index] > 0 && wants_interrupt(queue, &self.memory, used[index]) {
                self.link.notify_queue(self.numbers[index]);
            }
        }
        used != [0; QUEUES_MAX]
    }

    /// Whether the device is still working. One broken queue stops the whole device, including the queues that its
    /// other threads serve.
    fn serves(&self, active: &Active) -> bool {
        !active.is_broken && !self.link.needs_reset()
    }

    fn active(&self) -> MutexGuard<'_, Option<Active>> {
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let active = self.active.lock();
        self.waiters.fetch_sub(1, Ordering::SeqCst);
        active
    }
}
