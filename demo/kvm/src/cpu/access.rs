//! Accesses that leave a translation: to another slot, across a page boundary, to a device or to a port.
//!
//! A read from the VMM ends `KVM_RUN` with nothing changed. The next call repeats the instruction with the answer.

use iced_x86::{Instruction, OpKind};

use super::run_page::Exit;
use super::{Cpu, Outcome, apic};
use crate::error::Unsupported;
use crate::memory::PAGE_BYTES;
use crate::sys::BlockedSignals;
use crate::translate::{Access, Translator};

impl Cpu {
    /// The address of an instruction's memory operand.
    pub(super) fn address_of(&self, instruction: &Instruction) -> Result<u64, Unsupported> {
        let operand = instruction.op_kinds().position(|kind| kind == OpKind::Memory);
        let address =
            instruction.virtual_address(operand.ok_or(Unsupported)? as u32, 0, |register, _, _| {
                Some(if register.is_segment_register() { 0 } else { self.registers.get(register) })
            });
        address.ok_or(Unsupported)
    }

    pub(super) fn access(
        &mut self,
        translator: &mut Translator,
        signals: &BlockedSignals,
        instruction: &Instruction,
        access: Access,
        answer: Option<u64>,
    ) -> Outcome {
        let (address, bytes) = (self.address_of(instruction)?, access.bytes);
        if let Some(slot) = self.memory.slot_of(address, bytes.into())
            && (slot.is_writable() || !access.writes)
        {
            translator.select_slot(address);
            // SAFETY: the whole operand lies in the slot, which permits the access.
            unsafe { translator.run_one(&mut self.registers, slot.host(address), signals) }?;
            if access.writes {
                slot.mark(address, bytes.into());
            }
            return Ok(());
        }
        if bytes > 8 {
            return Err(Exit::Unsupported);
        }
        let is_apic = address / PAGE_BYTES == apic::BASE / PAGE_BYTES;
        let mut value = 0;
        if access.reads && is_apic {
            value = self.apic.read(address).into();
        } else if access.reads {
            value = answer.ok_or(Exit::Mmio { address, bytes, value: None })?;
        }
        // SAFETY: `value` has 8 bytes, and the operand no more.
        unsafe { translator.run_one(&mut self.registers, (&raw mut value).cast(), signals) }?;
        if access.writes && is_apic {
            self.apic.write(address, value as u32);
        } else if access.writes && !self.vm.lock().events.ring(address) {
            return Err(Exit::Mmio { address, bytes, value: Some(value) });
        }
        Ok(())
    }

    pub(super) fn port_in(&mut self, instruction: &Instruction, answer: Option<u64>) -> Outcome {
        let (target, number) = (instruction.op0_register(), self.operand(instruction, 1)? as u16);
        let answer = if is_kvms_port(number) { Some(0) } else { answer };
        let Some(value) = answer else {
            self.registers.rip = instruction.ip();
            return Err(Exit::Port { number, bytes: target.size() as u8, value: None });
        };
        self.registers.set(target, value);
        Ok(())
    }

    pub(super) fn port_out(&self, instruction: &Instruction) -> Outcome {
        let (source, number) = (instruction.op1_register(), self.operand(instruction, 0)? as u16);
        if is_kvms_port(number) {
            return Ok(());
        }
        Err(Exit::Port {
            number,
            bytes: source.size() as u8,
            value: Some(self.registers.get(source)),
        })
    }
}

/// The ports of the PICs and the PIT, which KVM does not pass to the VMM. Here they ignore writes, and read as zero.
fn is_kvms_port(number: u16) -> bool {
    matches!(number, 0x20 | 0x21 | 0x40..=0x43 | 0x61 | 0xa0 | 0xa1 | 0x4d0 | 0x4d1)
}
