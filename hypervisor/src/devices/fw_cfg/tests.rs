use bellwether_memory::GuestRam;
use proptest::prelude::*;

use super::*;

const RAM: u64 = 2 << 20;

fn device() -> (FwCfg, GuestMemory) {
    let memory = GuestRam::new(RAM).unwrap().memory().clone();
    let device = FwCfg::new(memory.clone());
    device.fill(Items::default().item(5, &[4, 0]).file("etc/e820", vec![7; 20]));
    (device, memory)
}

fn describe(memory: &GuestMemory, at: u64, control: u32, length: u32, address: u64) {
    let raw = [&control.to_be_bytes()[..], &length.to_be_bytes(), &address.to_be_bytes()].concat();
    memory.write_slice(&raw, GuestAddress(at)).unwrap();
}

/// Starts the transfer whose descriptor is at `at`, and returns its result.
fn begin(device: &FwCfg, memory: &GuestMemory, at: u64) -> u32 {
    device.write(4, &((at >> 32) as u32).to_be_bytes());
    device.write(8, &(at as u32).to_be_bytes());
    u32::from_be(memory.read_obj(GuestAddress(at)).unwrap())
}

#[test]
fn firmware_finds_a_file_through_the_directory() {
    let (device, memory) = device();
    device.write(0, &0u16.to_le_bytes());
    let mut signature = [0; 4];
    signature.iter_mut().for_each(|byte| device.read(1, std::slice::from_mut(byte)));
    assert_eq!(&signature, b"QEMU");
    describe(&memory, 0x1000, 0x19 << 16 | CONTROL_SELECT | CONTROL_READ, 68, 0x2000);
    assert_eq!(begin(&device, &memory, 0x1000), 0);
    let mut directory = [0; 68];
    memory.read_slice(&mut directory, GuestAddress(0x2000)).unwrap();
    assert_eq!(directory[..12], [0, 0, 0, 1, 0, 0, 0, 20, 0, 0x20, 0, 0]);
    assert_eq!(&directory[12..21], b"etc/e820\0");
    describe(&memory, 0x1000, 0x20 << 16 | CONTROL_SELECT | CONTROL_SKIP, 18, 0);
    assert_eq!(begin(&device, &memory, 0x1000), 0);
    describe(&memory, 0x1000, CONTROL_READ, 4, 0x2000);
    assert_eq!(begin(&device, &memory, 0x1000), 0);
    assert_eq!(memory.read_obj::<[u8; 4]>(GuestAddress(0x2000)).unwrap(), [7, 7, 0, 0]);
}

#[test]
fn invalid_transfers_return_an_error() {
    let (device, memory) = device();
    let read = 0x20 << 16 | CONTROL_SELECT | CONTROL_READ;
    for (control, length, address) in [
        (read, 20, RAM - 4),
        (read, 20, u64::MAX - 3),
        (read, u32::MAX, 0x2000),
        (CONTROL_WRITE, 4, 0x2000),
    ] {
        describe(&memory, 0x1000, control, length, address);
        assert_eq!(begin(&device, &memory, 0x1000), CONTROL_ERROR, "{control:#x} {length}");
    }
    // A descriptor outside guest memory cannot receive a result.
    for at in [RAM - 8, RAM, u64::MAX - 7] {
        device.write(4, &((at >> 32) as u32).to_be_bytes());
        device.write(8, &(at as u32).to_be_bytes());
    }
    // A transfer may overwrite its own descriptor.
    describe(&memory, 0x1000, read, 20, 0x1000);
    assert_eq!(begin(&device, &memory, 0x1000), 0);
}

proptest! {
    /// The device must still work after any sequence of accesses.
    #[test]
    fn random_accesses_leave_the_device_working(
        steps in prop::collection::vec((0u16..12, 1usize..5, any::<u32>(), 0u32..64, any::<u16>()), 1..60),
    ) {
        let (device, memory) = device();
        for (port, width, value, control, item) in steps {
            describe(&memory, 0x1000, u32::from(item) << 16 | control, value, u64::from(value) & !3);
            device.write(8, &0x1000u32.to_be_bytes());
            device.write(port, &value.to_le_bytes()[..width]);
            device.read(port, &mut [0; 4][..width]);
            let saved = device.save();
            device.restore(saved);
        }
        describe(&memory, 0x1000, 5 << 16 | CONTROL_SELECT | CONTROL_READ, 2, 0x2000);
        prop_assert_eq!(begin(&device, &memory, 0x1000), 0);
        prop_assert_eq!(memory.read_obj::<u16>(GuestAddress(0x2000)).unwrap(), 4);
    }
}
