//! The executable memory of one vCPU: a page with its `Context`, and then the translations.

use iced_x86::{Code, Encoder, Instruction, MemoryOperand, Register};

use crate::error::{Errno, Unsupported};
use crate::mutex::Mutex;
use crate::sys::Mapping;

const BYTES: usize = 8 << 20;
const CONTEXT_BYTES: usize = 4096;
/// How many VMs a jailed process can have at once.
const RESERVED: usize = 8;

static UNUSED: Mutex<Vec<Mapping>> = Mutex::new(Vec::new());

/// Maps buffers in advance. The VMM opens `/dev/kvm` before it enters its jail, which forbids new executable memory.
pub fn reserve_buffers() -> Result<(), Errno> {
    let mut unused = UNUSED.lock();
    while unused.len() < RESERVED {
        unused.push(Mapping::executable(BYTES)?);
    }
    Ok(())
}

/// The variables of translated code. It has no free register, so it reaches them relative to RIP.
pub struct Context {
    /// The guest's arithmetic flags, as `lahf; seto al` leaves them in AX.
    pub flags: u64,
    /// How many more blocks may run.
    pub budget: i64,

    /// The selected slot: its guest address, the offsets at which any operand fits, its memory and its dirty marks.
    pub slot_start: u64,
    pub slot_span: u64,
    pub slot_host: u64,
    pub slot_marks: u64,

    /// What an entry passes in: the guest's `Registers`, the code to run, and the operand of a single instruction.
    pub registers: u64,
    pub target: u64,
    pub operand: u64,
    /// What an exit passes out: a number that its translation chose.
    pub exit: u64,

    pub host_rsp: u64,
    pub saved_rax: u64,
    pub saved_pointer: u64,
    /// The offset of the present write in its slot, and the address of its dirty mark.
    pub offset: u64,
    pub mark: u64,
}

/// The address of translated code.
#[derive(Clone, Copy)]
pub struct Label(pub u64);

/// A jump whose target can be changed. It is known by the offset of its end.
#[derive(Clone, Copy)]
pub struct Jump(usize);

pub struct Buffer {
    /// `None` only during the drop.
    mapping: Option<Mapping>,
    start: u64,
    used: usize,
    encoder: Encoder,
}

impl Buffer {
    pub fn new() -> Result<Self, Errno> {
        let reserved = UNUSED.lock().pop();
        let mapping = match reserved {
            Some(mapping) => mapping,
            None => Mapping::executable(BYTES)?,
        };
        let start = mapping.start() as u64;
        Ok(Self { mapping: Some(mapping), start, used: CONTEXT_BYTES, encoder: Encoder::new(64) })
    }

    pub fn context(&mut self) -> &mut Context {
        // SAFETY: the first page holds only the context, which consists of integers.
        unsafe { &mut *(self.start as *mut Context) }
    }

    /// The field at this offset of the context.
    pub fn field(&self, offset: usize) -> MemoryOperand {
        MemoryOperand::with_base_displ(Register::RIP, self.start as i64 + offset as i64)
    }

    pub fn here(&self) -> Label {
        Label(self.start + self.used as u64)
    }

    pub fn free_bytes(&self) -> usize {
        BYTES - self.used
    }

    /// Discards the code from this label on.
    pub fn truncate(&mut self, end: Label) {
        self.used = (end.0 - self.start) as usize;
    }

    pub fn emit(&mut self, instruction: Instruction) -> Result<(), Unsupported> {
        let encoded = self.encoder.encode(&instruction, self.here().0);
        let mut bytes = self.encoder.take_buffer();
        encoded?;
        self.write(self.used, &bytes);
        self.used += bytes.len();
        bytes.clear();
        self.encoder.set_buffer(bytes);
        Ok(())
    }

    /// Emits a jump with a 32-bit displacement, which `aim` must complete.
    pub fn jump(&mut self, code: Code) -> Result<Jump, Unsupported> {
        self.emit(Instruction::with_branch(code, self.here().0)?)?;
        Ok(Jump(self.used))
    }

    pub fn aim(&mut self, Jump(end): Jump, target: Label) {
        let displacement = target.0.wrapping_sub(self.start + end as u64) as u32;
        self.write(end - 4, &displacement.to_le_bytes());
    }

    /// `op register, [field]`.
    pub fn load(&mut self, op: Code, register: Register, field: usize) -> Result<(), Unsupported> {
        self.emit(Instruction::with2(op, register, self.field(field))?)
    }

    pub fn get(&mut self, register: Register, field: usize) -> Result<(), Unsupported> {
        self.load(Code::Mov_r64_rm64, register, field)
    }

    pub fn put(&mut self, field: usize, register: Register) -> Result<(), Unsupported> {
        self.emit(Instruction::with2(Code::Mov_rm64_r64, self.field(field), register)?)
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        assert!(offset >= CONTEXT_BYTES && offset + bytes.len() <= BYTES);
        // SAFETY: the range is mapped, and no translation runs while the buffer is borrowed.
        unsafe { (self.start as *mut u8).add(offset).copy_from(bytes.as_ptr(), bytes.len()) };
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        UNUSED.lock().extend(self.mapping.take());
    }
}
