//! A kernel as a bzImage (Linux: Documentation/arch/x86/boot.rst), entered in long mode.
//!
//! ```text
//! 0x000  real-mode code, of which only the setup header from 0x1f1 on matters here
//! N      the 64-bit kernel, N = (setup_sects + 1) * 512; its entry point is at N + 0x200
//! ```

use linux_loader::bootparam::setup_header;
use vm_memory::ByteValued;

use super::BootError;
use super::source::Source;
use crate::GuestMemory;
use crate::base::layout;

const SECTOR: u64 = 512;

/// File offsets. The byte at `JUMP_OFFSET` gives the header's length, counted from `MAGIC`.
const SETUP_HEADER: usize = 0x1f1;
const JUMP_OFFSET: usize = 0x201;
const MAGIC: usize = 0x202;

/// The first version of the boot protocol that has a 64-bit entry point.
const PROTOCOL_MIN: u16 = 0x020c;
const XLF_KERNEL_64: u16 = 1;
const ENTRY_64: u64 = 0x200;

/// An opened and checked bzImage.
pub struct Image {
    source: Source,
    header: setup_header,
    body_at: u64,
    body_bytes: u64,
}

impl Image {
    /// Whether a file that begins with `head` has the bzImage magic.
    pub fn is_one(head: &[u8]) -> bool {
        head.get(MAGIC..MAGIC + 4) == Some(b"HdrS")
    }

    pub fn new(source: Source) -> Result<Self, BootError> {
        let mut header = setup_header::default();
        source.read(header.as_mut_slice(), SETUP_HEADER as u64)?;
        let path = source.path();
        let refuse = |why| Err(BootError::BadBzImage { path, why });
        if header.version < PROTOCOL_MIN || header.xloadflags & XLF_KERNEL_64 == 0 {
            return refuse(
                "it has no 64-bit entry point; give a 64-bit kernel, Linux 3.8 or newer",
            );
        }
        let sectors = match header.setup_sects {
            0 => 4,
            sectors => u64::from(sectors),
        };
        let body_at = (sectors + 1) * SECTOR;
        // Data after `syssize`, such as a signature, is not part of the kernel.
        let body_bytes = u64::from(header.syssize) * 16;
        if body_bytes <= ENTRY_64 {
            return refuse("its header declares no kernel image");
        }
        let body_bytes = body_bytes.min(source.bytes().saturating_sub(body_at));
        if body_bytes + 16 <= u64::from(header.syssize) * 16 {
            return Err(BootError::Truncated { what: "kernel", path: source.path() });
        }
        Ok(Self { source, header, body_at, body_bytes })
    }

    /// Checks that the kernel can decompress itself at its preferred address. Returns the end of the memory that it
    /// needs.
    pub fn check_fits(&self, memory_end: u64) -> Result<u64, BootError> {
        let address = self.address();
        let path = self.source.path();
        if address < layout::HIGH_START {
            return Err(BootError::TooLow { path, address });
        }
        let bytes = u64::from(self.header.init_size).max(self.body_bytes);
        let end = address.checked_add(bytes).filter(|&end| end <= memory_end);
        end.ok_or(BootError::TooLarge { path, address, bytes, end: memory_end })
    }

    /// Checks the command line's length against the kernel's limit.
    pub fn check_cmdline(&self, bytes: usize) -> Result<(), BootError> {
        let max = self.header.cmdline_size;
        if bytes as u64 <= u64::from(max) {
            Ok(())
        } else {
            Err(BootError::CmdlineTooLong { path: self.source.path(), bytes, max })
        }
    }

    pub fn load(&self, memory: &GuestMemory) -> Result<(), BootError> {
        self.source.copy(memory, self.body_at, self.body_bytes, self.address())
    }

    /// The end (exclusive) of the addresses that an initrd may use.
    pub fn initrd_end(&self) -> u64 {
        u64::from(self.header.initrd_addr_max) + 1
    }

    /// Where the kernel is entered in long mode.
    pub fn entry(&self) -> u64 {
        self.address() + ENTRY_64
    }

    /// The setup header. Fields that an older kernel's header lacks are zero.
    pub fn setup_header(&self) -> setup_header {
        let mut header = self.header;
        let bytes = header.as_mut_slice();
        let length = MAGIC - SETUP_HEADER + usize::from(bytes[JUMP_OFFSET - SETUP_HEADER]);
        bytes.iter_mut().skip(length).for_each(|byte| *byte = 0);
        header
    }

    fn address(&self) -> u64 {
        self.header.pref_address
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use proptest::prelude::*;

    pub const ADDRESS: u64 = 0x100_0000;

    const SYSTEM_SIZE: usize = 0x1f4;
    const PROTOCOL: usize = 0x206;
    const INITRD_ADDRESS_MAX: usize = 0x22c;
    const XLOAD_FLAGS: usize = 0x236;
    const CMDLINE_SIZE: usize = 0x238;
    const PREFERRED_ADDRESS: usize = 0x258;
    const INIT_SIZE: usize = 0x260;

    /// A file with the header of a current kernel, and a body of `body` bytes.
    pub fn file_bytes(body: usize) -> Vec<u8> {
        let mut raw = vec![0; 2 * SECTOR as usize + body];
        let mut put = |at: usize, bytes: &[u8]| raw[at..at + bytes.len()].copy_from_slice(bytes);
        put(SETUP_HEADER, &[1]);
        put(SYSTEM_SIZE, &(body.div_ceil(16) as u32).to_le_bytes());
        put(JUMP_OFFSET, &[0x6a]);
        put(MAGIC, b"HdrS");
        put(PROTOCOL, &0x20fu16.to_le_bytes());
        put(INITRD_ADDRESS_MAX, &0x7fff_ffffu32.to_le_bytes());
        put(XLOAD_FLAGS, &XLF_KERNEL_64.to_le_bytes());
        put(CMDLINE_SIZE, &2047u32.to_le_bytes());
        put(PREFERRED_ADDRESS, &ADDRESS.to_le_bytes());
        put(INIT_SIZE, &0x40_0000u32.to_le_bytes());
        raw
    }

    pub fn image_of(bytes: &[u8]) -> Result<Image, BootError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        Image::new(Source::open("kernel", file.path()).unwrap())
    }

    #[test]
    fn kernel_addresses_come_from_the_setup_header() {
        let image = image_of(&file_bytes(8000)).unwrap();
        assert_eq!(image.entry(), ADDRESS + 0x200);
        assert_eq!(image.initrd_end(), 0x8000_0000);
        assert_eq!(image.setup_header().as_slice(), &file_bytes(8000)[0x1f1..0x26c]);
        // To decompress itself, the kernel needs more memory than the size of its file.
        assert_eq!(image.check_fits(1 << 30).unwrap(), ADDRESS + 0x40_0000);
        let refused = image.check_fits(ADDRESS + 0x3f_ffff).unwrap_err().to_string();
        assert!(refused.contains("more memory"), "{refused}");
        assert!(image.check_cmdline(2047).is_ok() && image.check_cmdline(2048).is_err());
    }

    #[test]
    fn truncated_old_or_32_bit_kernel_is_refused() {
        let refused = |bytes: &[u8]| image_of(bytes).err().unwrap().to_string();
        let whole = file_bytes(8000);
        assert!(refused(&whole[..7000]).contains("is truncated"));
        assert!(refused(&whole[..0x210]).contains("is truncated"));
        let mut old = whole.clone();
        old[PROTOCOL] = 0x0b;
        assert!(refused(&old).contains("64-bit"));
        let mut narrow = whole.clone();
        narrow[XLOAD_FLAGS] = 0;
        assert!(refused(&narrow).contains("64-bit"));
        let mut empty = whole;
        empty[SYSTEM_SIZE..SYSTEM_SIZE + 4].fill(0);
        assert!(refused(&empty).contains("declares no kernel image"));
    }

    proptest! {
        #[test]
        fn random_headers_never_panic(head in proptest::collection::vec(any::<u8>(), 0..0x80)) {
            let mut bytes = file_bytes(2000);
            bytes[SETUP_HEADER..SETUP_HEADER + head.len()].copy_from_slice(&head);
            if let Ok(image) = image_of(&bytes) {
                let _end = image.check_fits(1 << 30);
                let _header = image.setup_header();
            }
        }
    }
}
