//! Persistent reservation commands on one path. PERSISTENT RESERVE OUT uses `linux/pr.h`. PERSISTENT RESERVE IN
//! uses `scsi/sg.h`, because `linux/pr.h` does not offer it in all supported kernels.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::{Answer, Device, ReservationKey};

/// The type of a reservation, numbered as `enum pr_type`. Both types let every host read, because a host that prepares
/// a VM inspects its disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// SCSI type 1: only the path that reserved the LUN may write.
    WriteExclusive = 1,
    /// SCSI type 5: every registered path may write.
    RegistrantsOnly = 3,
}

/// One path from this host to a LUN (an I_T nexus), and the type of reservation that it asks for.
pub struct ScsiPath {
    pub file: File,
    pub kind: Kind,
}

impl Device for ScsiPath {
    fn register(&self, key: ReservationKey) -> io::Result<Answer> {
        let registration = Registration { old: 0, new: key.0, flags: PR_FL_IGNORE_KEY, pad: 0 };
        command(&self.file, REGISTER, &registration)
    }

    fn change_key(&self, old: ReservationKey, new: Option<ReservationKey>) -> io::Result<Answer> {
        let new = new.map_or(0, |key| key.0);
        command(&self.file, REGISTER, &Registration { old: old.0, new, flags: 0, pad: 0 })
    }

    fn reserve(&self, key: ReservationKey) -> io::Result<Answer> {
        command(&self.file, RESERVE, &Reservation { key: key.0, kind: self.kind as u32, flags: 0 })
    }

    fn release(&self, key: ReservationKey) -> io::Result<Answer> {
        command(&self.file, RELEASE, &Reservation { key: key.0, kind: self.kind as u32, flags: 0 })
    }

    fn preempt(&self, old: ReservationKey, ours: ReservationKey) -> io::Result<Answer> {
        let preemption =
            Preemption { ours: ours.0, theirs: old.0, kind: self.kind as u32, flags: 0 };
        command(&self.file, PREEMPT_AND_ABORT, &preemption)
    }

    fn holder(&self) -> io::Result<Option<ReservationKey>> {
        let mut data = [0; 24];
        read(&self.file, READ_RESERVATION, &mut data)?;
        Ok(reserved_by(&data).map(ReservationKey))
    }

    fn keys(&self) -> io::Result<Vec<ReservationKey>> {
        let mut data = vec![0; 8 + 8 * KEYS_MAX];
        read(&self.file, READ_KEYS, &mut data)?;
        registered_keys(&data)
    }
}

const REGISTER: u64 = 200;
const RESERVE: u64 = 201;
const RELEASE: u64 = 202;
const PREEMPT_AND_ABORT: u64 = 204;

const PR_FL_IGNORE_KEY: u32 = 1;

/// SCSI's RESERVATION CONFLICT.
const CONFLICT: i32 = 0x18;
/// SCSI's CHECK CONDITION. A device returns this status once to report an event since the last command (a unit
/// attention). If the status repeats, it is a refusal: Linux's SCSI target returns it to a host that is not registered.
const SAM_STAT_CHECK_CONDITION: i32 = 2;
const CHECK_CONDITION_TRIES_MAX: usize = 4;

#[repr(C)]
struct Registration {
    old: u64,
    new: u64,
    flags: u32,
    pad: u32,
}

#[repr(C)]
struct Reservation {
    key: u64,
    kind: u32,
    flags: u32,
}

/// `struct pr_preempt`. The kernel passes its `old_key` (`ours`) as the caller's key, and its `new_key` (`theirs`) as
/// the key to remove.
#[repr(C)]
struct Preemption {
    ours: u64,
    theirs: u64,
    kind: u32,
    flags: u32,
}

/// Issues the `linux/pr.h` ioctl with this number. `T` is its argument structure.
fn command<T>(device: &File, number: u64, order: &T) -> io::Result<Answer> {
    // _IOW('p', number, T)
    let request = 1 << 30 | (size_of::<T>() as u64) << 16 | u64::from(b'p') << 8 | number;
    // SAFETY: the descriptor is open as long as `device` is borrowed, and the kernel only reads the
    // structure, whose size is part of the request.
    let answer = || unsafe { libc::ioctl(device.as_raw_fd(), request, order) };
    match run_with_retries(answer)? {
        0 => Ok(Answer::Done),
        CONFLICT | SAM_STAT_CHECK_CONDITION => Ok(Answer::Conflict),
        status => Err(refused(status)),
    }
}

/// Runs a command and returns its SCSI status. Retries after CHECK CONDITION, to clear pending unit attentions.
fn run_with_retries(mut answer: impl FnMut() -> i32) -> io::Result<i32> {
    for _ in 0..CHECK_CONDITION_TRIES_MAX {
        match answer() {
            -1 => return Err(io::Error::last_os_error()),
            result if status(result) == SAM_STAT_CHECK_CONDITION => {}
            result => return Ok(status(result)),
        }
    }
    Ok(SAM_STAT_CHECK_CONDITION)
}

/// Clears the obsolete message byte, which some kernels put above the SCSI status. The higher bytes are kept: they
/// report failures that do not come from the device.
fn status(result: i32) -> i32 {
    result & !0xff00
}

fn refused(status: i32) -> io::Error {
    io::Error::other(format!("the device returned SCSI status {status:#x}"))
}

/// Flushes the block device's buffers (`linux/fs.h`).
const BLKFLSBUF: u64 = 0x1261;

pub fn drop_cache(device: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open as long as `device` is borrowed, and this request has no argument.
    match unsafe { libc::ioctl(device.as_raw_fd(), BLKFLSBUF, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

const SG_IO: u64 = 0x2285;
const SG_DXFER_FROM_DEV: i32 = -3;
const TIMEOUT_MS: u32 = 10_000;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
/// Service actions of PERSISTENT RESERVE IN (SPC-4, 6.15).
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;
/// How many registrations a LUN may have: one for each path of each registered host.
const KEYS_MAX: usize = 511;

/// `struct sg_io_hdr`.
#[repr(C)]
struct SgIoHdr {
    interface: i32,
    direction: i32,
    command_bytes: u8,
    sense_bytes_max: u8,
    pieces: u16,
    bytes: u32,
    data: *mut u8,
    command: *const u8,
    sense: *mut u8,
    timeout_ms: u32,
    flags: u32,
    pack_id: i32,
    user: *mut u8,
    status: u8,
    masked_status: u8,
    message_status: u8,
    sense_bytes: u8,
    host_status: u16,
    driver_status: u16,
    resid: i32,
    duration_ms: u32,
    info: u32,
}

/// PERSISTENT RESERVE IN with this service action.
fn read(device: &File, action: u8, data: &mut [u8]) -> io::Result<()> {
    match run_with_retries(|| question(device, action, data))? {
        0 => Ok(()),
        status => Err(refused(status)),
    }
}

fn question(device: &File, action: u8, data: &mut [u8]) -> i32 {
    let [high, low] = (data.len() as u16).to_be_bytes();
    let command = [PERSISTENT_RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0];
    let mut transfer = SgIoHdr {
        interface: i32::from(b'S'),
        direction: SG_DXFER_FROM_DEV,
        command_bytes: command.len() as u8,
        sense_bytes_max: 0,
        pieces: 0,
        bytes: data.len() as u32,
        data: data.as_mut_ptr(),
        command: command.as_ptr(),
        sense: std::ptr::null_mut(),
        timeout_ms: TIMEOUT_MS,
        flags: 0,
        pack_id: 0,
        user: std::ptr::null_mut(),
        status: 0,
        masked_status: 0,
        message_status: 0,
        sense_bytes: 0,
        host_status: 0,
        driver_status: 0,
        resid: 0,
        duration_ms: 0,
        info: 0,
    };
    // SAFETY: the descriptor is open as long as `device` is borrowed. The kernel reads the ten bytes of the command. It
    // writes at most `bytes` bytes to `data`, which is borrowed for the call, and writes no sense data.
    match unsafe { libc::ioctl(device.as_raw_fd(), SG_IO, &raw mut transfer) } {
        0 if transfer.host_status != 0 => SAM_STAT_CHECK_CONDITION,
        0 => i32::from(transfer.status),
        error => error,
    }
}

/// Parses the reply to READ RESERVATION: generation, additional length, and the holder's key if there is one.
fn reserved_by(data: &[u8; 24]) -> Option<u64> {
    let [_, _, _, _, l0, l1, l2, l3, key @ ..] = *data;
    if u32::from_be_bytes([l0, l1, l2, l3]) < 16 {
        return None;
    }
    key.first_chunk().map(|key| u64::from_be_bytes(*key))
}

/// Parses the reply to READ KEYS: generation, length of the whole list, and as many keys as fit.
fn registered_keys(data: &[u8]) -> io::Result<Vec<ReservationKey>> {
    let list = data.split_first_chunk::<8>().and_then(|(&[_, _, _, _, length @ ..], keys)| {
        keys.get(..u32::from_be_bytes(length) as usize)
    });
    let too_many = || io::Error::other(format!("the LUN has more than {KEYS_MAX} registrations"));
    let (keys, _) = list.ok_or_else(too_many)?.as_chunks();
    Ok(keys.iter().map(|key| ReservationKey(u64::from_be_bytes(*key))).collect())
}

#[cfg(test)]
#[test]
fn registered_keys_are_parsed_and_a_truncated_list_is_an_error() {
    let mut data = [0; 32];
    (data[7], data[15], data[23], data[31]) = (16, 1, 2, 3);
    assert_eq!(registered_keys(&data).unwrap(), [ReservationKey(1), ReservationKey(2)]);
    data[7] = 32;
    assert!(registered_keys(&data).is_err());
}

#[cfg(test)]
#[test]
fn status_drops_the_message_byte_and_keeps_the_host_byte() {
    assert_eq!((status(0x118), status(0x18)), (CONFLICT, CONFLICT));
    assert_ne!(status(0x1_0000), 0);
}

#[cfg(test)]
#[test]
fn an_answer_without_a_reservation_has_no_key() {
    let mut data = [0; 24];
    data[15] = 7;
    assert_eq!(reserved_by(&data), None);
    data[7] = 16;
    assert_eq!(reserved_by(&data), Some(7));
}
