use super::*;
use crate::devices::saved::tests::golden;

/// Reads a word of the EEPROM by bit-banging its pins in the `EECD` register, as Linux does.
fn read_eeprom(driver: &mut Driver, address: u32) -> u16 {
    const REQUEST_AND_SELECT: u32 = 0x42;
    driver.set(&[(EECD, 0x40)]);
    assert_eq!(driver.get(EECD) & 0x380, 0x180, "granted, present, and of 64 words");
    let mut clock = |bit: u32| {
        let pins = REQUEST_AND_SELECT | (bit & 1) << 2;
        driver.set(&[(EECD, pins), (EECD, pins | 1)]);
        let output = driver.get(EECD) >> 3 & 1;
        driver.set(&[(EECD, pins)]);
        output as u16
    };
    for bit in (0..9).rev() {
        clock((0b110 << 6 | address) >> bit);
    }
    (0..16).fold(0, |word, _| word << 1 | clock(0))
}

fn read_phy(driver: &mut Driver, register: u32) -> u32 {
    driver.set(&[(MDIC, 2 << 26 | 1 << 21 | register << 16)]);
    assert_eq!(driver.get(MDIC) >> 28, 1, "ready, without an error");
    driver.get(MDIC) & 0xffff
}

#[test]
fn the_eeprom_has_the_address_and_a_valid_checksum() {
    let mut driver = Driver::new();
    let words: Vec<u16> = (0..64).map(|address| read_eeprom(&mut driver, address)).collect();
    assert_eq!(words[..3], [0x0002, 0x105e, 0x0100]);
    assert_eq!(words.iter().fold(0u16, |sum, word| sum.wrapping_add(*word)), 0xbaba);
    for (address, word) in (0..).zip(words) {
        driver.set(&[(EERD, address << 8 | 1)]);
        assert_eq!(driver.get(EERD), u32::from(word) << 16 | address << 8 | 0x10);
    }
}

#[test]
fn the_phy_and_the_status_follow_the_link() {
    let mut driver = Driver::new();
    assert_eq!([2, 3].map(|register| read_phy(&mut driver, register)), [0x141, 0xc20]);
    assert_eq!((read_phy(&mut driver, 1) & 0x24, driver.get(STATUS) & 0xc3), (0x24, 0x83));
    driver.chip.set_link(false);
    assert_eq!((read_phy(&mut driver, 1) & 0x24, driver.get(STATUS) & 2), (0, 0));
    assert_eq!(driver.get(ICR), ICR_LSC);
    driver.set(&[(MDIC, 2 << 26 | 2 << 21)]);
    assert_eq!(driver.get(MDIC) >> 28, 5, "there is no second PHY");
}

#[test]
fn autonegotiation_is_reported_once_the_driver_unmasks_the_link_interrupt() {
    let mut driver = Driver::new();
    driver.set(&[(MDIC, 1 << 26 | 1 << 21 | 0x9340)]);
    assert_eq!((read_phy(&mut driver, 0), driver.get(ICR)), (0x1140, 0));
    driver.set(&[(IMS, ICR_LSC)]);
    assert_eq!(driver.get(ICR), ICR_LSC);
    driver.set(&[(IMS, ICR_LSC)]);
    assert!(!driver.chip.is_interrupting());
}

#[test]
fn the_interrupt_is_raised_while_a_cause_is_unmasked_and_unread() {
    let mut driver = Driver::new();
    let mut interrupts_after = |register, value| {
        driver.set(&[(register, value)]);
        driver.chip.is_interrupting()
    };
    assert!(!interrupts_after(ICS, ICR_TXDW | ICR_RXT0));
    assert!(interrupts_after(IMS, ICR_TXDW));
    assert!(!interrupts_after(IMC, !0));
    assert!(interrupts_after(IMS, ICR_RXT0));
    assert!(!interrupts_after(ICR, ICR_RXT0));
    assert_eq!([ICR, ICR].map(|register| driver.get(register)), [ICR_TXDW, 0]);
}

#[test]
fn a_reset_through_the_io_bar_reloads_the_address() {
    let mut driver = Driver::new();
    driver.set(&[(RA.start, 7), (PBA, 40), (IMS, !0)]);
    driver.chip.write_io(0, &CTRL.to_le_bytes());
    driver.chip.write_io(4, &CTRL_RST.to_le_bytes());
    let registers = [RCTL, IMS, RDLEN, PBA, RA.start, RA.start + 4];
    assert_eq!(registers.map(|it| driver.get(it)), [0, 0, 0, 0x18_0028, 0x105e_0002, 0x8000_0100]);
    let mut control = [0; 4];
    driver.chip.read_io(4, &mut control);
    assert_eq!(u32::from_le_bytes(control), 0x14_0240);
}

#[test]
fn the_golden_state_restores_and_completes_a_partly_sent_packet() {
    let (mut source, packet) = (Driver::new(), frame([0xff; 6], 100));
    source.send(&packet[..30], 0);
    let saved = golden("e1000.v1", &E1000V1 { config: config_space().save(), chip: source.chip });
    config_space().restore(&saved.config).unwrap();
    assert!(saved.chip.check(Mac([2; 6])).unwrap_err().to_string().contains("MAC address"));
    saved.chip.check(MAC).unwrap();
    let mut driver = Driver { chip: saved.chip, ..Driver::new() };
    assert_eq!(driver.offer(&packet), Reception::Delivered);
    assert_eq!(driver.send(&packet[30..], END), [packet]);
}
