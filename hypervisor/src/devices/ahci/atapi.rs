//! The CD drive: a read-only ATAPI device with the SCSI multimedia commands (MMC-5).
//!
//! ```text
//!                insert               the guest opens the tray
//!  empty  ------------------> loaded --------------------------> open, the image still attached
//!    ^                         |  ^                                |
//!    +------- eject -----------+  +-- it closes the tray, or ------+
//!                                     another image is inserted
//! ```
//!
//! Each change to `loaded` is reported twice: as a media event, and by failing one command with a unit attention.

use super::command::{ABORTED, Action, Command, Failure};
use super::saved::DriveV1;
use super::{ata, identify, mmc};
use crate::devices::block::{Disk, RequestKind};

const DEVICE_RESET: u8 = 0x08;
const PACKET: u8 = 0xa0;

const TEST_UNIT_READY: u8 = 0x00;
const REQUEST_SENSE: u8 = 0x03;
const INQUIRY: u8 = 0x12;
const START_STOP_UNIT: u8 = 0x1b;
const PREVENT_ALLOW: u8 = 0x1e;
const READ_CAPACITY: u8 = 0x25;
const READ_10: u8 = 0x28;
const SEEK: u8 = 0x2b;
const SYNCHRONIZE_CACHE: u8 = 0x35;
const READ_TOC: u8 = 0x43;
const GET_CONFIGURATION: u8 = 0x46;
const GET_EVENT_STATUS: u8 = 0x4a;
const READ_DISC_INFORMATION: u8 = 0x51;
const READ_TRACK_INFORMATION: u8 = 0x52;
const MODE_SENSE_10: u8 = 0x5a;
const READ_12: u8 = 0xa8;
const READ_DISC_STRUCTURE: u8 = 0xad;
const SET_CD_SPEED: u8 = 0xbb;
const MECHANISM_STATUS: u8 = 0xbd;
const READ_CD: u8 = 0xbe;

/// A sense key with its ASC and ASCQ.
type Sense = [u8; 3];
const NO_SENSE: Sense = [0, 0, 0];
const EMPTY_AND_CLOSED: Sense = [2, 0x3a, 1];
const EMPTY_AND_OPEN: Sense = [2, 0x3a, 2];
const READ_ERROR: Sense = [3, 0x11, 0];
const INVALID_OPCODE: Sense = [5, 0x20, 0];
const OUT_OF_RANGE: Sense = [5, 0x21, 0];
const INVALID_FIELD: Sense = [5, 0x24, 0];
const REMOVAL_PREVENTED: Sense = [5, 0x53, 2];
const MEDIUM_CHANGED: Sense = [6, 0x28, 0];

const EVENT_NEW_MEDIUM: u8 = 2;
const EVENT_REMOVAL: u8 = 3;
/// The value of the count register at the end of a packet command. It encodes the interrupt reason "status".
pub const REASON_STATUS: u8 = 3;
/// The maximum number of blocks in a READ(10). The other read commands get the same limit.
const READ_BLOCKS_MAX: u32 = 0xffff;

/// Why a packet command fails.
enum Refusal {
    Sense(Sense),
    Other(Failure),
}

impl From<Sense> for Refusal {
    fn from(sense: Sense) -> Self {
        Self::Sense(sense)
    }
}

impl DriveV1 {
    /// Records that a medium was inserted, or that the tray was closed with a medium in it.
    pub(super) fn load(&mut self) {
        self.is_tray_open = false;
        self.has_attention = true;
        self.event = EVENT_NEW_MEDIUM;
    }

    pub(super) fn unload(&mut self) {
        self.has_attention = false;
        self.event = EVENT_REMOVAL;
    }

    /// Resets the drive, which unlocks the tray. The tray does not move, and a pending media change is still reported.
    pub(super) fn reset(&mut self) {
        self.sense = NO_SENSE;
        self.is_tray_locked = false;
    }

    /// Records that the image could not be read. Returns the value for the error register.
    pub(super) fn fail_read(&mut self) -> u8 {
        self.fail(READ_ERROR)
    }

    fn fail(&mut self, sense: Sense) -> u8 {
        self.sense = sense;
        sense[0] << 4
    }

    pub(super) fn execute(
        &mut self,
        command: &Command<'_>,
        image: Option<&Disk>,
    ) -> Result<Action, Failure> {
        match command.opcode() {
            PACKET => self.packet(command, image).map_err(|refusal| match refusal {
                Refusal::Sense(sense) => Failure::Device(self.fail(sense)),
                Refusal::Other(failure) => failure,
            }),
            ata::IDENTIFY_PACKET_DEVICE => Ok(Action::Reply(identify::cd_drive(self.dma_mode))),
            ata::IDENTIFY_DEVICE => Err(Failure::Device(ABORTED)),
            DEVICE_RESET => {
                self.reset();
                Ok(Action::Done(1))
            }
            _ => ata::execute_common(command, &mut self.dma_mode),
        }
    }

    fn packet(&mut self, command: &Command<'_>, image: Option<&Disk>) -> Result<Action, Refusal> {
        let packet = &command.packet;
        let field = |at: usize, bytes: usize| big_endian(&packet[at..at + bytes]);
        let reply = |data: Option<Vec<u8>>, bytes_max: u32| {
            let mut data = data.ok_or(Refusal::Sense(INVALID_FIELD))?;
            data.truncate(bytes_max as usize);
            Ok::<_, Refusal>(Action::Reply(data))
        };
        let sense = std::mem::take(&mut self.sense);
        let blocks = if self.is_tray_open { None } else { image.map(mmc::blocks_of) };
        let medium =
            blocks.ok_or(if self.is_tray_open { EMPTY_AND_OPEN } else { EMPTY_AND_CLOSED });
        let done = Ok(Action::Done(REASON_STATUS));
        match packet[0] {
            REQUEST_SENSE => reply(Some(mmc::sense(sense)), field(4, 1)),
            INQUIRY => reply(mmc::inquiry(packet), field(3, 2)),
            GET_CONFIGURATION => reply(mmc::configuration(packet, blocks), field(7, 2)),
            GET_EVENT_STATUS => reply(self.event_status(packet, blocks.is_some()), field(7, 2)),
            // Only the commands above work while a unit attention is pending.
            _ if std::mem::take(&mut self.has_attention) => Err(MEDIUM_CHANGED.into()),
            MODE_SENSE_10 => reply(mmc::mode_pages(packet, self.is_tray_locked), field(7, 2)),
            MECHANISM_STATUS => reply(
                Some(vec![0, u8::from(self.is_tray_open) << 4, 0, 0, 0, 0, 0, 0]),
                field(8, 2),
            ),
            PREVENT_ALLOW => {
                // Ignore requests for the persistent lock (bit 1), which affects only a drive's physical eject button.
                if packet[4] & 2 == 0 {
                    self.is_tray_locked = packet[4] & 1 != 0;
                }
                done
            }
            START_STOP_UNIT => self.move_tray(packet[4], image.is_some()).and(done),
            SET_CD_SPEED => done,
            TEST_UNIT_READY | SEEK | SYNCHRONIZE_CACHE => medium.map_err(Refusal::Sense).and(done),
            READ_CAPACITY => reply(Some(mmc::capacity(medium?)), 8),
            READ_TOC => reply(mmc::toc(packet, medium?), field(7, 2)),
            READ_DISC_INFORMATION => {
                medium?;
                reply(mmc::disc_information(packet), field(7, 2))
            }
            READ_TRACK_INFORMATION => reply(mmc::track_information(packet, medium?), field(7, 2)),
            READ_DISC_STRUCTURE => reply(mmc::disc_structure(packet, medium?), field(8, 2)),
            READ_10 => read(command, medium?, field(7, 2)),
            READ_12 => read(command, medium?, field(6, 4)),
            // Accept only requests for a sector's user data, because an image has no sector headers or error correction
            // codes.
            READ_CD if packet[9..11] == [0x10, 0] => read(command, medium?, field(6, 3)),
            READ_CD => Err(INVALID_FIELD.into()),
            _ => Err(INVALID_OPCODE.into()),
        }
    }

    /// Executes START STOP UNIT. Bit 1 moves the tray, and bit 0 selects closing. The high bits select a power state
    /// instead.
    fn move_tray(&mut self, request: u8, has_image: bool) -> Result<(), Refusal> {
        match (request & 0xf3, self.is_tray_open) {
            (2, false) if self.is_tray_locked => return Err(REMOVAL_PREVENTED.into()),
            (2, false) => {
                self.is_tray_open = true;
                if has_image {
                    self.unload();
                }
            }
            (3, true) if has_image => self.load(),
            (3, true) => self.is_tray_open = false,
            _ => {}
        }
        Ok(())
    }

    /// Answers GET EVENT STATUS NOTIFICATION. Only polling is supported, and only for media events.
    fn event_status(&mut self, packet: &[u8; 12], has_medium: bool) -> Option<Vec<u8>> {
        const MEDIA_CLASS: u8 = 4;
        const CLASSES: u8 = 1 << MEDIA_CLASS;
        const NO_CLASS: u8 = 0x80;
        if packet[1] & 1 == 0 {
            return None;
        }
        if packet[4] & CLASSES == 0 {
            return Some(vec![0, 2, NO_CLASS, CLASSES]);
        }
        // If the driver's buffer has space only for the header, the event stays pending.
        let has_room = big_endian(&packet[7..9]) > 4;
        let event = if has_room { std::mem::take(&mut self.event) } else { 0 };
        let status = u8::from(self.is_tray_open) | u8::from(has_medium) << 1;
        Some(vec![0, 6, MEDIA_CLASS, CLASSES, event, status, 0, 0])
    }
}

fn read(command: &Command<'_>, blocks: u32, count: u32) -> Result<Action, Refusal> {
    let first = big_endian(&command.packet[2..6]);
    if first.checked_add(count).is_none_or(|end| end > blocks) {
        return Err(OUT_OF_RANGE.into());
    }
    if count > READ_BLOCKS_MAX {
        return Err(INVALID_FIELD.into());
    }
    let [offset, bytes] = [first, count].map(|it| u64::from(it) * u64::from(mmc::BLOCK_BYTES));
    let data = command.buffer(bytes).map_err(Refusal::Other)?.ok_or(INVALID_FIELD)?;
    Ok(Action::request(RequestKind::Read { offset }, data, false))
}

/// Decodes a big-endian number of up to four bytes.
pub fn big_endian(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte))
}
