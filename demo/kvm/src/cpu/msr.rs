//! Model-specific registers, and kvm-clock (Linux: Documentation/virt/kvm/x86/msr.rst).

use super::Cpu;
use crate::error::Unsupported;
use crate::sys::now_ns;
use crate::vm::Clock;

const TSC: u32 = 0x10;
const APIC_BASE: u32 = 0x1b;
const ARCH_CAPABILITIES: u32 = 0x10a;
const MISC_ENABLE: u32 = 0x1a0;
const KVM_SYSTEM_TIME: u32 = 0x4b56_4d01;
const EFER: u32 = 0xc000_0080;

pub const SAVED_MSRS: [u32; 4] = [TSC, ARCH_CAPABILITIES, MISC_ENABLE, KVM_SYSTEM_TIME];
/// The TSC counts nanoseconds.
pub const TSC_KHZ: i32 = 1_000_000;

impl Cpu {
    pub fn read_msr(&self, index: u32) -> u64 {
        match index {
            TSC => self.tsc.now(),
            APIC_BASE => self.sregs.apic_base,
            EFER => self.sregs.efer,
            _ => self.msrs.get(&index).copied().unwrap_or(0),
        }
    }

    pub fn write_msr(&mut self, index: u32, value: u64) {
        match index {
            TSC => self.tsc = Clock::starting_at(value),
            APIC_BASE => self.sregs.apic_base = value,
            EFER => self.sregs.efer = value,
            _ => {
                self.msrs.insert(index, value);
            }
        }
        if matches!(index, TSC | KVM_SYSTEM_TIME) {
            self.published_clock = None;
        }
    }

    /// Brings the guest's `pvclock_vcpu_time_info` up to date.
    pub(super) fn publish_clock(&mut self) -> Result<(), Unsupported> {
        const ENABLED: u64 = 1;
        const TSC_IS_STABLE: u64 = 1;
        // The offsets of its fields. The version comes first.
        const TSC_TIMESTAMP: u64 = 8;
        const SYSTEM_TIME: u64 = 16;
        const TSC_TO_SYSTEM_MUL: u64 = 24;
        const TSC_SHIFT: u64 = 28;
        const FLAGS: u64 = 29;
        let clock = self.vm.lock().clock;
        let register = self.read_msr(KVM_SYSTEM_TIME);
        if self.published_clock == Some(clock) || register & ENABLED == 0 {
            return Ok(());
        }
        self.published_clock = Some(clock);
        let (info, now) = (register & !ENABLED, now_ns());
        self.memory.store(info + TSC_TIMESTAMP, 8, self.tsc.at(now))?;
        self.memory.store(info + SYSTEM_TIME, 8, clock.at(now))?;
        // A factor of one half and a shift by one make a tick one nanosecond.
        self.memory.store(info + TSC_TO_SYSTEM_MUL, 4, 1 << 31)?;
        self.memory.store(info + TSC_SHIFT, 1, 1)?;
        self.memory.store(info + FLAGS, 1, TSC_IS_STABLE)?;
        let version = self.memory.load(info, 4)?;
        self.memory.store(info, 4, (version | 1) + 1)
    }
}
