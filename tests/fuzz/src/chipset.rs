//! Fuzzes the south bridge and the real-time clock of `pc-1`, with port accesses, configuration accesses and edits of
//! their saved state.
//!
//! Each device must accept the state that it has saved. Restoring the power-on state must leave no interrupt raised.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bellwether_statefile::Section;
use bellwether_vmm::base::layout::{RTC_IRQ, SCI_IRQ};
use bellwether_vmm::devices::line::Interrupts;
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::piix::{IsaBridge, PowerManagement};
use bellwether_vmm::devices::power::AcpiPm;
use bellwether_vmm::devices::rtc::Rtc;
use bellwether_vmm::devices::saved::{SavedDevice, decode, encode};
use bellwether_vmm::devices::ticker::Timed;
use bellwether_vmm::devices::{MovablePortDevice, PortDevice};

use crate::Target;
use crate::input::{Input, Seed};

const RTC: u64 = 0;
const PM: u64 = 1;
const SMBUS: u64 = 2;
const ISA_CONFIG: u64 = 3;
const PM_CONFIG: u64 = 4;
const PIN: u64 = 5;
const EDIT: u64 = 6;
const STEPS_MAX: usize = 64;

pub struct Chipset;

impl Target for Chipset {
    fn seeds(&self) -> Vec<Vec<u8>> {
        // Each step consists of its kind, an offset, the index of an access width, and a value.
        let steps: [&[[u64; 4]]; 4] = [
            &[[RTC, 0, 1, 0x820b], [RTC, 0, 1, 0x3107], [RTC, 0, 1, 0x720b], [RTC, 0, 0, 0x0c]],
            &[[PM_CONFIG, 0x40, 2, 0xb001], [PM_CONFIG, 0x80, 0, 1], [PM, 2, 1, 0x101]],
            &[[ISA_CONFIG, 0x60, 2, 0x0b0b_0a0a], [PIN, 1, 0, 1], [SMBUS, 2, 0, 0x40]],
            &[[EDIT, 0, 0, 0], [EDIT, 1, 0, 0], [EDIT, 2, 0, 0]],
        ];
        steps.iter().map(|steps| Seed::of(&steps.concat()).0).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let raised = Arc::new(AtomicU32::new(0));
        let levels = Arc::clone(&raised);
        let interrupts = Interrupts::new(move |irq, level| {
            let was_high = levels.fetch_xor(1 << irq, Ordering::SeqCst) & 1 << irq != 0;
            assert_ne!(was_high, level, "IRQ {irq} is set to the level that it has");
        });
        let acpi_pm = Arc::new(AcpiPm::new(interrupts.isa(SCI_IRQ)));
        let pm = PowerManagement::new(Arc::clone(&acpi_pm));
        let rtc = Rtc::new(Arc::default(), interrupts.isa(RTC_IRQ));
        let isa = IsaBridge::new(Arc::clone(&interrupts));
        let pins = [1, 2, 3, 4].map(|pin| interrupts.intx(2, pin));
        let pristine = (rtc.save(), isa.save(), acpi_pm.save(), acpi_pm.save_events());

        let (input, mut is_accepted) = (&mut Input(input), true);
        for _ in 0..STEPS_MAX {
            let Some(kind) = input.step(EDIT + 1) else { break };
            let (offset, width) = (input.number() as u16, input.pick(&[1, 2, 4]));
            let value = input.number().to_le_bytes();
            let (value, data) = (&value[..width], &mut [0; 4][..width]);
            match (kind, offset % 3) {
                (RTC, _) => access(&rtc, offset % 2, value, data),
                (PM, _) => access(&pm, pm.offset_of(offset).unwrap_or(offset % 16), value, data),
                (SMBUS, _) => {
                    pm.io_write(offset % 16, value);
                    pm.io_read(offset % 16, data);
                }
                (ISA_CONFIG, _) => isa.config_write(offset as u8, value),
                (PM_CONFIG, _) => pm.config_write(offset as u8, value),
                (PIN, _) => pins[usize::from(offset % 4)].set(value[0] & 1 != 0),
                (_, 0) => is_accepted &= restore_edited(&rtc, input),
                (_, 1) => is_accepted &= restore_edited(&pm, input),
                _ => is_accepted &= restore_edited(&isa, input),
            }
            for deadline in [rtc.tick(), pm.tick()].into_iter().flatten() {
                assert!(deadline.as_secs() < 3, "an interrupt is {deadline:?} away");
            }
        }
        rtc.restore(&rtc.save()).unwrap();
        pm.restore(&pm.save()).unwrap();
        isa.restore(&isa.save()).unwrap();
        rtc.restore(&pristine.0).unwrap();
        isa.restore(&pristine.1).unwrap();
        acpi_pm.restore(pristine.2);
        acpi_pm.restore_events(pristine.3);
        assert_eq!(raised.load(Ordering::SeqCst), 0, "an interrupt is stuck");
        is_accepted
    }
}

fn access(device: &dyn PortDevice, offset: u16, value: &[u8], data: &mut [u8]) {
    device.write(offset, value);
    device.read(offset, data);
}

/// Applies the input's edits to the device's saved state, and restores it. Returns false if the device refuses it.
fn restore_edited<D: SavedDevice>(device: &D, input: &mut Input<'_>) -> bool {
    let mut section: Section = encode(None, &device.save()).unwrap();
    input.edit(&mut section.bytes);
    decode::<D::Form>(&section).is_ok_and(|state| device.restore(&state).is_ok())
}
