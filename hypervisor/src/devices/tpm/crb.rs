//! The registers of the Command Response Buffer interface, for locality 0 (TCG PC Client Platform TPM Profile
//! Specification for TPM 2.0).
//!
//! The guest puts a command into the buffer and sets `START`. It then polls until that bit clears, and reads the
//! response from the same buffer. There is no interrupt and no DMA.

use std::ops::Range;

use super::saved::CrbV1;
use crate::devices::StateError;

/// The guest-physical addresses of the registers and the buffer.
pub const MEMORY: Range<u64> = 0xfed4_0000..0xfed4_1000;
/// The address of the control area, which the ACPI table reports to the guest.
pub const CONTROL_AREA: u64 = MEMORY.start + REQUEST;
/// The longest command or response.
pub const BUFFER_BYTES: usize = (MEMORY.end - MEMORY.start - BUFFER) as usize;
/// The size of a command or response header: a tag, a size, and a command or response code.
pub const HEADER_BYTES: usize = 10;

pub const LOCALITY_STATE: u64 = 0x00;
pub const LOCALITY_CONTROL: u64 = 0x08;
pub const LOCALITY_STATUS: u64 = 0x0c;
pub const INTERFACE_ID: u64 = 0x30;
const DEVICE_ID: u64 = 0x34;
pub const REQUEST: u64 = 0x40;
pub const STATUS: u64 = 0x44;
pub const CANCEL: u64 = 0x48;
pub const START: u64 = 0x4c;
pub const COMMAND_SIZE: u64 = 0x58;
pub const COMMAND_ADDRESS: u64 = 0x5c;
pub const RESPONSE_SIZE: u64 = 0x64;
pub const RESPONSE_ADDRESS: u64 = 0x68;
pub const BUFFER: u64 = 0x80;

/// The registers are valid, and no dynamic root of trust has been established.
const VALID_AND_NOT_ESTABLISHED: u32 = 1 << 7 | 1;
/// The interface ID. It says that CRB version 1 is supported, selected and active, with transfers of up to 64 bytes.
const ONLY_CRB: u32 = 1 | 1 << 4 | 3 << 11 | 1 << 14 | 1 << 17;
/// The value of the device ID register: device ID 1, and the vendor ID of IBM, which is the vendor that swtpm reports.
const IBM_DEVICE: u32 = 0x0001_1014;

const TPM_ST_NO_SESSIONS: u16 = 0x8001;
const TPM_ST_SESSIONS: u16 = 0x8002;
pub const TPM_RC_BAD_TAG: u32 = 0x01e;
pub const TPM_RC_FAILURE: u32 = 0x101;
pub const TPM_RC_COMMAND_SIZE: u32 = 0x142;

/// The size field of a command or response header, if a message of that size fits the buffer.
pub fn size_in(header: &[u8]) -> Option<usize> {
    let size = u32::from_be_bytes(header.get(2..6)?.try_into().ok()?) as usize;
    (HEADER_BYTES..=BUFFER_BYTES).contains(&size).then_some(size)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crb(CrbV1);

impl Default for Crb {
    fn default() -> Self {
        Self(CrbV1 {
            is_assigned: false,
            is_idle: true,
            is_cancelled: false,
            is_started: false,
            has_failed: false,
            buffer: vec![0; BUFFER_BYTES],
        })
    }
}

impl Crb {
    pub fn save(&self) -> CrbV1 {
        self.0.clone()
    }

    pub fn restored(saved: &CrbV1) -> Result<Self, StateError> {
        if saved.buffer.len() != BUFFER_BYTES {
            return Err(StateError::TpmBuffer {
                saved: saved.buffer.len(),
                expected: BUFFER_BYTES,
            });
        }
        let crb = Self(saved.clone());
        if saved.is_started && crb.check_command().is_err() {
            Err(StateError::Malformed("its command in flight is malformed"))
        } else {
            Ok(crb)
        }
    }

    pub fn read(&self, offset: u64, data: &mut [u8]) {
        for (index, byte) in (0..).zip(data) {
            let at = offset.saturating_add(index);
            *byte = match at.checked_sub(BUFFER) {
                Some(at) => self.0.buffer.get(at as usize).copied().unwrap_or(0xff),
                None => self.register(at & !3).to_le_bytes()[at as usize & 3],
            };
        }
    }

    fn register(&self, offset: u64) -> u32 {
        let state = &self.0;
        match offset {
            LOCALITY_STATE => VALID_AND_NOT_ESTABLISHED | u32::from(state.is_assigned) << 1,
            LOCALITY_STATUS => state.is_assigned.into(),
            INTERFACE_ID => ONLY_CRB,
            DEVICE_ID => IBM_DEVICE,
            STATUS => u32::from(state.has_failed) | u32::from(state.is_idle) << 1,
            CANCEL => state.is_cancelled.into(),
            START => state.is_started.into(),
            COMMAND_SIZE | RESPONSE_SIZE => BUFFER_BYTES as u32,
            COMMAND_ADDRESS | RESPONSE_ADDRESS => (MEMORY.start + BUFFER) as u32,
            _ => 0,
        }
    }

    /// Handles a register write. A command may start even if the guest has not requested the locality or left the idle
    /// state, because SeaBIOS does not send `cmdReady`.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let state = &mut self.0;
        let Some(bits) = data.first().map(|byte| byte & 0b11) else { return };
        match (offset, bits) {
            (LOCALITY_CONTROL, 1 | 2) => state.is_assigned = bits == 1,
            (REQUEST, 1 | 2) => state.is_idle = bits == 2,
            // Only record the request to cancel. swtpm cannot abort a command, and the specification allows the command
            // to complete.
            (CANCEL, _) => state.is_cancelled = bits == 1,
            _ if state.is_started => {}
            (START, 1) => match self.check_command() {
                Ok(_) => self.0.is_started = true,
                Err(code) => self.refuse(code),
            },
            (BUFFER.., _) => {
                let rest = state.buffer.iter_mut().skip((offset - BUFFER) as usize);
                rest.zip(data).for_each(|(to, from)| *to = *from);
            }
            _ => {}
        }
    }

    /// The command that the guest is waiting for.
    pub fn command(&self) -> Option<&[u8]> {
        if self.0.is_started { self.check_command().ok() } else { None }
    }

    /// Validates the command's size and tag. swtpm would wait for the rest of a truncated command, and would treat an
    /// unknown tag as a prefix that selects a locality.
    fn check_command(&self) -> Result<&[u8], u32> {
        let buffer = &self.0.buffer;
        match u16::from_be_bytes([buffer[0], buffer[1]]) {
            _ if self.0.has_failed => Err(TPM_RC_FAILURE),
            TPM_ST_NO_SESSIONS | TPM_ST_SESSIONS => {
                size_in(buffer).map(|size| &buffer[..size]).ok_or(TPM_RC_COMMAND_SIZE)
            }
            _ => Err(TPM_RC_BAD_TAG),
        }
    }

    pub fn complete(&mut self, response: &[u8]) {
        self.0.buffer.fill(0);
        self.0.buffer.iter_mut().zip(response).for_each(|(to, from)| *to = *from);
        self.0.is_started = false;
    }

    /// Fails this command and all later ones.
    pub fn fail(&mut self) {
        self.0.has_failed = true;
        self.refuse(TPM_RC_FAILURE);
    }

    fn refuse(&mut self, code: u32) {
        let size = (HEADER_BYTES as u32).to_be_bytes();
        self.complete(
            &[&TPM_ST_NO_SESSIONS.to_be_bytes()[..], &size, &code.to_be_bytes()].concat(),
        );
    }
}
