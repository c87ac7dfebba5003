//! A NIC driver that sends nothing. It prints a line when the device asks the guest to announce itself.

use super::lane::{Lane, Place};
use super::transport::{DRIVER_OK, FEATURE_VERSION_1, Reason, Transport};
use crate::{pci, println};

pub const VENDOR_DEVICE: u32 = 0x1041_1af4;
const FEATURE_STATUS: u64 = 1 << 16;
const FEATURE_CONTROL: u64 = 1 << 17;
const FEATURE_ANNOUNCE: u64 = 1 << 21;
/// The index of the control queue of a NIC with one pair of queues.
const CONTROL: u16 = 2;
/// The status field follows the MAC address.
const STATUS_SHIFT: u32 = 48;
const STATUS_ANNOUNCE: u64 = 2;
const ANNOUNCED: [u8; 2] = [3, 0];

static PLACE: Place = Place::new();

pub fn find(index: usize) -> Option<pci::Function> {
    pci::functions().filter(|f| f.vendor_device() == VENDOR_DEVICE).nth(index)
}

pub struct Net {
    transport: Transport,
    control: Lane,
}

impl Net {
    /// Starts the driver. Returns `None` if there is no such NIC. Call it only once.
    pub fn start(index: usize) -> Option<Self> {
        Self::begin(find(index)?).inspect_err(|reason| println!("warn net {reason}")).ok()
    }

    fn begin(function: pci::Function) -> Result<Self, Reason> {
        let features = FEATURE_VERSION_1 | FEATURE_STATUS | FEATURE_CONTROL | FEATURE_ANNOUNCE;
        let transport = Transport::begin(function, features)?;
        let control = Lane::new(&transport, CONTROL, &PLACE)?;
        transport.add_status(DRIVER_OK);
        Ok(Self { transport, control })
    }

    /// Called on each tick. Acknowledges the device's request for an announcement, if there is one. No request is
    /// acknowledged twice, because the device clears the status bit before it completes the acknowledgement.
    pub fn drive(&mut self) {
        let is_asked = || self.transport.device_u64(0) >> STATUS_SHIFT & STATUS_ANNOUNCE != 0;
        if self.control.is_free() && is_asked() {
            println!("net announce");
            self.control.send(&ANNOUNCED);
        }
    }
}
