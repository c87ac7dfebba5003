//! Runs the services of [`crate::devices::guest_agent`], such as polling the guest agent and watching its heartbeat. They
//! run on the thread that serves the VMM's API.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use crate::devices::guest_agent::Vm;

use crate::base::clock;
use crate::base::gate::Hold;
use crate::driver::{Command, Handle};
use crate::kvm::GuestEnd;
use crate::machine::Machine;

/// Delays the first poll of the guest agent, so that a guest that has just migrated can catch up with its own work.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(100);

/// Waits for the guest to start, and then runs the services that use the guest agent. Returns when a missing heartbeat
/// ends the VM.
pub async fn serve(handle: Handle) {
    handle.started.notified().await;
    tokio::time::sleep(FIRST_POLL_DELAY).await;
    let Some(machine) = handle.status_cache.view().machine.clone() else { return };
    let vm = StartedVm { machine, commands: handle.commands };
    vm.machine.guest.run(&vm).await;
}

struct StartedVm {
    machine: Arc<Machine>,
    commands: Sender<Command>,
}

impl Vm for StartedVm {
    fn running_for(&self) -> Option<Duration> {
        let Machine { gate, vcpus, ram, .. } = &*self.machine;
        let since_ns = gate.open_since()?.max(vcpus.throttle().engaged_at_ns());
        // Do not count run time until all restored memory is loaded, because the guest may be waiting for the storage.
        let ns = if ram.is_whole() { clock::boottime_ns().saturating_sub(since_ns) } else { 0 };
        Some(Duration::from_nanos(ns))
    }

    fn end(&self) -> bool {
        let was_running = self.machine.gate.hold_if_open(Hold::Ended);
        if was_running {
            let _driver_gone = self.commands.send(Command::Ended(GuestEnd::Watchdog));
        }
        was_running
    }

    fn wall_ns(&self) -> u64 {
        clock::wall_ns()
    }
}
