use super::*;
use crate::devices::line::tests::recorded;
use crate::devices::saved::tests::golden;

const ACK: u8 = 0xfa;

pub(crate) fn unconnected() -> Ps2 {
    Ps2::new(Line::unconnected(), Line::unconnected())
}

fn read(ps2: &Ps2, port: u16) -> u8 {
    let mut byte = [0];
    ps2.read(port, &mut byte);
    byte[0]
}

pub(crate) fn drain(ps2: &Ps2) -> Vec<u8> {
    std::iter::from_fn(|| (read(ps2, CONTROL) & 1 != 0).then(|| read(ps2, DATA))).collect()
}

fn command(ps2: &Ps2, bytes: &[u8]) -> Option<GuestEnd> {
    let end = ps2.write(CONTROL, &bytes[..1]);
    end.or_else(|| bytes.get(1).and_then(|parameter| ps2.write(DATA, &[*parameter])))
}

fn send_to_keyboard(ps2: &Ps2, bytes: &[u8]) -> Vec<u8> {
    let send = |byte: &u8| {
        ps2.write(DATA, &[*byte]);
        drain(ps2)
    };
    bytes.iter().flat_map(send).collect()
}

pub(crate) fn send_to_mouse(ps2: &Ps2, bytes: &[u8]) -> Vec<u8> {
    let send = |byte: &u8| {
        command(ps2, &[0xd4, *byte]);
        assert_eq!(read(ps2, CONTROL) & 0x21, 0x21);
        drain(ps2)
    };
    bytes.iter().flat_map(send).collect()
}

fn tap(ps2: &Ps2, code: u32) -> Vec<u8> {
    ps2.key(code, true);
    ps2.key(code, false);
    drain(ps2)
}

#[test]
fn firmware_tests_the_controller_and_resets_the_keyboard() {
    let ps2 = unconnected();
    for (test, reply) in [(0xaa, 0x55), (0xab, 0), (0xa9, 0), (0xd0, 0xcf)] {
        command(&ps2, &[test]);
        assert_eq!(drain(&ps2), [reply]);
    }
    command(&ps2, &[0x60, 0x20]);
    assert_eq!(send_to_keyboard(&ps2, &[0xff, 0xf5, 0xf0, 2]), [ACK, 0xaa, ACK, ACK, ACK]);
    assert_eq!(tap(&ps2, 0x1e), [0u8; 0], "it is disabled");
    assert_eq!(send_to_keyboard(&ps2, &[0xf2, 0xf0, 0]), [ACK, 0xab, 0x83, ACK, ACK, 2]);
    command(&ps2, &[0x60, 0x61]);
    assert_eq!(send_to_keyboard(&ps2, &[0xf2, 0xf0, 0]), [ACK, 0xab, 0x41, ACK, ACK, 0x41]);
    assert_eq!(send_to_keyboard(&ps2, &[0xf4, 0xee, 0xfe, 0x01]), [ACK, 0xee, 0xee, 0xfe]);
    assert_eq!(tap(&ps2, 0x1e), [0x1e, 0x9e]);
}

#[test]
fn the_reset_line_resets_the_cpu_and_a20_does_not() {
    let ps2 = unconnected();
    for harmless in [&[0xd1, 0xdf][..], &[0xd1, 0xdd], &[0xff], &[0x60, 0xfe]] {
        assert_eq!(command(&ps2, harmless), None);
    }
    for reset in [&[0xfe][..], &[0xf0], &[0xd1, 0xfe]] {
        assert_eq!(command(&ps2, reset), Some(GuestEnd::Reset));
    }
}

#[test]
fn translation_gives_the_codes_of_set_1_for_every_key() {
    let (translated, direct) = (unconnected(), unconnected());
    command(&direct, &[0x60, 0]);
    send_to_keyboard(&direct, &[0xf0, 1]);
    for code in (0..0x100).chain(0xe000..0xe100) {
        assert_eq!(tap(&translated, code), tap(&direct, code), "{code:#x}");
    }
    assert_eq!(tap(&direct, 0xe048), [0xe0, 0x48, 0xe0, 0xc8]);
    assert_eq!([0, 0x9c, 0x60, 0xe11d].map(|code| tap(&direct, code).len()), [0; 4]);
}

#[test]
fn set_2_has_the_codes_of_a_real_keyboard() {
    let ps2 = unconnected();
    command(&ps2, &[0x60, 0]);
    assert_eq!(tap(&ps2, 0x1e), [0x1c, 0xf0, 0x1c]);
    assert_eq!(tap(&ps2, 0x41), [0x83, 0xf0, 0x83]);
    assert_eq!(tap(&ps2, 0xe053), [0xe0, 0x71, 0xe0, 0xf0, 0x71]);
    assert_eq!(tap(&ps2, 0xe046), [0xe1, 0x14, 0x77, 0xe1, 0xf0, 0x14, 0xf0, 0x77]);
    assert_eq!(tap(&ps2, 0xe037), [0xe0, 0x12, 0xe0, 0x7c, 0xe0, 0xf0, 0x7c, 0xe0, 0xf0, 0x12]);
    for (code, down) in [(0x38, true), (0xe037, true), (0x38, false), (0xe037, false)] {
        ps2.key(code, down);
    }
    assert_eq!(drain(&ps2), [0x11, 0x84, 0xf0, 0x11, 0xf0, 0x84], "SysRq");
}

#[test]
fn each_byte_raises_an_edge_on_the_irq_of_its_port() {
    let (interrupts, changes) = recorded();
    let ps2 = Ps2::new(interrupts.isa(1), interrupts.isa(12));
    assert_eq!(tap(&ps2, 0x1c), [0x1c, 0x9c]);
    assert_eq!(changes(), [(1, true), (1, false), (1, true), (1, false)]);
    // Linux tests the mouse's interrupt with command 0xd3, which returns a byte as if the mouse had sent it.
    command(&ps2, &[0xd3, 0xa5]);
    assert_eq!(changes(), []);
    command(&ps2, &[0x60, 0x47]);
    assert_eq!((read(&ps2, CONTROL) & 0x21, read(&ps2, DATA)), (0x21, 0xa5));
    assert_eq!(changes(), [(12, true), (12, false)]);
}

#[test]
fn command_replies_precede_queued_scan_codes_and_none_is_lost() {
    let ps2 = unconnected();
    ps2.key(0x3a, true);
    ps2.key(0x3a, false);
    command(&ps2, &[0xad]);
    command(&ps2, &[0x20]);
    assert_eq!(drain(&ps2), [0x55, 0x3a], "the disabled port sends no further byte");
    assert_eq!(send_to_keyboard(&ps2, &[0xed, 4]), [ACK, ACK, 0xba]);
    assert_eq!(ps2.save().keyboard.leds, 4);
}

#[test]
fn a_full_queue_drops_whole_keys() {
    let ps2 = unconnected();
    for _ in 0..1000 {
        ps2.key(0xe048, false);
    }
    assert!(!ps2.has_room());
    assert_eq!(drain(&ps2), [0xe0, 0xc8].repeat(170));
    assert!(ps2.has_room());
}

#[test]
fn the_mouse_has_a_wheel_once_a_driver_asks_for_it() {
    let ps2 = unconnected();
    assert_eq!(send_to_mouse(&ps2, &[0xff, 0xf2, 0xe1]), [ACK, 0xaa, 0, ACK, 0, 0xfe]);
    ps2.move_mouse(1, 1, 0, 1);
    assert_eq!(send_to_mouse(&ps2, &[0xe8, 3, 0xe9]), [ACK, ACK, ACK, 0x04, 3, 100]);
    ps2.move_mouse(0, 0, 0, 0);
    send_to_mouse(&ps2, &[0xf4]);
    ps2.move_mouse(3, 4, 1, 1);
    assert_eq!(drain(&ps2), [0x29, 3, 0xfc]);
    assert_eq!(send_to_mouse(&ps2, &[0xf3, 200, 0xf3, 100, 0xf3, 80, 0xf2])[6..], [ACK, 3]);
    ps2.move_mouse(0, 0, 1, 4);
    assert_eq!(drain(&ps2), [0x0c, 0, 0, 0xff]);
}

#[test]
fn a_slow_guest_loses_no_motion() {
    let ps2 = unconnected();
    send_to_mouse(&ps2, &[0xf4]);
    (0..100).for_each(|_| ps2.move_mouse(-200, 0, 0, 0));
    let moved: i32 = drain(&ps2).chunks(3).map(|packet| i32::from(packet[1] as i8)).sum();
    assert_eq!(moved, -20_000);
}

#[test]
fn the_golden_state_restores_queued_bytes_and_releases_held_keys() {
    let source = unconnected();
    send_to_mouse(&source, &[0xf4]);
    source.key(0xe01d, true);
    source.move_mouse(5, 0, 0, 0);
    assert_eq!(read(&source, DATA), 0xe0);
    let ps2 = unconnected();
    ps2.restore(&golden("i8042.v1", &source.save())).unwrap();
    assert!(ps2.keyboard_line.is_set());
    ps2.release_stuck_keys();
    assert_eq!(drain(&ps2), [0x1d, 0xe0, 0x9d, 0x08, 5, 0]);
}

#[test]
fn a_state_with_an_overlong_queue_is_refused() {
    let mut saved = Ps2V1::default();
    saved.mouse.output.resize(1000, 0);
    assert!(unconnected().restore(&saved).unwrap_err().to_string().contains("too long"));
}
