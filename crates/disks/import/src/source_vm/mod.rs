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
pub mod qemu;
mod vlans;
mod vmx;

use std::path::Path;

use bellwether_input::has_extension;
use bellwether_proto::v1;

pub use self::disks::{Changes, RunningDisk, SourceDisks, warm_update};
pub use self::kvm::{restate_bus, restate_model};
use crate::Error;

/// The size of the largest description.
pub const DESCRIPTION_BYTES_MAX: usize = 256 << 10;

struct Reader {
    extension: &'static str,
    /// Takes the name and the text of a description.
    read: fn(&str, &str) -> Result<v1::SourceVm, Error>,
    /// Whether a text that cannot be read looks like a description.
    resembles: fn(&str) -> bool,
}

const READERS: &[Reader] = &[
    Reader { extension: "vmx", read: vmx::read, resembles: |_| true },
    Reader { extension: "json", read: hyperv::read, resembles: hyperv::resembles },
    Reader { extension: "conf", read: proxmox::read, resembles: proxmox::resembles },
    Reader { extension: "xml", read: libvirt::read, resembles: libvirt::resembles },
];

/// Whether the file's extension, in any letter case, is that of another product's description of a VM.
pub fn is_description(path: &Path) -> bool {
    reader_of(path).is_some()
}

/// Reads the description of a VM. The extension of `file_name` selects the product.
///
/// Fails with [`Error::NotAVm`] if the file is something else, and with another error if it is a broken description.
pub fn read_description(file_name: &str, bytes: &[u8]) -> Result<v1::SourceVm, Error> {
    let Some(reader) = reader_of(Path::new(file_name)) else {
        let reason = "is not the description of a VM; give a .vmx, .conf, .xml or .json file";
        return Err(Error::NotAVm { file: file_name.into(), reason: reason.into() });
    };
    match reader.parse(file_name, bytes) {
        Err(Error::Invalid { file, reason }) if !reader.may_describe_vm(bytes) => {
            Err(Error::NotAVm { file, reason })
        }
        outcome => outcome,
    }
}

impl Reader {
    fn parse(&self, file_name: &str, bytes: &[u8]) -> Result<v1::SourceVm, Error> {
        if bytes.len() > DESCRIPTION_BYTES_MAX {
            let kib = DESCRIPTION_BYTES_MAX >> 10;
            let reason =
                format!("is larger than {kib} KiB; check that it is the description of a VM");
            return Err(Error::invalid(file_name, reason));
        }
        let mut vm = (self.read)(file_name, &encoding::decode(file_name, bytes)?)?;
        common::apply_limits(&mut vm);
        Ok(vm)
    }

    /// Looks only at the ASCII characters, which any encoding has. A failed export leaves an empty file.
    fn may_describe_vm(&self, bytes: &[u8]) -> bool {
        let ascii = bytes.iter().take(DESCRIPTION_BYTES_MAX).filter(|byte| matches!(byte, 1..=127));
        let text = String::from_iter(ascii.copied().map(char::from));
        text.trim().is_empty() || (self.resembles)(&text)
    }
}

fn reader_of(path: &Path) -> Option<&'static Reader> {
    READERS.iter().find(|reader| has_extension(path, reader.extension))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_description_is_told_from_another_file() {
        for (name, bytes, is_vm) in [
            ("a.vmx", &b"nonsense"[..], true),
            ("a.xml", b"", true),
            ("a.xml", b"<?xml?><!-- <b> --><domain type='kvm'><name>\xff", true),
            ("a.xml", b"\xff\xfe<\0d\0o\0m\0a\0i\0n\0>\0", true),
            ("a.xml", b"<network><domain name='lan'/></network>", false),
            ("a.xml", b"<domainsnapshot><domain>", false),
            ("a.xml", b"<domain><os><type>exe</type></os></domain>", false),
            ("a.conf", b"nonsense\ncores: 2", true),
            ("a.conf", b"memory: 512\nrootfs: a:b", false),
            ("a.conf", b"memory = 512", false),
            ("a.json", b"{\"format\": \"bellwether-hyperv\", \"vers", true),
            ("a.json", b"[1]", false),
        ] {
            let error = read_description(name, bytes).unwrap_err();
            assert_eq!(!matches!(error, Error::NotAVm { .. }), is_vm, "{error}");
        }
    }
}
