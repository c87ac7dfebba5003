//! Recognises files that are not raw disks: other image formats, compressed files and archives.

use std::fmt;

use crate::header::{MAGIC, SECTOR_BYTES};

/// A kind of file that is not a raw disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Foreign {
    /// A disk image in another format; `driver` is the format's name for `qemu-img -f`.
    Image {
        name: &'static str,
        driver: &'static str,
    },
    /// A raw disk followed by a VHD footer.
    FixedVhd,
    /// The changes since an ESXi snapshot (SEsparse or VMFS sparse), which need their descriptor and parent.
    VmdkDelta,
    /// One compressed file; `program -dc` decompresses it.
    Compressed {
        program: &'static str,
    },
    Tar,
    /// A tar archive with an OVF descriptor and disk images.
    Ova,
    Zip,
    SevenZip,
    /// A backup archive of Proxmox VE.
    Vma,
    Xml,
}

const fn image(name: &'static str, driver: &'static str) -> Foreign {
    Foreign::Image { name, driver }
}

const fn compressed(program: &'static str) -> Foreign {
    Foreign::Compressed { program }
}

/// Offset and bytes of each signature in the first sector. The first match counts.
const SIGNATURES: [(usize, &[u8], Foreign); 26] = [
    (0, b"QFI\xfb\0\0\0\x01", image("qcow", "qcow")),
    (0, &MAGIC, Foreign::QCOW2),
    (0, b"QED\0", image("QED", "qed")),
    (0, b"KDMV", image("VMDK", "vmdk")),
    (0, b"# Disk DescriptorFile", image("VMDK", "vmdk")),
    (0, b"COWD\x01\0\0\0", Foreign::VmdkDelta),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", Foreign::VmdkDelta),
    (0, b"vhdxfile", image("VHDX", "vhdx")),
    (0, VHD_COOKIE, image("VHD", "vpc")),
    (0, b"<<< Oracle VM VirtualBox Disk Image", image("VDI", "vdi")),
    // A VDI image starts with a text that depends on the program that wrote it. So match what follows the text: the
    // signature and version 1.1.
    (64, b"\x7f\x10\xda\xbe\x01\0\x01\0", image("VDI", "vdi")),
    (0, b"WithoutFreeSpace", image("Parallels", "parallels")),
    (0, b"WithouFreSpacExt", image("Parallels", "parallels")),
    (0, b"\xfd7zXZ\0", compressed("xz")),
    (0, b"\x1f\x8b\x08", compressed("gzip")),
    (0, b"\x28\xb5\x2f\xfd", compressed("zstd")),
    // pzstd starts with a skippable frame of four bytes.
    (0, b"\x50\x2a\x4d\x18\x04\0\0\0", compressed("zstd")),
    // The signature of the first block, after "BZh" and the block size.
    (4, b"1AY&SY", compressed("bzip2")),
    (0, b"\x04\x22\x4d\x18", compressed("lz4")),
    (0, b"\x89LZO\0\r\n\x1a\n", compressed("lzop")),
    (0, b"PK\x03\x04", Foreign::Zip),
    (0, b"7z\xbc\xaf\x27\x1c", Foreign::SevenZip),
    (0, b"VMA\0\0\0\0\x01", Foreign::Vma),
    (0, b"<?xml ", Foreign::Xml),
    (257, b"ustar\0", Foreign::Tar),
    (257, b"ustar  \0", Foreign::Tar),
];

const VHD_COOKIE: &[u8] = b"conectix";
/// The offsets of the disk size and the disk type in a VHD footer. Type 2 is a fixed disk.
const VHD_SIZE_OFFSET: usize = 48;
const VHD_TYPE_OFFSET: usize = 60;
const VHD_TYPE_FIXED: u32 = 2;
/// The length of the name field at the start of a tar header.
const TAR_NAME_BYTES: usize = 100;

impl Foreign {
    /// The only format besides raw that a VM can use.
    pub const QCOW2: Self = image("qcow2", "qcow2");

    /// Identifies a file by its first bytes. `None` if they may be those of a raw disk.
    pub fn of_start(start: &[u8]) -> Option<Self> {
        let found = SIGNATURES.iter().find(|(offset, magic, _)| has_at(start, *offset, magic));
        match found.map(|(.., foreign)| *foreign)? {
            Self::Tar if first_member_is_ovf(start) => Some(Self::Ova),
            other => Some(other),
        }
    }

    /// Identifies a file of this length by its last sector.
    ///
    /// A VHD footer counts only if the size in it matches the file. Otherwise the sector is just data that a guest has
    /// stored.
    pub fn of_end(sector: &[u8], file_bytes: u64) -> Option<Self> {
        let disk_bytes = file_bytes.checked_sub(SECTOR_BYTES)?;
        let is_footer = sector.starts_with(VHD_COOKIE)
            && has_at(sector, VHD_SIZE_OFFSET, &disk_bytes.to_be_bytes())
            && has_at(sector, VHD_TYPE_OFFSET, &VHD_TYPE_FIXED.to_be_bytes());
        is_footer.then_some(Self::FixedVhd)
    }

    /// How to get a disk or a VM from such a file.
    pub fn remedy(self) -> String {
        match self {
            Self::Image { driver: driver @ ("qcow" | "qed" | "parallels"), .. } => {
                format!("convert it first with `qemu-img convert -f {driver} -O raw`")
            }
            Self::Image { .. } | Self::FixedVhd => "import it with `bell image import`".into(),
            Self::VmdkDelta => {
                "import the small .vmdk file that describes it with `bell image import`".into()
            }
            Self::Ova => "import it with `bell vm import`".into(),
            Self::Xml => "import an .ovf file and its disks with `bell vm import`".into(),
            Self::Vma => "unpack it first with `vma extract` on Proxmox VE".into(),
            Self::Compressed { .. } | Self::Tar | Self::Zip | Self::SevenZip => {
                "unpack it first".into()
            }
        }
    }
}

/// Describes the file, in words that complete a sentence starting with "it".
impl fmt::Display for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image { name, .. } => write!(f, "begins like a {name} image"),
            Self::FixedVhd => f.write_str("ends like a fixed-size VHD image"),
            Self::VmdkDelta => f.write_str("holds only the changes since an ESXi snapshot"),
            Self::Compressed { program } => write!(f, "is compressed with {program}"),
            Self::Tar => f.write_str("is a tar archive"),
            Self::Ova => f.write_str("is an OVA appliance (a tar archive with disk images)"),
            Self::Zip => f.write_str("is a zip archive"),
            Self::SevenZip => f.write_str("is a 7z archive"),
            Self::Vma => f.write_str("is a Proxmox VE backup (VMA)"),
            Self::Xml => f.write_str("is an XML document"),
        }
    }
}

fn has_at(bytes: &[u8], offset: usize, expected: &[u8]) -> bool {
    bytes.get(offset..).is_some_and(|rest| rest.starts_with(expected))
}

fn first_member_is_ovf(header: &[u8]) -> bool {
    let name = header.iter().take(TAR_NAME_BYTES).take_while(|byte| **byte != 0);
    name.map(u8::to_ascii_lowercase).collect::<Vec<_>>().ends_with(b".ovf")
}

/// The name of the image format whose signature a disk begins with, if any. Checked before a guest boots.
///
/// Archives and compressed data do not count here: a guest may write those to a raw disk of its own.
pub fn other_format(start: &[u8]) -> Option<&'static str> {
    match Foreign::of_start(start)? {
        Foreign::Image { name, .. } => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_files_are_recognised_and_do_not_stop_a_boot() {
        for (start, program) in [
            (&b"\xfd7zXZ\0\0\x04\xe6\xd6"[..], "xz"),
            (b"\x1f\x8b\x08\x08", "gzip"),
            (b"\x28\xb5\x2f\xfd\x24", "zstd"),
            (b"BZh91AY&SY\x12", "bzip2"),
            (b"\x04\x22\x4d\x18\x64", "lz4"),
        ] {
            assert_eq!(Foreign::of_start(start), Some(compressed(program)));
            assert_eq!(other_format(start), None);
        }
        assert_eq!(Foreign::of_start(b"PK\x03\x04\x14\0"), Some(Foreign::Zip));
    }

    #[test]
    fn the_first_sectors_of_raw_disks_are_not_foreign() {
        // Empty, GRUB, FAT, XFS and LUKS.
        for start in [&b""[..], b"\xeb\x63\x90", b"\xeb\x3c\x90mkfs.fat", b"XFSB", b"LUKS\xba\xbe"]
        {
            let mut sector = start.to_vec();
            sector.resize(512, 0);
            assert_eq!(Foreign::of_start(&sector), None);
        }
    }

    #[test]
    fn a_vhd_footer_counts_only_if_it_describes_this_file() {
        let mut footer = [0; 512];
        footer[..8].copy_from_slice(b"conectix");
        footer[48..56].copy_from_slice(&4096_u64.to_be_bytes());
        footer[63] = 2;
        assert_eq!(Foreign::of_end(&footer, 4096 + 512), Some(Foreign::FixedVhd));
        assert_eq!(Foreign::of_end(&footer, 1 << 20), None);
    }
}
