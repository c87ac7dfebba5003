//! The load generator's commands, and the data that it shares with the benchmark on the host.

/// The unit of disk requests. Each block of the disk begins with its own number, as a little-endian `u64`.
pub const BLOCK_BYTES: u64 = 4096;
pub const REQUEST_BYTES_MAX: u64 = 1 << 20;
pub const DEPTH_MAX: u64 = 64;
pub const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
const DURATION_MS_MAX: u64 = 60_000;

/// The size of `virtio_net_hdr_v1`.
pub const NET_HEADER_BYTES: usize = 12;
/// The combined size of the virtio-net, Ethernet, IPv4 and TCP headers.
pub const HEADERS_BYTES: usize = NET_HEADER_BYTES + TCP_START + TCP_BYTES;
pub const FRAME_BYTES_MIN: u64 = 60;
/// The length of a frame with as many whole TCP segments as fit into one IPv4 packet.
pub const FRAME_BYTES_MAX: u64 = (TCP_START + TCP_BYTES) as u64 + 45 * SEGMENT_BYTES as u64;
/// The address of the host's end of the network.
pub const HOST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const IP_START: usize = 14;
const TCP_START: usize = IP_START + 20;
const TCP_BYTES: usize = 20;
const SEGMENT_BYTES: u16 = 1448;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    Disk(DiskJob),
    /// Repeatedly writes one block and flushes. Only the flushes are timed.
    Flush {
        ms: u64,
    },
    Send {
        frame_bytes: u64,
        ms: u64,
    },
    /// Receives this many frames, which the host has queued already.
    Receive {
        frames: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskJob {
    pub writes: bool,
    pub is_random: bool,
    pub bytes: u64,
    pub depth: u64,
    pub ms: u64,
}

impl Job {
    /// Parses a job. Returns `None` for an unknown command, or a number out of range.
    pub fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let name = words.next()?;
        let mut number = |min: u64, max: u64| {
            words.next()?.parse::<u64>().ok().filter(|n| (min..=max).contains(n))
        };
        let job = match name {
            "read" | "write" | "random-read" | "random-write" => {
                let bytes = number(1, REQUEST_BYTES_MAX).filter(|n| n % BLOCK_BYTES == 0)?;
                Self::Disk(DiskJob {
                    writes: name.ends_with("write"),
                    is_random: name.starts_with("random"),
                    bytes,
                    depth: number(1, DEPTH_MAX.min(IN_FLIGHT_BYTES_MAX / bytes))?,
                    ms: number(1, DURATION_MS_MAX)?,
                })
            }
            "flush" => Self::Flush { ms: number(1, DURATION_MS_MAX)? },
            "send" => Self::Send {
                frame_bytes: number(FRAME_BYTES_MIN, FRAME_BYTES_MAX)?,
                ms: number(1, DURATION_MS_MAX)?,
            },
            "receive" => Self::Receive { frames: number(1, u64::MAX)? },
            _ => return None,
        };
        words.next().is_none().then_some(job)
    }
}

/// Builds the headers of a TCP frame of `frame_bytes` bytes. The checksum is left to the receiver. If the frame is
/// longer than one TCP segment, splitting it is left to the receiver too.
pub fn headers(source: [u8; 6], destination: [u8; 6], frame_bytes: u64) -> [u8; HEADERS_BYTES] {
    const NEEDS_CHECKSUM: u8 = 1;
    const GSO_TCP_V4: u8 = 1;
    const TCP_CHECKSUM_OFFSET: u16 = 16;
    let mut all = [0; HEADERS_BYTES];
    let (virtio, frame) = all.split_at_mut(NET_HEADER_BYTES);
    let frame_headers = frame.len() as u16;
    virtio[0] = NEEDS_CHECKSUM;
    if frame_bytes > u64::from(frame_headers + SEGMENT_BYTES) {
        virtio[1] = GSO_TCP_V4;
        virtio[2..4].copy_from_slice(&frame_headers.to_le_bytes());
        virtio[4..6].copy_from_slice(&SEGMENT_BYTES.to_le_bytes());
    }
    virtio[6..8].copy_from_slice(&(TCP_START as u16).to_le_bytes());
    virtio[8..10].copy_from_slice(&TCP_CHECKSUM_OFFSET.to_le_bytes());

    frame[..6].copy_from_slice(&destination);
    frame[6..12].copy_from_slice(&source);
    frame[12..IP_START].copy_from_slice(&[8, 0]);
    // The addresses are from 198.18.0.0/15, which is reserved for benchmarks.
    let (from, to) = (0x1200 | u16::from(source[5]), 0x1200 | u16::from(destination[5]));
    let length = (frame_bytes - IP_START as u64) as u16;
    let mut ip = [0x4500, length, 0, 0x4000, 0x4006, 0, 0xc612, from, 0xc612, to];
    let sum: u32 = ip.iter().copied().map(u32::from).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    ip[5] = !((sum + (sum >> 16)) as u16);
    // The TCP header: an ACK from and to the discard port (9).
    let tcp = [9, 9, 0, 1, 0, 1, 0x5010, 0xffff, 0, 0];
    let (places, _) = frame[IP_START..].as_chunks_mut();
    for (bytes, word) in places.iter_mut().zip(ip.into_iter().chain(tcp)) {
        *bytes = word.to_be_bytes();
    }
    all
}
