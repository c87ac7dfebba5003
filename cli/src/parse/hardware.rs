//! The machine type, the firmware and the devices of a PC.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{BootDevice, DiskBus, Display, Firmware, MachineType, NicModel, Os};

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum HardwareError {
    #[error("`{}` is not known; use {choices}", excerpt(.word))]
    UnknownWord { word: String, choices: &'static str },
    #[error(
        "`{}` is neither an image's name nor an absolute path on the shared storage; upload a local file with \
         `bell image import`",
        excerpt(.0)
    )]
    NotACd(String),
}

fn one_of<T>(value: Option<T>, word: &str, choices: &'static str) -> Result<T, HardwareError> {
    value.ok_or_else(|| HardwareError::UnknownWord { word: word.to_owned(), choices })
}

pub fn machine(word: &str) -> Result<MachineType, HardwareError> {
    one_of(MachineType::from_word(word), word, "virt-1 or pc-1")
}

pub fn os(word: &str) -> Result<Os, HardwareError> {
    one_of(Os::from_word(word), word, "windows, linux or other")
}

pub fn firmware(word: &str) -> Result<Firmware, HardwareError> {
    one_of(Firmware::from_word(word), word, "bios or uefi")
}

pub fn display(word: &str) -> Result<Display, HardwareError> {
    one_of(Display::from_word(word), word, "vga or none")
}

pub fn nic_model(word: &str) -> Result<NicModel, HardwareError> {
    one_of(NicModel::from_word(word), word, "virtio or e1000")
}

/// The bus of a hard disk.
pub fn disk_bus(word: &str) -> Result<DiskBus, HardwareError> {
    let bus = DiskBus::from_word(word).filter(|bus| matches!(bus, DiskBus::Virtio | DiskBus::Sata));
    one_of(bus, word, "virtio or sata")
}

/// The boot devices in order. An empty list means the default order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BootOrder(pub Vec<BootDevice>);

impl BootOrder {
    pub fn message(&self) -> v1::BootOrder {
        v1::BootOrder { devices: self.0.iter().map(ToString::to_string).collect() }
    }
}

/// A boot order from `cdrom,disk` or `default`.
pub fn boot_order(text: &str) -> Result<BootOrder, HardwareError> {
    let mut devices = Vec::new();
    if text != "default" {
        for word in text.split(',') {
            devices.push(one_of(BootDevice::from_word(word), word, "disk, cdrom or network")?);
        }
    }
    Ok(BootOrder(devices))
}

/// A CD from an absolute path or the name of an image.
pub fn cdrom(text: &str) -> Result<v1::Cdrom, HardwareError> {
    if text.starts_with('/') {
        return Ok(v1::Cdrom { path: text.into(), ..Default::default() });
    }
    match super::name(text) {
        Ok(image) if !image.contains('/') => Ok(v1::Cdrom { image, ..Default::default() }),
        _ => Err(HardwareError::NotACd(text.to_owned())),
    }
}
