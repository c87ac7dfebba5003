//! Decodes the guest's instructions, and decides which of them may run natively.

use iced_x86::{
    CpuidFeature, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory,
    Mnemonic, OpAccess, OpKind, Register,
};

use crate::error::Unsupported;
use crate::memory::Memory;

/// What an instruction does with its memory operand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub bytes: u8,
    pub reads: bool,
    pub writes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Has no effect.
    Hint,
    /// Uses only registers.
    Plain,
    /// `lea`.
    Address,
    Access(Access),
    /// A direct jump.
    Jump,
    /// A conditional jump.
    Branch,
    Interpreted,
}

#[derive(Clone, Copy)]
pub struct Decoded {
    pub instruction: Instruction,
    pub kind: Kind,
}

pub fn decode(memory: &Memory, bitness: u32, rip: u64) -> Result<Decoded, Unsupported> {
    let mut bytes = [0; 15];
    memory.read(rip, &mut bytes)?;
    let instruction = Decoder::with_ip(bitness, &bytes, rip, DecoderOptions::NONE).decode();
    Ok(Decoded { instruction, kind: kind_of(&instruction) })
}

/// Builds the decoder's tables, which would otherwise add to the downtime of a migration.
pub fn prepare() {
    let _ = Decoder::new(64, &[], DecoderOptions::NONE);
}

fn kind_of(instruction: &Instruction) -> Kind {
    if instruction.is_jmp_short_or_near() {
        return Kind::Jump;
    }
    if instruction.is_jcc_short_or_near() {
        return Kind::Branch;
    }
    if matches!(instruction.mnemonic(), Mnemonic::Nop | Mnemonic::Pause | Mnemonic::Endbr64) {
        return Kind::Hint;
    }
    if !is_ordinary(instruction) {
        return Kind::Interpreted;
    }
    if instruction.mnemonic() == Mnemonic::Lea {
        return Kind::Address;
    }
    let Some(operand) = instruction.op_kinds().position(|kind| kind == OpKind::Memory) else {
        return Kind::Plain;
    };
    let bytes = instruction.memory_size().size() as u8;
    match InstructionInfoFactory::new().info(instruction).op_access(operand as u32) {
        OpAccess::NoMemAccess => Kind::Hint,
        OpAccess::Read | OpAccess::CondRead => {
            Kind::Access(Access { bytes, reads: true, writes: false })
        }
        OpAccess::Write => Kind::Access(Access { bytes, reads: false, writes: true }),
        _ => Kind::Access(Access { bytes, reads: true, writes: true }),
    }
}

/// Whether an instruction uses only general and XMM registers, the arithmetic flags and its memory operand.
fn is_ordinary(instruction: &Instruction) -> bool {
    use CpuidFeature::{CMOV, INTEL186, INTEL386, INTEL486, INTEL8086, SSE, SSE2, X64};

    if instruction.flow_control() != FlowControl::Next
        || instruction.is_privileged()
        || instruction.is_stack_instruction()
        || instruction.is_string_instruction()
        || matches!(instruction.segment_prefix(), Register::FS | Register::GS)
    {
        return false;
    }
    for operand in 0..instruction.op_count() {
        let register = instruction.op_register(operand);
        if instruction.op_kind(operand) == OpKind::Register
            && !register.is_gpr()
            && !register.is_xmm()
        {
            return false;
        }
    }
    match instruction.mnemonic() {
        // These use other state, or other memory.
        Mnemonic::Cld
        | Mnemonic::Std
        | Mnemonic::Ldmxcsr
        | Mnemonic::Xlatb
        | Mnemonic::Maskmovdqu => false,
        Mnemonic::Lss | Mnemonic::Lfs | Mnemonic::Lgs | Mnemonic::Sgdt | Mnemonic::Sidt => false,
        // A bit number in a register can reach beyond the operand.
        Mnemonic::Bt | Mnemonic::Btc | Mnemonic::Btr | Mnemonic::Bts => {
            instruction.op0_kind() == OpKind::Register || instruction.op1_kind() != OpKind::Register
        }
        // Compilers emit this for every CPU, since an older one takes it for `bsf`.
        Mnemonic::Tzcnt => true,
        _ => matches!(
            instruction.cpuid_features(),
            [INTEL8086 | INTEL186 | INTEL386 | INTEL486 | X64 | CMOV | SSE | SSE2]
        ),
    }
}
