//! Interprets the system instructions that `demo/guest/src/boot.s` uses, and delivers interrupts (Intel SDM 3,
//! chapters 3 and 7).

use iced_x86::Register::{self, EAX, EBX, ECX, EDX, RSP};
use iced_x86::{Code, Instruction};
use kvm_bindings::{KVM_CPUID_FLAG_SIGNIFCANT_INDEX, KVM_MP_STATE_HALTED, kvm_dtable, kvm_segment};

use super::registers::INTERRUPT_FLAG;
use super::run_page::Exit;
use super::{Cpu, Outcome};
use crate::error::Unsupported;

const BREAKPOINT: u8 = 3;
const INVALID_OPCODE: u8 = 6;
const TSS_BUSY: u8 = 2;

impl Cpu {
    pub(super) fn interpret_system(&mut self, instruction: &Instruction) -> Outcome {
        match instruction.code() {
            Code::Int3 => self.enter_handler(BREAKPOINT)?,
            Code::Ud2 => {
                self.registers.rip = instruction.ip();
                self.enter_handler(INVALID_OPCODE)?;
            }
            Code::Iretq => self.leave_handler()?,
            Code::Retfd => {
                self.registers.rip = self.pop(4)?;
                self.sregs.cs = self.pop_segment(4)?;
            }
            Code::Hlt => self.mp_state = KVM_MP_STATE_HALTED,
            Code::Cli => self.registers.flags &= !INTERRUPT_FLAG,
            Code::Sti => {
                self.registers.flags |= INTERRUPT_FLAG;
                self.is_after_sti = true;
            }
            Code::Mov_Sreg_rm16 | Code::Mov_Sreg_r32m16 => {
                let segment = self.segment(self.operand(instruction, 1)? as u16)?;
                *self.segment_register(instruction.op0_register())? = segment;
            }
            Code::Ltr_rm16 | Code::Ltr_r32m16 => {
                self.sregs.tr = self.segment(self.operand(instruction, 0)? as u16)?;
                self.sregs.tr.type_ |= TSS_BUSY;
            }
            Code::Lgdt_m1632 | Code::Lgdt_m1664 => self.sregs.gdt = self.table(instruction)?,
            Code::Lidt_m1632 | Code::Lidt_m1664 => self.sregs.idt = self.table(instruction)?,
            Code::Mov_r32_cr | Code::Mov_r64_cr => {
                let value = *self.control_register(instruction.op1_register())?;
                self.registers.set(instruction.op0_register(), value);
            }
            Code::Mov_cr_r32 | Code::Mov_cr_r64 => {
                *self.control_register(instruction.op0_register())? =
                    self.operand(instruction, 1)?;
                self.activate_long_mode();
            }
            Code::Wrmsr => {
                let value = self.registers.get(EDX) << 32 | self.registers.get(EAX);
                self.write_msr(self.registers.get(ECX) as u32, value);
                self.publish_clock()?;
            }
            Code::Rdmsr => self.set_edx_eax(self.read_msr(self.registers.get(ECX) as u32)),
            Code::Rdtsc => self.set_edx_eax(self.tsc.now()),
            Code::Cpuid => self.answer_cpuid(),
            _ => return Err(Exit::Unsupported),
        }
        Ok(())
    }

    /// Enters a handler of the IDT. A missing handler is a triple fault at once.
    pub(super) fn enter_handler(&mut self, vector: u8) -> Outcome {
        let offset = u64::from(vector) * 16;
        if self.bitness() != 64 || offset + 15 > self.sregs.idt.limit.into() {
            return Err(Exit::TripleFault);
        }
        let gate = self.memory.load(self.sregs.idt.base + offset, 8)?;
        let (is_present, is_trap_gate) = (bits(gate, 47, 1) == 1, bits(gate, 40, 1) == 1);
        if !is_present {
            return Err(Exit::TripleFault);
        }
        let mut stack = self.registers.get(RSP);
        let (cs, ss) = (self.sregs.cs.selector, self.sregs.ss.selector);
        let frame = [ss.into(), stack, self.registers.flags, cs.into(), self.registers.rip];
        if cs & 3 != 0 {
            stack = self.memory.load(self.sregs.tr.base + 4, 8)?;
            self.sregs.ss = self.segment(0)?;
        }
        self.registers.set(RSP, stack & !15);
        for value in frame {
            self.push(8, value)?;
        }
        if !is_trap_gate {
            self.registers.flags &= !INTERRUPT_FLAG;
        }
        self.sregs.cs = self.segment(bits(gate, 16, 16) as u16)?;
        self.registers.rip = bits(gate, 48, 16) << 16 | bits(gate, 0, 16);
        Ok(())
    }

    fn leave_handler(&mut self) -> Result<(), Unsupported> {
        self.registers.rip = self.pop(8)?;
        self.sregs.cs = self.pop_segment(8)?;
        self.registers.flags = self.pop(8)?;
        let stack = self.pop(8)?;
        self.sregs.ss = self.pop_segment(8)?;
        self.registers.set(RSP, stack);
        Ok(())
    }

    fn pop_segment(&mut self, bytes: u64) -> Result<kvm_segment, Unsupported> {
        let selector = self.pop(bytes)?;
        self.segment(selector as u16)
    }

    /// Reads a segment's descriptor from the GDT.
    fn segment(&self, selector: u16) -> Result<kvm_segment, Unsupported> {
        let offset = u64::from(selector & !7);
        if offset == 0 {
            return Ok(kvm_segment { selector, unusable: 1, ..Default::default() });
        }
        let descriptor = self.memory.load(self.sregs.gdt.base + offset, 8)?;
        let limit = (bits(descriptor, 48, 4) << 16 | bits(descriptor, 0, 16)) as u32;
        let granularity = bits(descriptor, 55, 1) as u8;
        Ok(kvm_segment {
            selector,
            base: bits(descriptor, 56, 8) << 24 | bits(descriptor, 16, 24),
            limit: if granularity == 1 { limit << 12 | 0xfff } else { limit },
            type_: bits(descriptor, 40, 4) as u8,
            s: bits(descriptor, 44, 1) as u8,
            dpl: bits(descriptor, 45, 2) as u8,
            present: bits(descriptor, 47, 1) as u8,
            l: bits(descriptor, 53, 1) as u8,
            db: bits(descriptor, 54, 1) as u8,
            g: granularity,
            ..Default::default()
        })
    }

    /// Reads the operand of `lgdt` or `lidt`.
    fn table(&self, instruction: &Instruction) -> Result<kvm_dtable, Unsupported> {
        let address = self.address_of(instruction)?;
        let limit = self.memory.load(address, 2)? as u16;
        let base = self.memory.load(address + 2, u64::from(self.bitness() / 8))?;
        Ok(kvm_dtable { base, limit, ..Default::default() })
    }

    fn segment_register(&mut self, register: Register) -> Result<&mut kvm_segment, Unsupported> {
        match register {
            Register::SS => Ok(&mut self.sregs.ss),
            Register::DS => Ok(&mut self.sregs.ds),
            Register::ES => Ok(&mut self.sregs.es),
            Register::FS => Ok(&mut self.sregs.fs),
            Register::GS => Ok(&mut self.sregs.gs),
            _ => Err(Unsupported),
        }
    }

    fn control_register(&mut self, register: Register) -> Result<&mut u64, Unsupported> {
        match register {
            Register::CR0 => Ok(&mut self.sregs.cr0),
            Register::CR2 => Ok(&mut self.sregs.cr2),
            Register::CR3 => Ok(&mut self.sregs.cr3),
            Register::CR4 => Ok(&mut self.sregs.cr4),
            _ => Err(Unsupported),
        }
    }

    fn activate_long_mode(&mut self) {
        const PAGING: u64 = 1 << 31;
        const LONG_MODE_ENABLED: u64 = 1 << 8;
        const LONG_MODE_ACTIVE: u64 = 1 << 10;
        if self.sregs.cr0 & PAGING != 0 && self.sregs.efer & LONG_MODE_ENABLED != 0 {
            self.sregs.efer |= LONG_MODE_ACTIVE;
        }
    }

    fn set_edx_eax(&mut self, value: u64) {
        self.registers.set(EAX, value);
        self.registers.set(EDX, value >> 32);
    }

    fn answer_cpuid(&mut self) {
        let (function, index) = (self.registers.get(EAX) as u32, self.registers.get(ECX) as u32);
        let leaf = self.cpuid.iter().find(|leaf| {
            let has_index = leaf.flags & KVM_CPUID_FLAG_SIGNIFCANT_INDEX != 0;
            leaf.function == function && (!has_index || leaf.index == index)
        });
        let leaf = leaf.copied().unwrap_or_default();
        self.registers.set(EAX, leaf.eax.into());
        self.registers.set(EBX, leaf.ebx.into());
        self.registers.set(ECX, leaf.ecx.into());
        self.registers.set(EDX, leaf.edx.into());
    }
}

fn bits(value: u64, first: u32, count: u32) -> u64 {
    value >> first & ((1 << count) - 1)
}
