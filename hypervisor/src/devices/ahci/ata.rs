//! The commands of a SATA disk (ATA8-ACS).
//!
//! The commands are idempotent, so an interrupted one can be restarted, for example after a migration.

use super::command::{ABORTED, Action, Command, Failure, NOT_FOUND};
use super::identify::{self, HEADS, MULTIPLE_MAX, MULTIWORD_DMA, TRACK_SECTORS, ULTRA_DMA};
use super::saved::AtaV1;
use crate::devices::block::{Disk, Request, RequestKind, SECTOR_BYTES};
use crate::devices::to_number;

const DATA_SET_MANAGEMENT: u8 = 0x06;
const RECALIBRATE: u8 = 0x10;
const READ_SECTORS: u8 = 0x20;
const READ_SECTORS_EXT: u8 = 0x24;
const READ_DMA_EXT: u8 = 0x25;
const READ_MULTIPLE_EXT: u8 = 0x29;
const READ_LOG_EXT: u8 = 0x2f;
const WRITE_SECTORS: u8 = 0x30;
const WRITE_SECTORS_EXT: u8 = 0x34;
const WRITE_DMA_EXT: u8 = 0x35;
const WRITE_MULTIPLE_EXT: u8 = 0x39;
const WRITE_DMA_FUA_EXT: u8 = 0x3d;
const READ_VERIFY: u8 = 0x40;
const READ_VERIFY_EXT: u8 = 0x42;
const READ_LOG_DMA_EXT: u8 = 0x47;
const READ_QUEUED: u8 = 0x60;
const WRITE_QUEUED: u8 = 0x61;
const SEEK: u8 = 0x70;
const INITIALIZE_PARAMETERS: u8 = 0x91;
pub const IDENTIFY_PACKET_DEVICE: u8 = 0xa1;
const READ_MULTIPLE: u8 = 0xc4;
const WRITE_MULTIPLE: u8 = 0xc5;
const SET_MULTIPLE_MODE: u8 = 0xc6;
const READ_DMA: u8 = 0xc8;
const WRITE_DMA: u8 = 0xca;
const WRITE_MULTIPLE_FUA_EXT: u8 = 0xce;
const STANDBY_IMMEDIATE: u8 = 0xe0;
const IDLE_IMMEDIATE: u8 = 0xe1;
const STANDBY: u8 = 0xe2;
const IDLE: u8 = 0xe3;
const CHECK_POWER_MODE: u8 = 0xe5;
const SLEEP: u8 = 0xe6;
const FLUSH_CACHE: u8 = 0xe7;
const FLUSH_CACHE_EXT: u8 = 0xea;
pub const IDENTIFY_DEVICE: u8 = 0xec;
const SET_FEATURES: u8 = 0xef;

const ENABLE_WRITE_CACHE: u8 = 0x02;
const SET_TRANSFER_MODE: u8 = 0x03;
const DISABLE_WRITE_CACHE: u8 = 0x82;
/// The SET FEATURES subcommands that are accepted but have no effect. Two turn read look-ahead off and on. The other
/// two choose whether a reset restores the default settings.
const IGNORED_FEATURES: [u8; 4] = [0x55, 0xaa, 0x66, 0xcc];

const LOG_DIRECTORY: u64 = 0;
const LOG_QUEUE_ERROR: u64 = 0x10;
const DEVICE_LBA: u8 = 0x40;
const DEVICE_FUA: u8 = 0x80;
const REFUSED: Failure = Failure::Device(ABORTED);

/// Whether this opcode is an NCQ command.
pub fn is_queued(opcode: u8) -> bool {
    matches!(opcode, READ_QUEUED | WRITE_QUEUED)
}

/// Whether this command sends data to the guest by PIO, and so ends with a PIO setup FIS.
pub fn is_pio_in(opcode: u8) -> bool {
    matches!(
        opcode,
        READ_SECTORS
            | READ_SECTORS_EXT
            | READ_MULTIPLE
            | READ_MULTIPLE_EXT
            | READ_LOG_EXT
            | IDENTIFY_DEVICE
            | IDENTIFY_PACKET_DEVICE
    )
}

/// Executes the commands that a disk and the CD drive have in common.
pub fn execute_common(command: &Command<'_>, dma_mode: &mut u8) -> Result<Action, Failure> {
    const ACTIVE: u8 = 0xff;
    let (feature, mode) = (command.features() as u8, command.count() as u8);
    match command.opcode() {
        CHECK_POWER_MODE => return Ok(Action::Done(ACTIVE)),
        STANDBY_IMMEDIATE | IDLE_IMMEDIATE | STANDBY | IDLE | SLEEP => {}
        SET_FEATURES if IGNORED_FEATURES.contains(&feature) => {}
        SET_FEATURES if feature == SET_TRANSFER_MODE => match (mode & !7, mode & 7) {
            (0, 0..=1) | (8, 0..=4) => {}
            (MULTIWORD_DMA, 0..=2) | (ULTRA_DMA, 0..=6) => *dma_mode = mode,
            _ => return Err(REFUSED),
        },
        _ => return Err(REFUSED),
    }
    Ok(Action::Done(0))
}

/// The sectors that a command addresses.
#[derive(Clone, Copy)]
struct Extent {
    first: u64,
    count: u64,
}

impl Extent {
    /// Decodes the extent from a 28-bit LBA, or from cylinder, head and sector.
    fn short(command: &Command<'_>) -> Self {
        let (low, high) = (command.lba() & 0xff_ffff, u64::from(command.device() & 0xf));
        let first = match (command.device() & DEVICE_LBA, (low & 0xff).checked_sub(1)) {
            (DEVICE_LBA, _) => high << 24 | low,
            (_, Some(sector)) => ((low >> 8) * HEADS + high) * TRACK_SECTORS + sector,
            (_, None) => u64::MAX,
        };
        Self { first, count: u64::from((command.count() as u8).wrapping_sub(1)) + 1 }
    }

    /// Decodes the extent from a 48-bit LBA. A count of 0 means 65536.
    fn long(command: &Command<'_>, count: u16) -> Self {
        Self { first: command.lba(), count: u64::from(count.wrapping_sub(1)) + 1 }
    }

    /// The extent's offset and length in bytes, or an error if it exceeds the disk.
    fn on(self, disk: &Disk) -> Result<(u64, u64), Failure> {
        if self.first.saturating_add(self.count) <= disk.sectors() {
            Ok((self.first * SECTOR_BYTES, self.count * SECTOR_BYTES))
        } else {
            Err(Failure::Device(NOT_FOUND))
        }
    }
}

impl AtaV1 {
    pub(super) fn execute(
        &mut self,
        command: &Command<'_>,
        disk: &Disk,
    ) -> Result<Action, Failure> {
        let (short, long) = (Extent::short(command), Extent::long(command, command.count()));
        let queued = Extent::long(command, command.features());
        let write = |extent, is_fua| write(command, disk, extent, is_fua || self.is_cache_disabled);
        let flush = || Ok(Action::request(RequestKind::Flush, Vec::new(), false));
        let feature = command.features() as u8;
        match command.opcode() {
            READ_SECTORS | READ_MULTIPLE | READ_DMA => read(command, disk, short),
            READ_SECTORS_EXT | READ_MULTIPLE_EXT | READ_DMA_EXT => read(command, disk, long),
            READ_QUEUED => read(command, disk, queued),
            WRITE_SECTORS | WRITE_MULTIPLE | WRITE_DMA => write(short, false),
            WRITE_SECTORS_EXT | WRITE_MULTIPLE_EXT | WRITE_DMA_EXT => write(long, false),
            WRITE_DMA_FUA_EXT | WRITE_MULTIPLE_FUA_EXT => write(long, true),
            WRITE_QUEUED => write(queued, command.device() & DEVICE_FUA != 0),
            READ_VERIFY => short.on(disk).map(|_| Action::Done(0)),
            READ_VERIFY_EXT => long.on(disk).map(|_| Action::Done(0)),
            FLUSH_CACHE | FLUSH_CACHE_EXT => flush(),
            DATA_SET_MANAGEMENT => trim(command, disk),
            READ_LOG_EXT | READ_LOG_DMA_EXT => self.read_log(command),
            // Linux identifies a disk again after every error, and drops the disk if its size has changed. So keep
            // reporting the old size until the driver sends STANDBY IMMEDIATE, which it does when it detaches from the
            // disk.
            IDENTIFY_DEVICE => {
                let sectors = *self.identified_sectors.get_or_insert(disk.sectors());
                Ok(Action::Reply(identify::disk(disk, sectors, self)))
            }
            STANDBY_IMMEDIATE => {
                self.identified_sectors = None;
                flush()
            }
            SET_FEATURES if matches!(feature, ENABLE_WRITE_CACHE | DISABLE_WRITE_CACHE) => {
                self.is_cache_disabled = feature == DISABLE_WRITE_CACHE;
                flush()
            }
            SET_MULTIPLE_MODE if command.count() as u8 <= MULTIPLE_MAX => {
                self.multiple = command.count() as u8;
                Ok(Action::Done(0))
            }
            INITIALIZE_PARAMETERS if is_default_geometry(command) => Ok(Action::Done(0)),
            RECALIBRATE | SEEK => Ok(Action::Done(0)),
            _ => execute_common(command, &mut self.dma_mode),
        }
    }

    fn read_log(&self, command: &Command<'_>) -> Result<Action, Failure> {
        const NOT_QUEUED: u8 = 0x80;
        const STATUS_FAILED: u8 = 0x41;
        let mut page = [0; 512];
        match (command.lba(), command.count(), self.queue_error) {
            (LOG_DIRECTORY, 1, _) => {
                // The log directory holds its version, and the number of pages of each log.
                (page[0], page[2 * LOG_QUEUE_ERROR as usize]) = (1, 1);
                return Ok(Action::Reply(page.to_vec()));
            }
            (LOG_QUEUE_ERROR, 1, None) => page[0] = NOT_QUEUED,
            (LOG_QUEUE_ERROR, 1, Some(failed)) => {
                let [a, b, c, d, e, f, ..] = failed.lba.to_le_bytes();
                page[..4].copy_from_slice(&[failed.tag, 0, STATUS_FAILED, failed.error]);
                page[4..11].copy_from_slice(&[a, b, c, DEVICE_LBA, d, e, f]);
            }
            _ => return Err(REFUSED),
        }
        Ok(Action::Reply(identify::with_checksum(page)))
    }
}

fn is_default_geometry(command: &Command<'_>) -> bool {
    let heads = u64::from(command.device() & 0xf) + 1;
    (heads, u64::from(command.count() as u8)) == (HEADS, TRACK_SECTORS)
}

fn read(command: &Command<'_>, disk: &Disk, extent: Extent) -> Result<Action, Failure> {
    let (offset, bytes) = extent.on(disk)?;
    let data = command.buffer(bytes)?.ok_or(REFUSED)?;
    Ok(Action::request(RequestKind::Read { offset }, data, false))
}

fn write(
    command: &Command<'_>,
    disk: &Disk,
    extent: Extent,
    is_durable: bool,
) -> Result<Action, Failure> {
    let (offset, bytes) = extent.on(disk)?;
    let data = command.buffer(bytes)?.ok_or(REFUSED)?;
    if disk.is_read_only() {
        return Err(REFUSED);
    }
    Ok(Action::request(RequestKind::Write { offset }, data, is_durable))
}

/// Executes TRIM. Its data is one block of 64 ranges, each a 48-bit LBA and a 16-bit count. All ranges are checked
/// before any is discarded.
fn trim(command: &Command<'_>, disk: &Disk) -> Result<Action, Failure> {
    if (command.features(), command.count()) != (1, 1) || !disk.unmaps() {
        return Err(REFUSED);
    }
    let mut block = [0; 512];
    command.gather(&mut block)?;
    let extent =
        |range: &[u8]| Extent { first: to_number(&range[..6]), count: to_number(&range[6..]) };
    let discard = |extent: Extent| {
        let (offset, len) = extent.on(disk)?;
        let kind = RequestKind::Discard { offset, len };
        Ok(Request { kind, data: Vec::new(), is_durable: false })
    };
    let extents = block.chunks(8).map(extent).filter(|extent| extent.count > 0);
    extents.map(discard).collect::<Result<_, Failure>>().map(Action::Submit)
}
