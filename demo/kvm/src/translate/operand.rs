//! Rewrites the memory operands of instructions.

use iced_x86::{Code, CodeSize, Instruction, MemoryOperand, Register};

use crate::error::Unsupported;

/// A register that can hold the host's address of an instruction's operand. No instruction that runs natively uses
/// these implicitly, and they need no REX prefix, which would rule out AH.
pub fn free_pointer(instruction: &Instruction) -> Register {
    let used =
        [instruction.op0_register().full_register(), instruction.op1_register().full_register()];
    if used.contains(&Register::RSI) { Register::RDI } else { Register::RSI }
}

/// An instruction that puts the guest's address of the memory operand into `target`, and changes no flag.
pub fn load_address(
    instruction: &Instruction,
    target: Register,
) -> Result<Instruction, Unsupported> {
    let (base, index) = (instruction.memory_base(), instruction.memory_index());
    let displacement = instruction.memory_displacement64();
    if instruction.is_ip_rel_memory_operand() || (base == Register::None && index == Register::None)
    {
        return Ok(match target.size() {
            8 => Instruction::with2(Code::Mov_r64_imm64, target, displacement)?,
            _ => Instruction::with2(Code::Mov_r32_imm32, target, displacement as u32)?,
        });
    }
    let address = MemoryOperand::with_base_index_scale_displ_size(
        base,
        index,
        instruction.memory_index_scale(),
        displacement as i64,
        instruction.memory_displ_size(),
    );
    let code = if target.size() == 8 { Code::Lea_r64_m } else { Code::Lea_r32_m };
    Ok(Instruction::with2(code, target, address)?)
}

/// The same instruction, with `[pointer]` as its memory operand.
pub fn through(mut instruction: Instruction, pointer: Register) -> Instruction {
    // These forms take only an absolute address.
    instruction.set_code(match instruction.code() {
        Code::Mov_AL_moffs8 => Code::Mov_r8_rm8,
        Code::Mov_AX_moffs16 => Code::Mov_r16_rm16,
        Code::Mov_EAX_moffs32 => Code::Mov_r32_rm32,
        Code::Mov_RAX_moffs64 => Code::Mov_r64_rm64,
        Code::Mov_moffs8_AL => Code::Mov_rm8_r8,
        Code::Mov_moffs16_AX => Code::Mov_rm16_r16,
        Code::Mov_moffs32_EAX => Code::Mov_rm32_r32,
        Code::Mov_moffs64_RAX => Code::Mov_rm64_r64,
        code => code,
    });
    instruction.set_code_size(CodeSize::Code64);
    instruction.set_memory_base(pointer);
    instruction.set_memory_index(Register::None);
    instruction.set_memory_index_scale(1);
    instruction.set_memory_displacement64(0);
    instruction.set_memory_displ_size(0);
    instruction
}
