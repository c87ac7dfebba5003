//! A command, copied out of guest memory (AHCI 1.3, 4.2), and the action with which a device responds to it.

use vm_memory::{Bytes, GuestAddress};

use crate::GuestMemory;
use crate::devices::block::{Request, RequestKind};
use crate::devices::to_number;
use crate::devices::virtio::Piece;

/// Bits of the error register.
pub const ABORTED: u8 = 0x04;
pub const NOT_FOUND: u8 = 0x10;
pub const UNCORRECTABLE: u8 = 0x40;

const HEADER_BYTES: u64 = 32;
const PACKET: usize = 0x40;
const PRD_TABLE: u64 = 0x80;
const PRD_BYTES: u64 = 16;
const PRD_COUNT_MASK: u32 = (1 << 22) - 1;
const FIS_HOST_TO_DEVICE: u8 = 0x27;

/// How a command is executed.
pub enum Action {
    /// The command is already complete, with this value in the count register.
    Done(u8),
    /// These bytes are copied to the guest's buffer, as far as they fit.
    Reply(Vec<u8>),
    /// These requests are submitted to the disk, and may complete in any order.
    Submit(Vec<Request>),
}

impl Action {
    pub fn request(kind: RequestKind, data: Vec<Piece>, is_durable: bool) -> Self {
        Self::Submit(vec![Request { kind, data, is_durable }])
    }
}

/// Why a command fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The device rejects the command, with this value in its error register.
    Device(u8),
    /// The command's header, table or one of its buffers is outside guest memory.
    Memory,
}

/// The command in one slot of a command list.
pub struct Command<'a> {
    memory: &'a GuestMemory,
    table: u64,
    prd_count: u16,
    /// A register FIS, host to device (SATA 3.0, 10.3.4).
    fis: [u8; 16],
    /// The SCSI command of an ATAPI device.
    pub packet: [u8; 12],
}

/// The address of a slot's command header. A command list is aligned to its size, so this cannot overflow.
pub fn header_of(list: u64, slot: u8) -> u64 {
    list + u64::from(slot) * HEADER_BYTES
}

impl<'a> Command<'a> {
    pub fn read(memory: &'a GuestMemory, header: u64) -> Result<Self, Failure> {
        let header: [u8; 16] = read(memory, header)?;
        let table = to_number(&header[8..]) & !0x7f;
        let start: [u8; PACKET + 12] = read(memory, table)?;
        Ok(Self {
            memory,
            table,
            prd_count: to_number(&header[2..4]) as u16,
            fis: std::array::from_fn(|at| start[at]),
            packet: std::array::from_fn(|at| start[PACKET + at]),
        })
    }

    pub fn is_register_fis(&self) -> bool {
        self.fis[0] == FIS_HOST_TO_DEVICE
    }

    /// If the FIS writes the device control register instead of issuing a command, returns the register's new value.
    pub fn control(&self) -> Option<u8> {
        (self.fis[1] & 0x80 == 0).then_some(self.fis[15])
    }

    pub fn opcode(&self) -> u8 {
        self.fis[2]
    }

    pub fn features(&self) -> u16 {
        u16::from_le_bytes([self.fis[3], self.fis[11]])
    }

    pub fn lba(&self) -> u64 {
        to_number(&self.fis[4..7]) | to_number(&self.fis[8..11]) << 24
    }

    pub fn device(&self) -> u8 {
        self.fis[7]
    }

    pub fn count(&self) -> u16 {
        u16::from_le_bytes([self.fis[12], self.fis[13]])
    }

    /// The scatter list for the first `bytes` of the command's buffer. If the buffer is shorter, the list covers all of
    /// it. The addresses are checked only when they are used.
    fn pieces(&self, bytes: u64) -> Result<Vec<Piece>, Failure> {
        let (mut pieces, mut left) = (Vec::new(), bytes);
        for index in 0..u64::from(self.prd_count) {
            if left == 0 {
                break;
            }
            // The command table's start address is within guest memory, so adding the offset cannot overflow.
            let prd: [u8; 16] = read(self.memory, self.table + PRD_TABLE + index * PRD_BYTES)?;
            let len = u64::from(to_number(&prd[12..]) as u32 & PRD_COUNT_MASK) + 1;
            let len = len.min(left);
            pieces.push(Piece { address: GuestAddress(to_number(&prd[..8])), len: len as u32 });
            left -= len;
        }
        Ok(pieces)
    }

    /// The scatter list for a transfer of `bytes`, or `None` if the command's buffer is too short.
    pub fn buffer(&self, bytes: u64) -> Result<Option<Vec<Piece>>, Failure> {
        let pieces = self.pieces(bytes)?;
        let room: u64 = pieces.iter().map(|piece| u64::from(piece.len)).sum();
        Ok((room == bytes).then_some(pieces))
    }

    /// Copies `bytes` into the command's buffer, and returns how many fitted.
    pub fn scatter(&self, bytes: &[u8]) -> Result<u32, Failure> {
        let mut done = 0;
        for Piece { address, len } in self.pieces(bytes.len() as u64)? {
            let part = &bytes[done as usize..][..len as usize];
            self.memory.write_slice(part, address).map_err(|_| Failure::Memory)?;
            done += len;
        }
        Ok(done)
    }

    /// Fills `bytes` from the command's buffer.
    pub fn gather(&self, mut bytes: &mut [u8]) -> Result<(), Failure> {
        let pieces = self.buffer(bytes.len() as u64)?.ok_or(Failure::Device(ABORTED))?;
        for Piece { address, len } in pieces {
            let (part, rest) = bytes.split_at_mut(len as usize);
            self.memory.read_slice(part, address).map_err(|_| Failure::Memory)?;
            bytes = rest;
        }
        Ok(())
    }
}

fn read<const N: usize>(memory: &GuestMemory, address: u64) -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    memory.read_slice(&mut bytes, GuestAddress(address)).map_err(|_| Failure::Memory)?;
    Ok(bytes)
}
