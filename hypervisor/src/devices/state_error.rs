//! Why saved state does not fit a device.

use std::path::PathBuf;

use bellwether_types::Mac;

use super::block::DiskError;
use super::tpm::TpmError;
use crate::kvm::KvmError;

/// Why a device refuses its saved state. [`super::saved::SavedError`] adds the section's name.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("{bytes} unexpected trailing bytes")]
    TrailingBytes { bytes: usize },
    /// No device could have saved this state. The text says which part of it is wrong.
    #[error("{0}")]
    Malformed(&'static str),

    #[error("a configuration space has {expected} bytes, not {saved}")]
    ConfigSize { saved: usize, expected: usize },
    #[error("saved PCI configuration byte {index:#x} does not match this device")]
    ConfigByte { index: usize },
    #[error("the saved state has {saved} MSI-X vectors, but the device has {actual}")]
    VectorCount { saved: usize, actual: usize },
    #[error("the saved state has {saved} queues, but the device has {actual}")]
    QueueCount { saved: usize, actual: usize },
    #[error("a queue is not in guest memory")]
    QueueOutsideMemory,
    #[error(transparent)]
    Queue(#[from] virtio_queue::Error),
    #[error("the driver uses features {features:#x} that this device lacks")]
    UnknownFeatures { features: u64 },

    #[error("the disk was saved on another bus")]
    OtherBus,
    #[error(
        "the VM was saved with {saved_sectors} sectors (read-only: {was_read_only}), {path} has {sectors} \
         (read-only: {is_read_only})"
    )]
    OtherDisk {
        path: PathBuf,
        saved_sectors: u64,
        was_read_only: bool,
        sectors: u64,
        is_read_only: bool,
    },
    #[error(transparent)]
    Disk(Box<DiskError>),
    #[error(
        "the VM was saved with devices on the SATA ports {saved:?}, but has them on {actual:?}"
    )]
    SataPorts { saved: Vec<u8>, actual: Vec<u8> },
    #[error("the state of SATA port {port} is invalid")]
    SataPort { port: u8 },

    #[error("the NIC had another model")]
    OtherNicModel,
    #[error("the VM was saved with MAC address {saved}, not {actual}")]
    OtherMac { saved: Mac, actual: Mac },
    #[error("the NIC has no register {offset:#x}")]
    NicRegister { offset: u32 },
    #[error("cannot activate {pairs} queue pairs")]
    QueuePairs { pairs: usize },

    #[error("{saved} registers, not {expected}")]
    CmosSize { saved: usize, expected: usize },
    #[error("the pending blocks are not among the flash's {blocks}")]
    FlashBlocks { blocks: u64 },
    #[error("{bytes} bytes of pending input exceed the buffer size")]
    SerialInput { bytes: usize },
    #[error("{0:?}")]
    Uart(vm_superio::serial::Error<std::io::Error>),
    #[error("the keyboard has no key {code:#x}")]
    UnknownKey { code: u32 },
    #[error("its buffer has {saved} bytes, not {expected}")]
    TpmBuffer { saved: usize, expected: usize },
    #[error(transparent)]
    Tpm(Box<TpmError>),
    #[error(transparent)]
    Kvm(Box<KvmError>),
}
