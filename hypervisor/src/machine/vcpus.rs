//! The vCPU threads.
//!
//! ```text
//!        +--> throttle, gate -----> KVM_RUN <--> serve exits
//!        |        ^                     |  | the guest ended, or KVM failed
//!        |        +------- kicked ------+  v
//!        +----------------------------- tell the owner, hold the gate
//! ```
//!
//! A vCPU is locked while its thread is inside the gate, so it cannot be saved or restored while it runs. The
//! threads are never joined: they end with the process.

use std::io;
use std::mem::replace;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use bellwether_schedule::be_prompt;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::base::gate::{Gate, Hold};
use crate::base::throttle::VcpuThrottle;
use crate::kvm::kick::{self, RunPage};
use crate::kvm::{EndSink, GuestBus, GuestEnd, KvmError, RunOutcome, Vcpu};

/// The minimum number of vCPUs per thread when their state is saved or restored in parallel.
const VCPUS_PER_THREAD_MIN: usize = 4;

struct Slot {
    vcpu: Arc<Mutex<Vcpu>>,
    run_page: Arc<RunPage>,
}

/// How many of the vCPUs may run. The threads of the others wait outside the gate.
struct Started {
    count: Mutex<u32>,
    changed: Condvar,
}

/// A handle that starts vCPUs which were created for a later hot-add.
pub struct Sockets {
    vcpus: Vec<Arc<Mutex<Vcpu>>>,
    started: Arc<Started>,
}

impl Sockets {
    /// The count can be lowered only before the gate first opens.
    pub fn set_started(&self, count: u32) {
        *self.started.count.lock() = count;
        self.started.changed.notify_all();
    }

    /// Starts the next vCPUs, which then wait for an INIT.
    pub fn start(&self, ids: std::ops::Range<u32>) -> Result<(), KvmError> {
        for vcpu in &self.vcpus[ids.start as usize..ids.end as usize] {
            vcpu.lock().await_init()?;
        }
        self.set_started(ids.end);
        Ok(())
    }
}

/// All vCPUs of one VM and their threads.
pub struct Vcpus {
    started: Arc<Started>,
    slots: Vec<Slot>,
    /// Number of threads that save or restore the vCPUs, including the caller.
    crew: usize,
    throttle: Arc<VcpuThrottle>,
    exits: Arc<AtomicU64>,
}

impl Vcpus {
    /// Starts a thread for each vCPU; all wait at the gate.
    pub fn start(
        vcpus: Vec<Vcpu>,
        gate: &Arc<Gate>,
        bus: &Arc<dyn GuestBus>,
        on_end: &EndSink,
    ) -> io::Result<Self> {
        let exits = Arc::new(AtomicU64::new(0));
        let started = Arc::new(Started { count: Mutex::new(u32::MAX), changed: Condvar::new() });
        let (threads, throttle) = (Arc::new(OnceLock::new()), Arc::new(VcpuThrottle::default()));
        let (mut slots, mut handles) = (Vec::new(), Vec::new());
        for vcpu in vcpus {
            let (name, id) = (format!("vcpu{}", vcpu.id), vcpu.id.into());
            let run_page = vcpu.run_page();
            let vcpu = Arc::new(Mutex::new(vcpu));
            let runner = Runner {
                id,
                started: Arc::clone(&started),
                vcpu: Arc::clone(&vcpu),
                run_page: Arc::clone(&run_page),
                throttle: Arc::clone(&throttle),
                gate: Arc::clone(gate),
                bus: Arc::clone(bus),
                exits: Arc::clone(&exits),
                on_end: Arc::clone(on_end),
            };
            handles.push(thread::Builder::new().name(name).spawn(move || runner.run())?);
            slots.push(Slot { vcpu, run_page });
        }
        let _first = threads.set(handles);
        gate.set_kick(kicker(&slots, Arc::clone(&threads)));
        throttle.set_kick(kicker(&slots, threads));
        // `available_parallelism` reads files, so call it now rather than during a migration's downtime.
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        let crew = (slots.len() / VCPUS_PER_THREAD_MIN).clamp(1, cpus);
        Ok(Self { started, slots, crew, throttle, exits })
    }

    pub fn sockets(&self) -> Sockets {
        let vcpus = self.slots.iter().map(|slot| Arc::clone(&slot.vcpu)).collect();
        Sockets { vcpus, started: Arc::clone(&self.started) }
    }

    /// The throttle shared by all vCPUs.
    pub fn throttle(&self) -> &Arc<VcpuThrottle> {
        &self.throttle
    }

    /// Number of VM exits that have reached the VMM.
    pub fn exits(&self) -> u64 {
        self.exits.load(Ordering::Relaxed)
    }

    /// Locks each vCPU in order of ID. The gate must be closed, and the vCPUs must have left the guest.
    pub fn stopped(&self) -> impl Iterator<Item = MutexGuard<'_, Vcpu>> {
        self.slots.iter().map(|slot| slot.vcpu.lock())
    }

    /// Runs `work` on each stopped vCPU, in parallel if there are many, and returns the results in order of ID. If a
    /// thread cannot be spawned, the other threads do its share.
    pub fn map_stopped<T: Send>(
        &self,
        work: impl Fn(&mut Vcpu) -> Result<T, KvmError> + Sync,
    ) -> Result<Vec<T>, KvmError> {
        let next = AtomicUsize::new(0);
        let share = || {
            let mut done = Vec::new();
            while let Some(slot) = self.slots.get(next.fetch_add(1, Ordering::Relaxed)) {
                let mut vcpu = slot.vcpu.lock();
                done.push((vcpu.id, work(&mut vcpu)));
            }
            done
        };
        let help = || {
            be_prompt();
            share()
        };
        thread::scope(|scope| {
            let spawn =
                |_| thread::Builder::new().name("state".into()).spawn_scoped(scope, help).ok();
            let helpers: Vec<_> = (1..self.crew).map_while(spawn).collect();
            let mut done = share();
            for helper in helpers {
                done.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
            }
            done.sort_by_key(|(id, _)| *id);
            done.into_iter().map(|(_, outcome)| outcome).collect()
        })
    }
}

fn kicker(
    slots: &[Slot],
    threads: Arc<OnceLock<Vec<JoinHandle<()>>>>,
) -> Box<dyn Fn() + Send + Sync> {
    let pages: Vec<_> = slots.iter().map(|slot| Arc::clone(&slot.run_page)).collect();
    Box::new(move || {
        for (page, thread) in pages.iter().zip(threads.get().into_iter().flatten()) {
            page.set_immediate_exit(true);
            kick::signal(thread);
        }
    })
}

struct Runner {
    id: u32,
    started: Arc<Started>,
    vcpu: Arc<Mutex<Vcpu>>,
    run_page: Arc<RunPage>,
    throttle: Arc<VcpuThrottle>,
    gate: Arc<Gate>,
    bus: Arc<dyn GuestBus>,
    exits: Arc<AtomicU64>,
    on_end: EndSink,
}

impl Runner {
    fn run(self) {
        let mut opening = 0;
        loop {
            self.throttle.pass();
            let pass = self.gate.enter(|| self.run_page.set_immediate_exit(false));
            if opening == 0 && *self.started.count.lock() <= self.id {
                drop(pass);
                self.started
                    .changed
                    .wait_while(&mut self.started.count.lock(), |count| *count <= self.id);
                continue;
            }
            let end = {
                let mut vcpu = self.vcpu.lock();
                if replace(&mut opening, pass.opening) != pass.opening {
                    vcpu.note_paused();
                }
                self.run_until_out(&mut vcpu)
            };
            if let Some(end) = end {
                self.gate.hold(Hold::Ended);
                (self.on_end)(end);
            }
            drop(pass);
        }
    }

    /// Runs the guest until it is kicked (`None`) or has ended.
    fn run_until_out(&self, vcpu: &mut Vcpu) -> Option<GuestEnd> {
        loop {
            let outcome = vcpu.run(self.bus.as_ref());
            self.exits.fetch_add(1, Ordering::Relaxed);
            match outcome {
                Ok(RunOutcome::Continue) => {}
                Ok(RunOutcome::Interrupted) => {
                    // The process may have been stopped beyond its lease. This closes the gate before the lease thread wakes.
                    self.gate.may_submit(None);
                    return None;
                }
                Ok(RunOutcome::Ended(end)) => return Some(end),
                Err(error) => return Some(GuestEnd::Internal(error.to_string())),
            }
        }
    }
}
