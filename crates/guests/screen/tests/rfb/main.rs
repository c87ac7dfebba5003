//! The RFB server, as a viewer sees it.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod session;
mod viewer;

use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{KeyEvent, PointerEvent};
use bellwether_screen::rfb::RfbError;
use session::{Session, picture};
use viewer::{DESKTOP_SIZE, EXTENDED_KEYS, RAW, ZRLE, keystroke, request, set_encodings};

const COLOR_MAP: [u8; 16] = [8, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const FORMATS: [[u8; 16]; 6] = [
    [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0],
    [32, 24, 1, 1, 0, 255, 0, 255, 0, 255, 16, 8, 0, 0, 0, 0],
    [32, 30, 0, 1, 3, 255, 3, 255, 3, 255, 20, 10, 0, 0, 0, 0],
    [16, 16, 1, 1, 0, 31, 0, 63, 0, 31, 11, 5, 0, 0, 0, 0],
    [8, 8, 0, 1, 0, 7, 0, 7, 0, 3, 5, 2, 0, 0, 0, 0],
    COLOR_MAP,
];

fn open(width: u32, height: u32, encodings: &[i32]) -> Session {
    let mut session = Session::open(picture(width, height, 2, 3));
    session.send(&set_encodings(encodings)).unwrap();
    session.check_picture();
    session
}

#[test]
fn every_format_and_encoding_shows_the_screen() {
    for (format, encoding) in FORMATS.into_iter().flat_map(|it| [(it, RAW), (it, ZRLE)]) {
        let mut session = Session::open(picture(69, 67, 2, 3));
        let message = [session.viewer.set_format(format), set_encodings(&[encoding])].concat();
        session.send(&message).unwrap();
        // Solid tiles, each size of palette, runs and raw tiles.
        for (colors, run) in [(1, 1), (2, 1), (3, 2), (16, 1), (17, 9), (2, 2000), (5000, 1)] {
            session.show(picture(69, 67, colors, run));
            session.check_picture();
        }
        let red = session.viewer.color_map.get(7);
        assert_eq!(red, (format == COLOR_MAP).then_some(&[255, 0, 0]));
    }
}

#[test]
fn a_large_screen_arrives_in_pieces_and_compressed() {
    let mut session = open(1100, 130, &[ZRLE, RAW]);
    assert!(session.traffic < 2000, "{}", session.traffic);
    session.show(picture(1100, 130, 1 << 20, 1));
    session.check_picture();
    assert!(open(1100, 130, &[RAW, ZRLE]).traffic > 1100 * 130 * 4);
}

#[test]
fn only_what_has_changed_and_is_requested_is_sent() {
    let mut session = Session::open(picture(200, 40, 2, 3));
    assert_eq!((session.viewer.name.as_str(), session.viewer.updates), ("web", 0));
    let mut sent = |message: Vec<u8>| {
        let before = session.traffic;
        session.send(&message).unwrap();
        session.traffic - before
    };
    assert_eq!(sent(request(true, [5, 5, 10, 2])), 16 + 20 * 4);
    assert_eq!(sent(request(true, [5, 5, 10, 2])), 0);
    assert_eq!(sent(request(false, [5, 5, 10, 2])), 16 + 20 * 4);
    assert_eq!(sent(request(false, [200, 0, 65535, 65535])), 0);
    session.check_picture();

    let (before, mut screen) = (session.traffic, session.screen.clone());
    screen.pixels_mut()[0] ^= 1;
    session.show(screen);
    assert_eq!(session.traffic - before, 16 + 64 * 16 * 4);
}

#[test]
fn a_viewer_is_resized_only_if_it_supports_desktop_size() {
    for (encodings, follows) in [(&[ZRLE, DESKTOP_SIZE][..], true), (&[ZRLE][..], false)] {
        let mut session = open(80, 20, encodings);
        for (width, height) in [(100, 70), (30, 10)] {
            session.show(picture(width, height, 5, 2));
            session.check_picture();
            assert_eq!(session.viewer.width, if follows { width as usize } else { 80 });
        }
    }
}

#[test]
fn a_new_stream_replaces_a_frame_that_was_cut_off() {
    let mut session = open(80, 20, &[ZRLE, DESKTOP_SIZE]);
    let mut part = picture(80, 20, 7, 1).changes_since(None).remove(0);
    part.last = false;
    session.server.apply(&part).unwrap();
    assert!(!session.server.has_output());
    session.screen = picture(40, 40, 3, 1);
    session.reconnect();
    assert_eq!(session.viewer.width, 40);
    session.check_picture();
}

#[test]
fn input_arrives_however_it_is_split_and_the_clipboard_is_skipped() {
    let extended = [255, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xc8];
    let (pointer, cut_text) = ([5, 0xe9, 0, 9, 255, 255], [6, 0, 0, 0, 0, 0, 0, 3, 4, 4, 4]);
    let bytes = [&cut_text[..], &keystroke('a'.into()), &extended, &pointer].concat();
    let key = |code, down| Input::Key(KeyEvent { code, down });
    let pointer = Input::Pointer(PointerEvent { x: 9, y: 19, buttons: 9 });
    for length in [1, 7, bytes.len()] {
        let mut session = open(80, 20, &[EXTENDED_KEYS]);
        assert!(session.viewer.has_extended_keys);
        let inputs = bytes.chunks(length).flat_map(|part| session.send(part).unwrap());
        let expected = [key(0x1e, true), key(0x1e, false), key(0xe048, true), pointer];
        assert_eq!(Vec::from_iter(inputs), expected);
    }
}

#[test]
fn an_invalid_message_ends_the_session() {
    let refusal = |bytes: &[u8]| open(8, 8, &[]).send(bytes).unwrap_err();
    assert_eq!(refusal(&[150]), RfbError::Message);
    assert_eq!(refusal(&[255, 1]), RfbError::Message);
    assert_eq!(refusal(&[0; 20]), RfbError::PixelFormat);
}
