//! A test fixture that runs the guest services for a fake VM, whose state the test sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_vmm::devices::guest_agent::{GuestServices, Pipe, Settings, Values, Vm};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

pub const WALL_NS: u64 = 1_800_000_000_000_000_000;
pub const FULL_SPEED: Option<Duration> = Some(Duration::MAX);

pub struct Rig {
    pub pipe: Arc<Pipe>,
    /// Notified when there is data for the guest, or buffer space for its output.
    pub work: Arc<Notify>,
    pub services: GuestServices,
    running_for: Mutex<Option<Duration>>,
    has_ended: AtomicBool,
}

impl Rig {
    /// Starts the services with the agent's port closed.
    pub fn start() -> Arc<Self> {
        let work = Arc::new(Notify::new());
        let wake = Arc::clone(&work);
        let pipe = Arc::new(Pipe::new(move || wake.notify_one()));
        let services = GuestServices::new(Arc::clone(&pipe));
        let (running_for, has_ended) = (Mutex::new(FULL_SPEED), false.into());
        let rig = Arc::new(Self { pipe, work, services, running_for, has_ended });
        let vm = Arc::clone(&rig);
        tokio::spawn(async move { vm.services.run(&*vm).await });
        rig
    }

    pub fn set_running(&self, running_for: Option<Duration>) {
        *self.running_for.lock() = running_for;
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    pub fn set_values(&self, pairs: &[(&str, &str)]) {
        self.services.configure(&Settings { values: values(pairs), restart_after: None }).unwrap();
    }
}

impl Vm for Rig {
    fn running_for(&self) -> Option<Duration> {
        *self.running_for.lock()
    }

    fn end(&self) -> bool {
        self.has_ended.store(true, Ordering::SeqCst);
        true
    }

    fn wall_ns(&self) -> u64 {
        WALL_NS
    }
}

pub fn values(pairs: &[(&str, &str)]) -> Values {
    pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

/// Advances the paused clock.
pub async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}
