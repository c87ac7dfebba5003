//! Translates the guest's code to code that runs in this process.
//!
//! Ordinary instructions are copied. Only a memory operand is rewritten: it is checked against one memory slot, moved
//! to that slot's place in this process, and marked in the dirty log.

mod block;
mod buffer;
mod decode;
mod operand;
mod switch;

use std::num::NonZeroU32;
use std::sync::Arc;

pub use self::buffer::reserve_buffers;
use self::buffer::{Buffer, Jump, Label};
pub use self::decode::{Access, Decoded, Kind};
use self::switch::Switch;
use crate::cpu::registers::Registers;
use crate::error::{Errno, Unsupported};
use crate::guest::IMAGE;
use crate::memory::Memory;
use crate::sys::BlockedSignals;

const BLOCK_INSTRUCTIONS_MAX: usize = 32;
/// More than the translation of a block can take.
const BLOCK_BYTES_MAX: usize = 64 << 10;
const OPERAND_BYTES_MAX: u64 = 16;
/// How many blocks run before the vCPU looks up.
const BUDGET: i64 = 10_000;

/// Why translated code has stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    BudgetSpent,
    /// The caller must execute the next instruction.
    Step,
}

#[derive(Clone, Copy)]
enum Exit {
    /// A jump that is not linked to its target's translation yet.
    Branch {
        rip: u64,
        jump: Jump,
    },
    Stop {
        rip: u64,
        reason: Stop,
    },
}

/// What is known about the instruction at one address.
struct Entry {
    decoded: Decoded,
    /// The block that begins here.
    block: Option<Label>,
    /// The instruction alone, for `run_one`.
    single: Option<Label>,
}

pub struct Translator {
    buffer: Buffer,
    switch: Switch,
    first_block: Label,
    memory: Arc<Memory>,
    bitness: u32,
    /// For each address of the guest's image, the number of its entry, counted from 1.
    numbers: Vec<Option<NonZeroU32>>,
    entries: Vec<Entry>,
    exits: Vec<Exit>,
}

impl Translator {
    pub fn new() -> Result<Self, Errno> {
        decode::prepare();
        let mut buffer = Buffer::new()?;
        buffer.context().slot_span = 0;
        let switch = Switch::emit(&mut buffer).map_err(|_| Errno::INVALID)?;
        Ok(Self {
            first_block: buffer.here(),
            buffer,
            switch,
            memory: Arc::default(),
            bitness: 64,
            numbers: vec![None; (IMAGE.end - IMAGE.start) as usize],
            entries: Vec::new(),
            exits: Vec::new(),
        })
    }

    /// Discards all translations.
    pub fn forget(&mut self) {
        for entry in self.entries.drain(..) {
            self.numbers[(entry.decoded.instruction.ip() - IMAGE.start) as usize] = None;
        }
        self.exits.clear();
        self.buffer.truncate(self.first_block);
    }

    pub fn set_bitness(&mut self, bitness: u32) {
        if bitness != self.bitness {
            self.bitness = bitness;
            self.forget();
        }
    }

    pub fn set_memory(&mut self, memory: &Arc<Memory>) {
        if !Arc::ptr_eq(memory, &self.memory) {
            self.buffer.context().slot_span = 0;
            self.memory = Arc::clone(memory);
        }
    }

    /// Lets translations reach the slot at this address, if it is writable, instead of the last one.
    pub fn select_slot(&mut self, address: u64) {
        if let Some(slot) = self.memory.slot_of(address, 1)
            && slot.is_writable()
        {
            let context = self.buffer.context();
            context.slot_start = slot.start();
            context.slot_span = slot.bytes() - OPERAND_BYTES_MAX;
            context.slot_host = slot.host(slot.start()) as u64;
            context.slot_marks = slot.marks().as_ptr() as u64;
        }
    }

    pub fn refill_budget(&mut self) {
        self.buffer.context().budget = BUDGET;
    }

    pub fn decoded(&mut self, rip: u64) -> Result<Decoded, Unsupported> {
        Ok(self.entry(rip)?.decoded)
    }

    /// Runs the guest for as long as translations can.
    pub fn run(
        &mut self,
        registers: &mut Registers,
        signals: &BlockedSignals,
    ) -> Result<Stop, Unsupported> {
        if self.entry(registers.rip)?.decoded.kind == Kind::Interpreted {
            return Ok(Stop::Step);
        }
        let mut unlinked = None;
        loop {
            if self.buffer.free_bytes() < BLOCK_BYTES_MAX {
                self.forget();
                unlinked = None;
            }
            let block = self.block(registers.rip)?;
            if let Some(jump) = unlinked {
                self.buffer.aim(jump, block);
            }
            // SAFETY: the block is complete, and the selected slot is one of `self.memory`.
            let exit = unsafe { self.switch.run(&mut self.buffer, block, registers, signals) };
            match self.exits[exit] {
                Exit::Branch { rip, jump } => {
                    registers.rip = rip;
                    unlinked = Some(jump);
                }
                Exit::Stop { rip, reason } => {
                    registers.rip = rip;
                    return Ok(reason);
                }
            }
        }
    }

    /// Runs the next instruction, with its memory operand at `operand`.
    ///
    /// # Safety
    /// The instruction must be a `Kind::Access`, and `operand` must be valid for that access.
    pub unsafe fn run_one(
        &mut self,
        registers: &mut Registers,
        operand: *mut u8,
        signals: &BlockedSignals,
    ) -> Result<(), Unsupported> {
        let entry = self.entry(registers.rip)?;
        let instruction = entry.decoded.instruction;
        let code = match entry.single {
            Some(code) => code,
            None => block::translate_one(&mut self.buffer, self.switch, instruction)?,
        };
        self.entry(registers.rip)?.single = Some(code);
        self.buffer.context().operand = operand as u64;
        // SAFETY: the code is complete, and reaches no memory but the caller's operand.
        unsafe { self.switch.run(&mut self.buffer, code, registers, signals) };
        registers.rip = instruction.next_ip();
        Ok(())
    }

    fn entry(&mut self, rip: u64) -> Result<&mut Entry, Unsupported> {
        let number =
            self.numbers.get_mut(rip.wrapping_sub(IMAGE.start) as usize).ok_or(Unsupported)?;
        if number.is_none() {
            let decoded = decode::decode(&self.memory, self.bitness, rip)?;
            self.entries.push(Entry { decoded, block: None, single: None });
            *number = NonZeroU32::new(self.entries.len() as u32);
        }
        Ok(&mut self.entries[number.ok_or(Unsupported)?.get() as usize - 1])
    }

    fn block(&mut self, start: u64) -> Result<Label, Unsupported> {
        if let Some(block) = self.entry(start)?.block {
            return Ok(block);
        }
        let (mut instructions, mut rip) = (Vec::new(), start);
        while instructions.len() < BLOCK_INSTRUCTIONS_MAX {
            let decoded = self.decoded(rip)?;
            instructions.push(decoded);
            if matches!(decoded.kind, Kind::Jump | Kind::Interpreted) {
                break;
            }
            rip = decoded.instruction.next_ip();
        }
        let block =
            block::translate(&mut self.buffer, self.switch, &instructions, &mut self.exits)?;
        self.entry(start)?.block = Some(block);
        Ok(block)
    }
}
