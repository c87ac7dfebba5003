//! The saved state of the AHCI controller.
//!
//! An incomplete command is only a bit in `issued` or `queued`. It is read from guest memory again and restarted.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AhciV1 {
    /// The 256 bytes of the configuration space.
    pub config: Vec<u8>,
    /// GHC.IE
    pub is_interrupt_enabled: bool,
    /// The ports that have a device, in ascending order.
    pub ports: Vec<PortV1>,
}

impl SavedForm for AhciV1 {
    const KIND: &'static str = "ahci";
    const VERSION: u32 = 1;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortV1 {
    pub number: u8,
    pub registers: RegistersV1,
    pub device: DeviceV1,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistersV1 {
    /// PxCLB and PxCLBU
    pub command_list: u64,
    /// PxFB and PxFBU
    pub received_fis: u64,
    /// PxIS
    pub interrupt_status: u32,
    /// PxIE
    pub interrupt_enable: u32,
    /// The writable bits of PxCMD.
    pub command: u32,
    /// PxCMD.CCS
    pub current_slot: u8,
    /// The two halves of PxTFD.
    pub status: u8,
    pub error: u8,
    /// PxSCTL
    pub link_control: u32,
    /// PxSACT
    pub active: u32,
    /// PxCI: one bit for each slot in which the driver has issued a command.
    pub issued: u32,
    /// The NCQ commands that the device has accepted and not completed.
    pub queued: u32,
    /// After an error the port does nothing until PxCMD.ST is cleared.
    pub is_halted: bool,
    /// Set if the device has yet to send its signature FIS. That happens if it was reset while FIS reception was off.
    pub owes_signature: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceV1 {
    Disk(AtaV1),
    Cd(DriveV1),
}

/// The settings of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtaV1 {
    /// The size that IDENTIFY has reported.
    pub identified_sectors: Option<u64>,
    pub is_cache_disabled: bool,
    /// The DMA mode that the driver has selected with SET FEATURES, or 0 if it has selected none.
    pub dma_mode: u8,
    /// The argument of SET MULTIPLE MODE.
    pub multiple: u8,
    /// The content of the NCQ error log.
    pub queue_error: Option<QueueErrorV1>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueErrorV1 {
    pub tag: u8,
    pub error: u8,
    pub lba: u64,
}

/// The CD drive, without its medium.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveV1 {
    pub dma_mode: u8,
    /// The sense key, ASC and ASCQ of the last command.
    pub sense: [u8; 3],
    /// The next command is to fail with "medium may have changed".
    pub has_attention: bool,
    /// The media event that has not been reported yet, as an MMC event code; 0 if no event is pending.
    pub event: u8,
    pub is_tray_open: bool,
    pub is_tray_locked: bool,
}
