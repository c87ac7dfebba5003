//! Translates a block: the instructions up to a jump, or up to one that is interpreted.

use std::mem::offset_of;

use iced_x86::{Code, Instruction, MemoryOperand, Register, RflagsBits};

use super::buffer::{Buffer, Context, Jump, Label};
use super::decode::{Access, Decoded, Kind};
use super::switch::{Switch, restore_flags, save_flags};
use super::{Exit, Stop, operand};
use crate::error::Unsupported;
use crate::memory::PAGE_BYTES;

const ARITHMETIC_FLAGS: u32 = RflagsBits::OF
    | RflagsBits::SF
    | RflagsBits::ZF
    | RflagsBits::AF
    | RflagsBits::CF
    | RflagsBits::PF;

/// A way out of the block. Its code follows the block, and first undoes what a check has changed.
struct SideExit {
    jump: Jump,
    exit: Exit,
    has_saved_flags: bool,
    saved_pointer: Option<Register>,
}

struct Block<'a> {
    buffer: &'a mut Buffer,
    side_exits: Vec<SideExit>,
}

/// Emits a block, and adds its exits to `exits`. It returns to Rust with the index of one of them.
pub fn translate(
    buffer: &mut Buffer,
    switch: Switch,
    instructions: &[Decoded],
    exits: &mut Vec<Exit>,
) -> Result<Label, Unsupported> {
    let (Some(first), Some(last)) = (instructions.first(), instructions.last()) else {
        return Err(Unsupported);
    };
    let start = buffer.here();
    let needs_flags = needs_flags(instructions);
    let mut block = Block { buffer, side_exits: Vec::new() };
    block.spend_budget(first.instruction.ip(), needs_flags[0])?;
    for (decoded, needs_flags) in instructions.iter().zip(needs_flags) {
        block.instruction(decoded, needs_flags)?;
    }
    if !matches!(last.kind, Kind::Jump | Kind::Interpreted) {
        block.branch(Code::Jmp_rel32_64, last.instruction.next_ip())?;
    }
    for side in block.side_exits {
        buffer.aim(side.jump, buffer.here());
        if side.has_saved_flags {
            restore_flags(buffer)?;
        }
        if let Some(pointer) = side.saved_pointer {
            buffer.get(pointer, offset_of!(Context, saved_pointer))?;
        }
        switch.emit_exit(buffer, exits.len())?;
        exits.push(side.exit);
    }
    Ok(start)
}

/// Emits one instruction, whose memory operand is at `Context::operand`.
pub fn translate_one(
    buffer: &mut Buffer,
    switch: Switch,
    instruction: Instruction,
) -> Result<Label, Unsupported> {
    let (start, pointer) = (buffer.here(), operand::free_pointer(&instruction));
    buffer.put(offset_of!(Context, saved_pointer), pointer)?;
    buffer.get(pointer, offset_of!(Context, operand))?;
    buffer.emit(operand::through(instruction, pointer))?;
    buffer.get(pointer, offset_of!(Context, saved_pointer))?;
    switch.emit_exit(buffer, 0)?;
    Ok(start)
}

/// For each instruction, whether the flags from before it may still be read. Saving them is the dearest part of a check.
fn needs_flags(instructions: &[Decoded]) -> Vec<bool> {
    let mut needs = vec![true; instructions.len()];
    let mut live = ARITHMETIC_FLAGS;
    for (index, Decoded { instruction, kind }) in instructions.iter().enumerate().rev() {
        // A shift by CL changes no flag if CL is zero.
        let may_shift_by_cl = instruction.op1_register() == Register::CL
            || instruction.op2_register() == Register::CL;
        if matches!(kind, Kind::Jump | Kind::Branch | Kind::Interpreted) {
            live = ARITHMETIC_FLAGS;
        } else if !may_shift_by_cl {
            live &= !instruction.rflags_modified();
        }
        live |= instruction.rflags_read();
        needs[index] = live != 0;
    }
    needs
}

impl Block<'_> {
    /// Blocks jump straight to each other, so this is what makes every loop return to Rust.
    fn spend_budget(&mut self, rip: u64, needs_flags: bool) -> Result<(), Unsupported> {
        if needs_flags {
            save_flags(self.buffer)?;
        }
        let budget = self.buffer.field(offset_of!(Context, budget));
        self.buffer.emit(Instruction::with1(Code::Dec_rm64, budget)?)?;
        let exit = Exit::Stop { rip, reason: Stop::BudgetSpent };
        self.side_exit(Code::Jl_rel32_64, exit, needs_flags, None)?;
        if needs_flags {
            restore_flags(self.buffer)?;
        }
        Ok(())
    }

    fn instruction(&mut self, decoded: &Decoded, needs_flags: bool) -> Result<(), Unsupported> {
        let instruction = decoded.instruction;
        match decoded.kind {
            Kind::Hint => Ok(()),
            Kind::Plain => self.buffer.emit(instruction),
            Kind::Address => {
                self.buffer.emit(operand::load_address(&instruction, instruction.op0_register())?)
            }
            Kind::Access(access) => self.access(instruction, access, needs_flags),
            Kind::Jump | Kind::Branch => {
                self.branch(instruction.code().as_near_branch(), instruction.near_branch_target())
            }
            Kind::Interpreted => {
                let exit = Exit::Stop { rip: instruction.ip(), reason: Stop::Step };
                self.side_exit(Code::Jmp_rel32_64, exit, false, None)
            }
        }
    }

    fn branch(&mut self, code: Code, rip: u64) -> Result<(), Unsupported> {
        let jump = self.buffer.jump(code)?;
        let exit = Exit::Branch { rip, jump };
        self.side_exits.push(SideExit { jump, exit, has_saved_flags: false, saved_pointer: None });
        Ok(())
    }

    fn side_exit(
        &mut self,
        code: Code,
        exit: Exit,
        has_saved_flags: bool,
        saved_pointer: Option<Register>,
    ) -> Result<(), Unsupported> {
        let jump = self.buffer.jump(code)?;
        self.side_exits.push(SideExit { jump, exit, has_saved_flags, saved_pointer });
        Ok(())
    }

    /// An access within the selected slot runs here. Any other exits, and so does a write across two pages.
    fn access(
        &mut self,
        instruction: Instruction,
        access: Access,
        needs_flags: bool,
    ) -> Result<(), Unsupported> {
        let pointer = operand::free_pointer(&instruction);
        let step = Exit::Stop { rip: instruction.ip(), reason: Stop::Step };
        self.buffer.put(offset_of!(Context, saved_pointer), pointer)?;
        self.buffer.emit(operand::load_address(&instruction, pointer)?)?;
        if needs_flags {
            save_flags(self.buffer)?;
        }
        self.buffer.load(Code::Sub_r64_rm64, pointer, offset_of!(Context, slot_start))?;
        self.buffer.load(Code::Cmp_r64_rm64, pointer, offset_of!(Context, slot_span))?;
        self.side_exit(Code::Jae_rel32_64, step, needs_flags, Some(pointer))?;
        if access.writes {
            let last_offset = PAGE_BYTES as i32 - i32::from(access.bytes);
            self.buffer.put(offset_of!(Context, offset), pointer)?;
            self.buffer.emit(Instruction::with2(
                Code::And_rm64_imm32,
                pointer,
                PAGE_BYTES as i32 - 1,
            )?)?;
            self.buffer.emit(Instruction::with2(Code::Cmp_rm64_imm32, pointer, last_offset)?)?;
            self.side_exit(Code::Ja_rel32_64, step, needs_flags, Some(pointer))?;
            // Find the dirty mark now, since the flags must not change after the instruction.
            self.buffer.get(pointer, offset_of!(Context, offset))?;
            self.buffer.emit(Instruction::with2(
                Code::Shr_rm64_imm8,
                pointer,
                PAGE_BYTES.ilog2(),
            )?)?;
            self.buffer.load(Code::Add_r64_rm64, pointer, offset_of!(Context, slot_marks))?;
            self.buffer.put(offset_of!(Context, mark), pointer)?;
            self.buffer.get(pointer, offset_of!(Context, offset))?;
        }
        self.buffer.load(Code::Add_r64_rm64, pointer, offset_of!(Context, slot_host))?;
        if needs_flags {
            restore_flags(self.buffer)?;
        }
        self.buffer.emit(operand::through(instruction, pointer))?;
        if access.writes {
            self.buffer.get(pointer, offset_of!(Context, mark))?;
            self.buffer.emit(Instruction::with2(
                Code::Mov_rm8_imm8,
                MemoryOperand::with_base(pointer),
                1,
            )?)?;
        }
        self.buffer.get(pointer, offset_of!(Context, saved_pointer))
    }
}
