//! Fuzzes the loading of ELF and bzImage kernels. A successful load must leave the command line, the initrd and the
//! lowest pages intact. If a kernel is refused because of its headers, all memory must be untouched.

use std::fs;

use bellwether_memory::GuestRam;
use bellwether_types::VmId;
use bellwether_vmm::base::layout::{CMDLINE, GDT, HIGH_START, MODULES};
use bellwether_vmm::boot::{self, Boot, BootError, Entry};
use tempfile::TempDir;
use vm_memory::{Bytes, GuestAddress};

use crate::Target;
use crate::input::{Input, Seed, put};

const RAM: u64 = 4 << 20;
const FILE_BYTES_MAX: usize = 140_000;
const INITRD: [u8; 5000] = [0x1d; 5000];
const LINE: &str = "console=ttyS0";
/// The offset of the initrd's address in Linux's `boot_params`.
const RAMDISK_IMAGE: u64 = 0x218;

pub struct Kernels {
    ram: GuestRam,
    directory: TempDir,
}

impl Kernels {
    pub fn new() -> Self {
        let directory = crate::scratch();
        fs::write(directory.path().join("initrd"), INITRD).unwrap();
        Self { ram: GuestRam::new(RAM).unwrap(), directory }
    }

    fn has(&self, address: u64, bytes: &[u8]) -> bool {
        let mut found = vec![0; bytes.len()];
        self.ram.memory().read_slice(&mut found, GuestAddress(address)).is_ok() && found == bytes
    }
}

/// Builds a file from little-endian fields, each an offset and a value. A later field overwrites the unused high bytes
/// of an earlier one.
fn image(bytes: usize, fields: &[(usize, u64)]) -> Vec<u8> {
    let mut file = vec![0; bytes];
    fields.iter().for_each(|(at, value)| put(&mut file, *at, &value.to_le_bytes()));
    Seed::default().file(&file)
}

impl Target for Kernels {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let text = |text: &[u8; 4]| u64::from(u32::from_le_bytes(*text));
        let header =
            [(0, text(b"\x7fELF")), (4, 0x0102), (16, 2), (18, 62), (32, 64), (54, 56), (56, 2)];
        let load = [(64, 1), (72, 400), (88, HIGH_START), (96, 100), (104, 9000)];
        let notes =
            [(120, 4), (128, 176), (152, 40), (176, 4), (180, 4), (184, 3), (188, text(b"GNU\0"))];
        let pvh = [(196, 4), (200, 4), (204, 18), (208, text(b"Xen\0")), (212, HIGH_START)];
        let setup =
            [(0x1f1, 1), (0x1f4, 64), (0x201, 0x6a), (0x202, text(b"HdrS")), (0x206, 0x20f)];
        let limits =
            [(0x22c, 0x7fff_ffff), (0x236, 1), (0x238, 2047), (0x258, HIGH_START), (0x260, 9000)];
        vec![
            image(500, &[&header[..], &load, &notes, &pvh, &[(400, 0xf4)]].concat()),
            image(2048, &[&setup[..], &limits, &[(1536, 0xf4)]].concat()),
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let [kernel, initrd] = ["kernel", "initrd"].map(|name| self.directory.path().join(name));
        fs::write(&kernel, Input(input).file(FILE_BYTES_MAX)).unwrap();
        self.ram.free_pages(0, RAM).unwrap();
        let vm_id = VmId::from_uuid(uuid::Uuid::from_u128(7));
        let boot = Boot {
            room: <_>::default(),
            kernel: &kernel,
            initrd: Some(&initrd),
            cmdline: LINE,
            vcpus: 1,
            vm_id,
            oem_strings: &[],
            hardware: &Default::default(),
        };
        let place = match boot::load(self.ram.memory(), &boot) {
            Ok(Entry::Pvh { .. }) => MODULES,
            Ok(Entry::Linux { address, boot_params }) => {
                assert!((HIGH_START..RAM).contains(&address), "the entry is at {address:#x}");
                boot_params + RAMDISK_IMAGE
            }
            Err(error @ BootError::Memory { .. }) => panic!("the checks have missed this: {error}"),
            // These errors can occur while a segment is being copied, so guest memory may already have been written.
            Err(BootError::Truncated { .. } | BootError::Read { .. }) => return false,
            Err(error) => {
                assert_eq!(self.ram.resident_bytes().unwrap(), 0, "{error}");
                return false;
            }
        };
        let address: u32 = self.ram.memory().read_obj(GuestAddress(place)).unwrap();
        assert!(self.has(address.into(), &INITRD), "the initrd is not at {address:#x}");
        assert!(self.has(CMDLINE, LINE.as_bytes()) && self.has(0, &[0; GDT as usize]));
        true
    }
}
