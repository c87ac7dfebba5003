//! Fuzzes the RFB server. An input decides what a viewer sends, and what the guest's screen shows meanwhile.
//!
//! A viewer must always be able to decode the output, and must end up with the guest's picture. Only valid input may
//! reach the VMM.

use bellwether_proto::v1::screen_input::Input as Event;
use bellwether_screen::rfb::{RfbError, Server};

use crate::Target;
use crate::input::{Input, Seed};
use crate::session::{Session, picture};
use crate::viewer::{self, DESKTOP_SIZE, EXTENDED_KEYS, GREETING, RAW, ZRLE};

const FORMAT: u64 = 0;
const ENCODINGS: u64 = 1;
const REQUEST: u64 = 2;
const SHOW: u64 = 3;
const RECONNECT: u64 = 4;
/// The kind of step that sends arbitrary bytes, from the handshake on, to a new RFB server instead of the session's.
const BYTES: u64 = 5;
const STEPS_MAX: usize = 12;
const SIDE_MAX: usize = 90;

pub struct Viewers;

fn step(session: &mut Session, kind: u64, input: &mut Input<'_>) -> Result<(), RfbError> {
    match kind {
        FORMAT => {
            let message = session.viewer.set_format(std::array::from_fn(|_| input.number() as u8));
            session.send(&[message, session.viewer.request(false)].concat())?;
        }
        ENCODINGS => {
            let known = [RAW, ZRLE, DESKTOP_SIZE, EXTENDED_KEYS, 7];
            session.send(&viewer::set_encodings(&[(); 3].map(|()| input.pick(&known))))?;
        }
        REQUEST => {
            let is_incremental = input.below(2) == 0;
            session
                .send(&viewer::request(is_incremental, [(); 4].map(|()| input.below(1 << 16))))?;
        }
        SHOW => {
            let [width, height, colors, run] =
                [SIDE_MAX, SIDE_MAX, 5000, 5000].map(|limit| 1 + input.below(limit) as u32);
            session.show(picture(width, height, colors, run));
        }
        RECONNECT => session.reconnect(),
        _ => feed(input.bytes(), 1 + input.below(64))?,
    }
    Ok(())
}

fn feed(bytes: &[u8], part_bytes: usize) -> Result<(), RfbError> {
    let screen = picture(70, 20, 3, 2);
    let mut server = Server::new("fuzz", screen.clone());
    for part in bytes.chunks(part_bytes) {
        for event in server.receive(part)?.into_iter().filter_map(|it| it.input) {
            assert!(match event {
                Event::Key(key) => matches!(key.code, 0x01..=0x7f | 0xe001..=0xe07f),
                Event::Pointer(at) => at.x < 70 && at.y < 20 && at.buttons < 32,
                Event::Frame(_) => false,
            });
        }
        if server.frame_request().is_some() {
            screen.changes_since(None).iter().for_each(|it| server.apply(it).unwrap());
        }
        while server.has_output() {
            assert!(!server.output().is_empty());
        }
    }
    Ok(())
}

impl Target for Viewers {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let formats = [
            [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0],
            [16, 16, 1, 1, 0, 31, 0, 63, 0, 31, 11, 5, 0, 0, 0, 0],
            [8, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        ];
        let steps = [ENCODINGS, 1, 2, 3, SHOW, 70, 66, 4, 2, REQUEST, 0, 3, 3, 9, 9, RECONNECT];
        let in_format = |format: &[u64; 16]| Seed::of(&[FORMAT]).numbers(format).numbers(&steps).0;
        let messages = [
            GREETING,
            &viewer::set_encodings(&[ZRLE]),
            &viewer::request(false, [0, 0, 70, 20]),
            &viewer::keystroke('A'.into()),
            &[5, 1, 0, 9, 0, 9, 6, 0, 0, 0, 0, 0, 0, 1, 0, 255, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xc8],
        ];
        let bytes = Seed::of(&[BYTES]).bytes(&messages.concat()).numbers(&[4]).0;
        formats.iter().map(in_format).chain([bytes]).collect()
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let (mut input, mut session) = (Input(input), Session::open(picture(70, 20, 3, 2)));
        for _ in 0..STEPS_MAX {
            let Some(kind) = input.step(BYTES + 1) else { break };
            if step(&mut session, kind, &mut input).is_err() {
                return false;
            }
        }
        session.check_picture();
        true
    }
}
