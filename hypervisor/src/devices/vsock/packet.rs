//! The vsock packet header (virtio 1.2, 5.10.6). No I/O.

pub const HEADER_BYTES: usize = 44;

/// The context IDs of the two sides. All guests have the same CID, because only their own VMM sees it.
pub const HOST_CID: u64 = 2;
pub const GUEST_CID: u64 = 3;

/// The socket type of a stream, which is the only type that this device supports.
pub const STREAM: u16 = 1;

/// The packet operations.
pub mod op {
    pub const REQUEST: u16 = 1;
    pub const RESPONSE: u16 = 2;
    pub const RESET: u16 = 3;
    pub const SHUTDOWN: u16 = 4;
    pub const DATA: u16 = 5;
    pub const CREDIT_UPDATE: u16 = 6;
    pub const CREDIT_REQUEST: u16 = 7;
}

/// The flags of `SHUTDOWN`: the sender will not receive, or not send, any more data.
pub const NO_RECEIVE: u32 = 1;
pub const NO_SEND: u32 = 2;
pub const NOTHING_MORE: u32 = NO_RECEIVE | NO_SEND;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub from_cid: u64,
    pub to_cid: u64,
    pub from_port: u32,
    pub to_port: u32,
    pub len: u32,
    pub kind: u16,
    pub op: u16,
    pub flags: u32,
    /// The sender's buffer size (`buf_alloc`), and the bytes that it has consumed (`fwd_cnt`).
    pub room: u32,
    pub passed: u32,
}

impl Header {
    pub fn read(bytes: &[u8; HEADER_BYTES]) -> Self {
        let number = |at: usize, len: usize| {
            bytes[at..at + len].iter().rev().fold(0, |sum: u64, byte| sum << 8 | u64::from(*byte))
        };
        Self {
            from_cid: number(0, 8),
            to_cid: number(8, 8),
            from_port: number(16, 4) as u32,
            to_port: number(20, 4) as u32,
            len: number(24, 4) as u32,
            kind: number(28, 2) as u16,
            op: number(30, 2) as u16,
            flags: number(32, 4) as u32,
            room: number(36, 4) as u32,
            passed: number(40, 4) as u32,
        }
    }

    pub fn write(&self, bytes: &mut [u8; HEADER_BYTES]) {
        let fields: [&[u8]; 10] = [
            &self.from_cid.to_le_bytes(),
            &self.to_cid.to_le_bytes(),
            &self.from_port.to_le_bytes(),
            &self.to_port.to_le_bytes(),
            &self.len.to_le_bytes(),
            &self.kind.to_le_bytes(),
            &self.op.to_le_bytes(),
            &self.flags.to_le_bytes(),
            &self.room.to_le_bytes(),
            &self.passed.to_le_bytes(),
        ];
        for (place, byte) in bytes.iter_mut().zip(fields.into_iter().flatten()) {
            *place = *byte;
        }
    }

    /// A header template for a packet from the guest to the host.
    pub fn of_guest() -> Self {
        Self { from_cid: GUEST_CID, to_cid: HOST_CID, kind: STREAM, ..Self::default() }
    }

    /// The RST reply to this packet, which tells its sender that the connection does not exist.
    pub fn refusal(&self) -> Self {
        Self {
            from_cid: self.to_cid,
            to_cid: self.from_cid,
            from_port: self.to_port,
            to_port: self.from_port,
            kind: self.kind,
            op: op::RESET,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let bytes: [u8; HEADER_BYTES] = std::array::from_fn(|at| at as u8);
        let header = Header::read(&bytes);
        assert_eq!((header.from_port, header.op), (0x1312_1110, 0x1f1e));
        let mut written = [0; HEADER_BYTES];
        header.write(&mut written);
        assert_eq!(written, bytes);
    }
}
