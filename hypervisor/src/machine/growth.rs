//! The registers from which a guest's ACPI code learns of added vCPUs and memory (`boot/growth.rs`; ADR 0057).
//!
//! ```text
//! +0  the number of vCPUs        +4  the memory, in MiB
//! ```
//!
//! An added vCPU starts only once the guest has read its register. Firmware would otherwise wake more CPUs than it
//! expects, and hang.

use std::sync::{Arc, OnceLock};

use bellwether_memory::GuestRam;
use bellwether_types::vm::Spec;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::base::layout::{GROWTH_EVENT, GROWTH_PORT, Room};
use crate::devices::PortDevice;
use crate::devices::power::AcpiPm;
use crate::kvm::{GuestEnd, Vm};
use crate::machine::MachineError;
use crate::machine::vcpus::Sockets;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizeV1 {
    pub vcpus: u32,
    pub memory_mib: u64,
    /// The vCPUs that the guest knows of.
    pub started_vcpus: u32,
}

pub struct Growth {
    size: Mutex<SizeV1>,
    spec: Spec,
    vm: Arc<Vm>,
    ram: Arc<GuestRam>,
    acpi_pm: Arc<AcpiPm>,
    pub sockets: OnceLock<Sockets>,
}

impl Growth {
    pub const PORTS: std::ops::Range<u16> = GROWTH_PORT..GROWTH_PORT + 8;

    pub fn new(spec: &Spec, vm: Arc<Vm>, ram: Arc<GuestRam>, acpi_pm: Arc<AcpiPm>) -> Self {
        let size =
            SizeV1 { vcpus: spec.vcpus, memory_mib: spec.memory_mib, started_vcpus: spec.vcpus };
        ram.set_spare(Room::of(spec).bytes);
        Self { size: size.into(), spec: spec.clone(), vm, ram, acpi_pm, sockets: OnceLock::new() }
    }

    pub fn size(&self) -> SizeV1 {
        *self.size.lock()
    }

    /// Grows to at least this size, and tells the guest.
    pub fn grow(&self, vcpus: u32, memory_mib: u64) -> Result<(), MachineError> {
        if self.enlarge(&mut self.size.lock(), vcpus, memory_mib)? {
            tracing::info!(vcpus, memory_mib, "the VM has grown");
            self.acpi_pm.raise(GROWTH_EVENT);
        }
        Ok(())
    }

    /// Returns whether anything was added.
    fn enlarge(&self, size: &mut SizeV1, vcpus: u32, mib: u64) -> Result<bool, MachineError> {
        let (vcpus_max, mib_max) = (self.spec.possible_vcpus(), self.spec.possible_memory_mib());
        let (added_mib, step_mib) =
            (mib.saturating_sub(size.memory_mib), self.spec.memory_step_mib());
        if vcpus > vcpus_max || mib > mib_max || !added_mib.is_multiple_of(step_mib) {
            return Err(MachineError::Growth { vcpus_max, mib_max, step_mib });
        }
        if added_mib > 0 {
            self.ram.set_spare((mib_max - mib) << 20);
            self.vm.add_memory(added_mib << 20)?;
        }
        let new = SizeV1 {
            vcpus: vcpus.max(size.vcpus),
            memory_mib: size.memory_mib + added_mib,
            ..*size
        };
        Ok(std::mem::replace(size, new) != new)
    }

    /// If this machine was built larger than the saved one, the guest is told. Call it after the GPEs are restored.
    pub fn restore(&self, saved: SizeV1) -> Result<(), MachineError> {
        let size = &mut *self.size.lock();
        self.enlarge(size, saved.vcpus, saved.memory_mib)?;
        size.started_vcpus = saved.started_vcpus.min(size.vcpus);
        self.sockets.get().inspect(|it| it.set_started(size.started_vcpus));
        if *size != saved {
            self.acpi_pm.raise(GROWTH_EVENT);
        }
        Ok(())
    }

    fn start_vcpus(&self) -> u32 {
        let size = &mut *self.size.lock();
        if let Some(sockets) = self.sockets.get() {
            match sockets.start(size.started_vcpus..size.vcpus) {
                Ok(()) => size.started_vcpus = size.vcpus,
                Err(error) => tracing::error!(%error, "cannot start the added vCPUs"),
            }
        }
        size.started_vcpus
    }
}

impl PortDevice for Growth {
    fn read(&self, offset: u16, data: &mut [u8]) {
        match (offset, data.len()) {
            (0, 4) => data.copy_from_slice(&self.start_vcpus().to_le_bytes()),
            (4, 4) => data.copy_from_slice(&(self.size().memory_mib as u32).to_le_bytes()),
            _ => data.fill(0xff),
        }
    }

    fn write(&self, _offset: u16, _data: &[u8]) -> Option<GuestEnd> {
        None
    }
}
