//! The saved state of the in-kernel interrupt controllers, the PIT and the clock.

use kvm_bindings::{
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, kvm_clock_data, kvm_irqchip,
    kvm_pit_state2,
};
use serde::{Deserialize, Serialize};

use super::{KvmError, Vm, call};
use crate::base::clock::wall_ns;

/// The KVM state that belongs to the VM rather than to a vCPU. Saved as kind `platform`, version 1.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PlatformStateV1 {
    /// PIC master, PIC slave, IOAPIC.
    pub chips: [kvm_irqchip; 3],
    pub pit: kvm_pit_state2,
    /// The guest's clock (`KVM_GET_CLOCK`), nanoseconds.
    pub clock_ns: u64,
    /// The host's wall clock (CLOCK_REALTIME) at the same moment, nanoseconds. It is the only clock
    /// that two hosts share.
    pub wall_ns: u64,
}

impl Vm {
    /// Reads the state of the interrupt controllers, the PIT and the clock. All vCPUs must be stopped.
    pub fn save_platform(&self) -> Result<PlatformStateV1, KvmError> {
        let clock = self.fd.get_clock().map_err(call("read the clock"))?;
        Ok(PlatformStateV1 {
            chips: [
                self.read_chip(KVM_IRQCHIP_PIC_MASTER)?,
                self.read_chip(KVM_IRQCHIP_PIC_SLAVE)?,
                self.read_chip(KVM_IRQCHIP_IOAPIC)?,
            ],
            pit: self.fd.get_pit2().map_err(call("read the PIT"))?,
            clock_ns: clock.clock,
            wall_ns: wall_ns(),
        })
    }

    /// Restores the interrupt controllers and the PIT. Call it after the vCPUs' local APICs are restored.
    pub fn restore_platform(&self, state: &PlatformStateV1) -> Result<(), KvmError> {
        for chip in &state.chips {
            self.fd.set_irqchip(chip).map_err(call("set an interrupt controller"))?;
        }
        self.fd.set_pit2(&state.pit).map_err(call("set the PIT"))
    }

    /// Sets the guest's clock (`KVM_SET_CLOCK`). The clock starts running immediately, so call this just before the
    /// first `KVM_RUN`.
    ///
    /// The clock is advanced by the time for which the VM was stopped, so the guest's wall clock is correct after a
    /// migration or a long save. The clock never goes backwards, even if the host's wall clock did.
    pub fn restore_clock(&self, state: &PlatformStateV1) -> Result<(), KvmError> {
        let stopped_ns = wall_ns().saturating_sub(state.wall_ns);
        let clock = kvm_clock_data {
            clock: state.clock_ns.saturating_add(stopped_ns),
            ..Default::default()
        };
        self.fd.set_clock(&clock).map_err(call("set the clock"))
    }

    /// Makes these inputs of the PICs level-triggered, one bit for each IRQ, as firmware does through port 0x4d0.
    pub fn set_level_triggered(&self, irqs: u16) -> Result<(), KvmError> {
        let chips = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE];
        chips.into_iter().zip(irqs.to_le_bytes()).try_for_each(|(chip_id, inputs)| {
            let mut chip = self.read_chip(chip_id)?;
            chip.chip.pic.elcr = inputs;
            self.fd.set_irqchip(&chip).map_err(call("set an interrupt controller"))
        })
    }

    fn read_chip(&self, chip_id: u32) -> Result<kvm_irqchip, KvmError> {
        let mut chip = kvm_irqchip { chip_id, ..Default::default() };
        self.fd.get_irqchip(&mut chip).map_err(call("read an interrupt controller"))?;
        Ok(chip)
    }
}
