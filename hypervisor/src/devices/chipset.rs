//! The chipset: the platform devices that firmware needs, and other small devices without queues. Every machine has
//! it, including one that boots a kernel directly (ADR 0015).

use std::sync::Arc;

use bellwether_statefile::Section;

use super::Bus;
use super::cmos::{Cmos, CmosV1};
use super::debug_port::DebugPort;
use super::fw_cfg::{FwCfg, FwCfgV1};
use super::generation::GenerationId;
use super::panic_port::PanicPort;
use super::pci::{HostBridge, HostBridgeV1, PciBus};
use super::power::SystemControl;
use super::saved::{SavedError, encode, mismatch};
use super::vmclock::VmClock;
use crate::GuestMemory;

pub struct Chipset {
    bridge: Arc<HostBridge>,
    pub cmos: Arc<Cmos>,
    pub fw_cfg: Arc<FwCfg>,
    pub generation: Arc<GenerationId>,
    clock: VmClock,
}

/// The chipset's decoded sections of a state file.
pub struct ChipsetState {
    pub bridge: HostBridgeV1,
    pub cmos: CmosV1,
    pub fw_cfg: FwCfgV1,
}

impl Chipset {
    pub fn new(
        pci: &PciBus,
        memory: GuestMemory,
        generation: GenerationId,
        clock: VmClock,
    ) -> Self {
        Self {
            bridge: Arc::clone(&pci.bridge),
            cmos: Arc::default(),
            fw_cfg: Arc::new(FwCfg::new(memory)),
            generation: Arc::new(generation),
            clock,
        }
    }

    /// Notifies the guest that it was restored. Call it before the guest resumes.
    pub fn notify_restored(&self) {
        self.clock.disrupt();
        self.generation.notify();
    }

    /// Attaches the ports that are the same on every machine type.
    pub fn attach(&self, bus: &mut Bus) {
        bus.attach(0x92..0x93, Arc::new(SystemControl));
        bus.attach(DebugPort::PORTS, Arc::new(DebugPort::default()));
        bus.attach(FwCfg::PORTS, Arc::clone(&self.fw_cfg) as _);
        bus.attach(PanicPort::PORT..PanicPort::PORT + 1, Arc::new(PanicPort::default()));
    }

    pub fn save(&self) -> Result<[Section; 3], SavedError> {
        Ok([
            encode(None, &self.bridge.save())?,
            encode(None, &self.cmos.save())?,
            encode(None, &self.fw_cfg.save())?,
        ])
    }

    pub fn restore(&self, state: &ChipsetState) -> Result<(), SavedError> {
        self.bridge.restore(&state.bridge).map_err(mismatch::<HostBridgeV1>)?;
        self.cmos.restore(state.cmos.clone()).map_err(mismatch::<CmosV1>)?;
        self.fw_cfg.restore(state.fw_cfg.clone());
        Ok(())
    }
}
