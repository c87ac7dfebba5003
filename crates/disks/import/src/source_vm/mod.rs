//! Reads the VMs of other products from their own files.
//!
//! Each product has a reader, which turns its description into a `SourceVm`. Readers are pure: they open no file. A
//! file that is no description is an error. A VM that cannot be imported is not: it has `blockers`.

mod common;
mod disks;
mod encoding;
mod hyperv;
mod kvm;
mod libvirt;
mod proxmox;
mod vlans;
mod vmx;

use std::path::Path;

use bellwether_input::has_extension;
use bellwether_proto::v1;

pub use self::disks::SourceDisks;
use crate::Error;

/// The size of the largest description.
pub const DESCRIPTION_BYTES_MAX: usize = 256 << 10;

/// Takes the name and the text of a description.
type Reader = fn(&str, &str) -> Result<v1::SourceVm, Error>;

/// The reader for each extension.
const READERS: &[(&str, Reader)] =
    &[("vmx", vmx::read), ("json", hyperv::read), ("conf", proxmox::read), ("xml", libvirt::read)];

/// Whether the file's extension, in any letter case, is that of another product's description of a VM.
pub fn is_description(path: &Path) -> bool {
    reader_of(path).is_some()
}

/// Reads the description of a VM. The extension of `file_name` selects the product.
pub fn read_description(file_name: &str, bytes: &[u8]) -> Result<v1::SourceVm, Error> {
    let Some(read) = reader_of(Path::new(file_name)) else {
        let reason = "is not the description of a VM; give a .vmx, .conf, .xml or .json file";
        return Err(Error::invalid(file_name, reason));
    };
    if bytes.len() > DESCRIPTION_BYTES_MAX {
        let kib = DESCRIPTION_BYTES_MAX >> 10;
        let reason = format!("is larger than {kib} KiB; check that it is the description of a VM");
        return Err(Error::invalid(file_name, reason));
    }
    let mut vm = read(file_name, &encoding::decode(file_name, bytes)?)?;
    common::apply_limits(&mut vm);
    Ok(vm)
}

fn reader_of(path: &Path) -> Option<Reader> {
    let (_, reader) = READERS.iter().find(|(extension, _)| has_extension(path, extension))?;
    Some(*reader)
}
