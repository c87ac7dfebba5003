//! Interprets the instructions for the stack, calls and strings.

use iced_x86::Register::{RAX, RBP, RCX, RDI, RSI, RSP};
use iced_x86::{Code, Instruction, Mnemonic, OpKind};

use super::registers::DIRECTION_FLAG;
use super::{Cpu, Outcome};
use crate::error::Unsupported;

impl Cpu {
    pub(super) fn interpret(&mut self, instruction: &Instruction, answer: Option<u64>) -> Outcome {
        self.registers.rip = instruction.next_ip();
        let stack_bytes = u64::from(instruction.stack_pointer_increment().unsigned_abs());
        match instruction.mnemonic() {
            Mnemonic::Push => self.push(stack_bytes, self.operand(instruction, 0)?)?,
            Mnemonic::Pop if instruction.op0_register().is_gpr() => {
                let value = self.pop(stack_bytes)?;
                self.registers.set(instruction.op0_register(), value);
            }
            Mnemonic::Pushfq => self.push(8, self.registers.flags)?,
            Mnemonic::Popfq => self.registers.flags = self.pop(8)?,
            Mnemonic::Call if instruction.is_call_near() || instruction.is_call_near_indirect() => {
                let target = self.operand(instruction, 0)?;
                self.push(stack_bytes, self.registers.rip)?;
                self.registers.rip = target;
            }
            Mnemonic::Jmp if instruction.is_jmp_near_indirect() => {
                self.registers.rip = self.operand(instruction, 0)?;
            }
            Mnemonic::Ret if instruction.op_count() == 0 => {
                self.registers.rip = self.pop(stack_bytes)?
            }
            Mnemonic::Leave if instruction.code() == Code::Leaveq => {
                self.registers.set(RSP, self.registers.get(RBP));
                let frame = self.pop(8)?;
                self.registers.set(RBP, frame);
            }
            Mnemonic::Cld => self.registers.flags &= !DIRECTION_FLAG,
            Mnemonic::Std => self.registers.flags |= DIRECTION_FLAG,
            Mnemonic::In => self.port_in(instruction, answer)?,
            Mnemonic::Out => self.port_out(instruction)?,
            Mnemonic::Stosb | Mnemonic::Stosw | Mnemonic::Stosd | Mnemonic::Stosq => {
                self.store_string(instruction)?
            }
            // SSE has a `movsd` too.
            Mnemonic::Movsb | Mnemonic::Movsw | Mnemonic::Movsd | Mnemonic::Movsq
                if instruction.is_string_instruction() =>
            {
                self.move_string(instruction)?
            }
            _ => self.interpret_system(instruction)?,
        }
        Ok(())
    }

    /// The value of an operand: a general register, an integer in RAM, a branch's target or an immediate.
    pub(super) fn operand(
        &self,
        instruction: &Instruction,
        index: u32,
    ) -> Result<u64, Unsupported> {
        let register = instruction.op_register(index);
        let bytes = instruction.memory_size().size() as u64;
        match instruction.op_kind(index) {
            OpKind::Register if register.is_gpr() => Ok(self.registers.get(register)),
            OpKind::Memory if bytes <= 8 => self.memory.load(self.address_of(instruction)?, bytes),
            OpKind::NearBranch32 | OpKind::NearBranch64 => Ok(instruction.near_branch_target()),
            _ => Ok(instruction.try_immediate(index)?),
        }
    }

    pub(super) fn push(&mut self, bytes: u64, value: u64) -> Result<(), Unsupported> {
        self.registers.add(RSP, -(bytes as i64));
        self.memory.store(self.registers.get(RSP), bytes, value)
    }

    pub(super) fn pop(&mut self, bytes: u64) -> Result<u64, Unsupported> {
        let value = self.memory.load(self.registers.get(RSP), bytes)?;
        self.registers.add(RSP, bytes as i64);
        Ok(value)
    }

    fn store_string(&mut self, instruction: &Instruction) -> Result<(), Unsupported> {
        let (count, stride) = (self.take_count(instruction), self.stride(instruction));
        let value = self.registers.get(RAX);
        if stride == 1 && count > 0 {
            self.memory.fill(self.registers.get(RDI), count, value as u8)?;
            self.registers.add(RDI, count as i64);
            return Ok(());
        }
        for _ in 0..count {
            self.memory.store(self.registers.get(RDI), stride.unsigned_abs(), value)?;
            self.registers.add(RDI, stride);
        }
        Ok(())
    }

    fn move_string(&mut self, instruction: &Instruction) -> Result<(), Unsupported> {
        let (mut count, mut stride) = (self.take_count(instruction), self.stride(instruction));
        let bytes = count.checked_mul(stride.unsigned_abs()).ok_or(Unsupported)?;
        let distance = self.registers.get(RDI).wrapping_sub(self.registers.get(RSI));
        // Copy in one piece, unless the copy would read what it has written.
        if stride > 0 && count > 0 && distance >= bytes {
            (count, stride) = (1, bytes as i64);
        }
        for _ in 0..count {
            self.memory.copy(
                self.registers.get(RSI),
                self.registers.get(RDI),
                stride.unsigned_abs(),
            )?;
            self.registers.add(RSI, stride);
            self.registers.add(RDI, stride);
        }
        Ok(())
    }

    /// How often a string instruction repeats.
    fn take_count(&mut self, instruction: &Instruction) -> u64 {
        if !instruction.has_rep_prefix() {
            return 1;
        }
        let count = self.registers.get(RCX);
        self.registers.set(RCX, 0);
        count
    }

    fn stride(&self, instruction: &Instruction) -> i64 {
        let bytes = instruction.memory_size().size() as i64;
        if self.registers.flags & DIRECTION_FLAG == 0 { bytes } else { -bytes }
    }
}
