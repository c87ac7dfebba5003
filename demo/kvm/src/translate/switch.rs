//! Switches between Rust and translated code, which keeps the guest's registers and flags in the host's.

use std::mem::offset_of;

use iced_x86::Register::{self, AL, R12, R13, R14, R15, RAX, RBP, RBX, RCX, RSP, XMM0};
use iced_x86::{Code, Instruction, MemoryOperand};

use super::buffer::{Buffer, Context, Label};
use crate::cpu::registers::Registers;
use crate::error::Unsupported;
use crate::sys::BlockedSignals;

const CALLEE_SAVED: [Register; 6] = [RBX, RBP, R12, R13, R14, R15];
/// SF, ZF, AF, PF and CF.
const LAHF_FLAGS: u64 = 0xd5;
const OVERFLOW_BIT: u32 = 11;

#[derive(Clone, Copy)]
pub struct Switch {
    enter: Label,
    leave: Label,
}

impl Switch {
    pub fn emit(buffer: &mut Buffer) -> Result<Self, Unsupported> {
        Ok(Self { enter: emit_enter(buffer)?, leave: emit_leave(buffer)? })
    }

    /// Emits a return to Rust, at which `run` returns `number`.
    pub fn emit_exit(self, buffer: &mut Buffer, number: usize) -> Result<(), Unsupported> {
        let exit = buffer.field(offset_of!(Context, exit));
        buffer.emit(Instruction::with2(Code::Mov_rm64_imm32, exit, number as i32)?)?;
        buffer.emit(Instruction::with_branch(Code::Jmp_rel32_64, self.leave.0)?)
    }

    /// Runs code until it exits. RSP is the guest's meanwhile, so no signal handler may run.
    ///
    /// # Safety
    /// `code` must be a complete translation in `buffer`, and the memory that the context names must be valid.
    pub unsafe fn run(
        self,
        buffer: &mut Buffer,
        code: Label,
        registers: &mut Registers,
        _: &BlockedSignals,
    ) -> usize {
        let context = buffer.context();
        context.flags = (registers.flags & LAHF_FLAGS) << 8 | (registers.flags >> OVERFLOW_BIT & 1);
        context.registers = std::ptr::from_mut(registers) as u64;
        context.target = code.0;
        // SAFETY: `emit_enter` and `emit_leave` together keep the calling convention.
        unsafe {
            std::mem::transmute::<*const u8, extern "sysv64" fn()>(self.enter.0 as *const u8)()
        };
        let context = buffer.context();
        registers.flags &= !(LAHF_FLAGS | 1 << OVERFLOW_BIT);
        registers.flags |= (context.flags >> 8 & LAHF_FLAGS) | (context.flags & 1) << OVERFLOW_BIT;
        context.exit as usize
    }
}

/// Saves the flags and RAX. Both may then change until `restore_flags`.
pub fn save_flags(buffer: &mut Buffer) -> Result<(), Unsupported> {
    buffer.put(offset_of!(Context, saved_rax), RAX)?;
    buffer.emit(Instruction::with(Code::Lahf))?;
    buffer.emit(Instruction::with1(Code::Seto_rm8, AL)?)?;
    buffer.put(offset_of!(Context, flags), RAX)
}

pub fn restore_flags(buffer: &mut Buffer) -> Result<(), Unsupported> {
    buffer.get(RAX, offset_of!(Context, flags))?;
    // This overflows exactly if AL is 1.
    buffer.emit(Instruction::with2(Code::Add_AL_imm8, AL, 0x7f)?)?;
    buffer.emit(Instruction::with(Code::Sahf))?;
    buffer.get(RAX, offset_of!(Context, saved_rax))
}

/// A general register in the `Registers` at which RAX points.
fn general(number: u32) -> MemoryOperand {
    MemoryOperand::with_base_displ(
        RAX,
        offset_of!(Registers, general) as i64 + 8 * i64::from(number),
    )
}

fn xmm(number: u32) -> MemoryOperand {
    MemoryOperand::with_base_displ(RAX, offset_of!(Registers, xmm) as i64 + 16 * i64::from(number))
}

fn emit_enter(buffer: &mut Buffer) -> Result<Label, Unsupported> {
    let start = buffer.here();
    for register in CALLEE_SAVED {
        buffer.emit(Instruction::with1(Code::Push_r64, register)?)?;
    }
    buffer.put(offset_of!(Context, host_rsp), RSP)?;
    restore_flags(buffer)?;
    buffer.get(RAX, offset_of!(Context, registers))?;
    // RAX comes last.
    for number in (0..16).rev() {
        buffer.emit(Instruction::with2(Code::Movups_xmm_xmmm128, XMM0 + number, xmm(number))?)?;
        buffer.emit(Instruction::with2(Code::Mov_r64_rm64, RAX + number, general(number))?)?;
    }
    buffer.emit(Instruction::with1(Code::Jmp_rm64, buffer.field(offset_of!(Context, target)))?)?;
    Ok(start)
}

fn emit_leave(buffer: &mut Buffer) -> Result<Label, Unsupported> {
    let start = buffer.here();
    save_flags(buffer)?;
    buffer.get(RAX, offset_of!(Context, registers))?;
    for number in 0..16 {
        buffer.emit(Instruction::with2(Code::Movups_xmmm128_xmm, xmm(number), XMM0 + number)?)?;
        buffer.emit(Instruction::with2(Code::Mov_rm64_r64, general(number), RAX + number)?)?;
    }
    buffer.get(RCX, offset_of!(Context, saved_rax))?;
    buffer.emit(Instruction::with2(Code::Mov_rm64_r64, general(0), RCX)?)?;
    buffer.get(RSP, offset_of!(Context, host_rsp))?;
    for register in CALLEE_SAVED.into_iter().rev() {
        buffer.emit(Instruction::with1(Code::Pop_r64, register)?)?;
    }
    buffer.emit(Instruction::with(Code::Retnq))?;
    Ok(start)
}
