//! Fuzzes the firmware configuration device against a model of its specification. The model predicts every byte that
//! the device returns or writes to memory.

use bellwether_memory::GuestRam;
use bellwether_vmm::devices::PortDevice;
use bellwether_vmm::devices::fw_cfg::{FwCfg, FwCfgV1, Items};
use vm_memory::{Bytes, GuestAddress};

use crate::Target;
use crate::attack::RAM;
use crate::input::{Input, Seed, put};

const SELECT: u64 = 0;
const READ: u64 = 1;
const TRANSFER: u64 = 2;
const ANY_PORT: u64 = 3;
const STEPS_MAX: usize = 32;
/// The start of the memory range that is compared with the model. The range extends to the end of RAM. Addresses in an
/// input are relative to this start.
const WATCHED: u64 = RAM - 0x2000;
const TRANSFER_BYTES_MAX: u32 = 1 << 20;

pub struct Firmware(GuestRam);

impl Firmware {
    pub fn new() -> Self {
        Self(GuestRam::new(RAM).unwrap())
    }

    fn watched(&self) -> Vec<u8> {
        let mut bytes = vec![0; (RAM - WATCHED) as usize];
        self.0.memory().read_slice(&mut bytes, GuestAddress(WATCHED)).unwrap();
        bytes
    }

    fn transfer(&self, device: &FwCfg, input: &mut Input<'_>) {
        let [at, target] = [(); 2].map(|()| WATCHED.wrapping_add(input.number()));
        let [item, control, length] = [(); 3].map(|()| input.number() as u32);
        let control = item << 16 | control & 0xffff;
        let raw =
            [&control.to_be_bytes()[..], &length.to_be_bytes(), &target.to_be_bytes()].concat();
        let is_described = self.0.memory().write_slice(&raw, GuestAddress(at)).is_ok();
        let (mut model, mut memory) = (device.save(), self.watched());
        device.write(4, &((at >> 32) as u32).to_be_bytes());
        device.write(8, &(at as u32).to_be_bytes());
        if is_described {
            let is_done = transfer(&mut model, &mut memory, control, length, target);
            write(&mut memory, at, &u32::from(!is_done).to_be_bytes());
        }
        model.address_high = 0;
        assert_eq!(device.save(), model);
        assert!(self.watched() == memory, "{control:#x} of {length} bytes to {target:#x}");
    }
}

/// Writes to `memory`, the model of guest RAM from `WATCHED` to its end. Bytes outside that range are ignored.
fn write(memory: &mut [u8], address: u64, bytes: &[u8]) {
    let (start, end) =
        (address.clamp(WATCHED, RAM), address.saturating_add(bytes.len() as u64).min(RAM));
    if start < end && address < RAM {
        put(
            memory,
            (start - WATCHED) as usize,
            &bytes[(start - address) as usize..(end - address) as usize],
        );
    }
}

fn take(model: &mut FwCfgV1, length: u32) -> Vec<u8> {
    let item = model.items.get(&model.selected).into_iter().flatten();
    let mut bytes = vec![0; length as usize];
    bytes.iter_mut().zip(item.skip(model.offset as usize)).for_each(|(to, from)| *to = *from);
    model.offset = model.offset.saturating_add(length);
    bytes
}

/// Applies a DMA transfer to the model. Returns whether the transfer succeeds.
fn transfer(
    model: &mut FwCfgV1,
    memory: &mut [u8],
    control: u32,
    length: u32,
    target: u64,
) -> bool {
    let [reads, skips, selects, writes] = [1, 2, 3, 4].map(|bit| control & 1 << bit != 0);
    if selects {
        (model.selected, model.offset) = ((control >> 16) as u16, 0);
    }
    if reads && length <= TRANSFER_BYTES_MAX {
        write(memory, target, &take(model, length));
        return length == 0 || target.saturating_add(length.into()) <= RAM;
    }
    if skips && !reads && !writes {
        model.offset = model.offset.saturating_add(length);
    }
    !reads && !writes
}

impl Target for Firmware {
    fn seeds(&self) -> Vec<Vec<u8>> {
        vec![
            Seed::of(&[SELECT, 0x19, READ, 2, READ, 0, ANY_PORT, 4, 2, 0]).0,
            Seed::of(&[TRANSFER, 0, 64, 0x20, 0b1100, 7, TRANSFER, 0, 64, 0, 0b10, 300]).0,
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (input, device) = (&mut Input(input), FwCfg::new(self.0.memory().clone()));
        self.0
            .memory()
            .write_slice(&[0xee; (RAM - WATCHED) as usize], GuestAddress(WATCHED))
            .unwrap();
        device.fill(Items::default().item(5, &[4, 0]).file("etc/e820", (1..=200).collect()));
        let items = device.save().items;
        for _ in 0..STEPS_MAX {
            match input.step(ANY_PORT + 1) {
                None => break,
                Some(SELECT) => drop(device.write(0, &(input.number() as u16).to_le_bytes())),
                Some(READ) => {
                    let (mut model, mut found) = (device.save(), vec![0; input.pick(&[1, 2, 4])]);
                    device.read(1, &mut found);
                    assert_eq!(found, take(&mut model, found.len() as u32));
                }
                Some(TRANSFER) => self.transfer(&device, input),
                Some(_) => {
                    let (port, width) =
                        (input.below(FwCfg::PORTS.len()) as u16, input.pick(&[1, 2, 4]));
                    device.write(port, &input.number().to_le_bytes()[..width]);
                    device.read(port, &mut [0; 4][..width]);
                }
            }
        }
        assert_eq!(device.save().items, items, "the guest has changed an item");
        true
    }
}
