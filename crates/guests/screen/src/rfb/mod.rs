//! The server side of RFB, the protocol of VNC (RFC 6143), without I/O.
//!
//! ```text
//!             receive              --> keys, pointer -->
//!   viewer <-----------> Server    --> frame_request -->   VMM
//!             output               <-- apply <----------
//! ```
//!
//! Frames are requested only while the viewer waits for an update, so a slow viewer gets fewer updates, and nothing
//! queues up for it.

mod format;
mod handshake;
mod keyboard;
mod message;
mod region;
mod updates;
mod zrle;

use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{FrameRequest, PointerEvent, ScreenFrame, ScreenInput};

pub use self::handshake::{Challenge, Handshake, SECURITY_NONE, VERSION};
use self::keyboard::Keyboard;
use self::message::Message;
use self::updates::Updates;
use crate::{FrameError, Framebuffer};

/// The mask of the pointer's three buttons and its vertical wheel.
const BUTTONS: u8 = 0x1f;

/// Why a session cannot continue. The error messages never quote what the viewer has sent, because that may be text
/// that the user typed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RfbError {
    #[error("the viewer does not speak RFB 3")]
    Version,
    #[error("the viewer chose a security type that was not offered")]
    Security,
    #[error("wrong password")]
    Password,
    #[error("the viewer asked for an invalid pixel format; set it to full colour")]
    PixelFormat,
    #[error("the viewer sent a message of an unknown type")]
    Message,
}

enum Phase {
    Handshake(Handshake),
    ClientInit,
    Messages,
}

/// The session of one viewer. It asks for no password, so it must be behind other authentication.
pub struct Server {
    name: String,
    phase: Phase,
    /// The start of an incomplete message.
    received: Vec<u8>,
    /// How many bytes of the viewer's clipboard text are still to come. They are discarded.
    ignored_bytes: usize,
    /// Answers to the handshake that have not been sent.
    replies: Vec<u8>,
    keyboard: Keyboard,
    updates: Updates,
}

impl Server {
    /// Starts a session. `name` is the title of the viewer's window, and `screen` is the complete first picture.
    pub fn new(name: &str, screen: Framebuffer) -> Self {
        Self {
            name: name.to_owned(),
            phase: Phase::Handshake(Handshake::new(None)),
            received: Vec::new(),
            ignored_bytes: 0,
            replies: VERSION.to_vec(),
            keyboard: Keyboard::default(),
            updates: Updates::new(screen),
        }
    }

    /// Takes the next bytes from the viewer, and returns the keys and pointer events in them. After an error, send
    /// the remaining output and close the connection.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Vec<ScreenInput>, RfbError> {
        let mut received = std::mem::take(&mut self.received);
        received.extend_from_slice(bytes);
        let (mut used, mut inputs) = (0, Vec::new());
        while let Some(length) = self.step(&received[used..], &mut inputs)? {
            used += length;
        }
        received.drain(..used);
        self.received = received;
        Ok(inputs.into_iter().map(|input| ScreenInput { input: Some(input) }).collect())
    }

    /// Handles the first message in `bytes` if it is complete, and returns its length.
    fn step(&mut self, bytes: &[u8], inputs: &mut Vec<Input>) -> Result<Option<usize>, RfbError> {
        if bytes.is_empty() {
            return Ok(None);
        }
        if self.ignored_bytes > 0 {
            let length = self.ignored_bytes.min(bytes.len());
            self.ignored_bytes -= length;
            return Ok(Some(length));
        }
        match &mut self.phase {
            Phase::Handshake(handshake) => {
                let Some(message) = bytes.get(..handshake.expected_bytes()) else {
                    return Ok(None);
                };
                handshake.step(message, &mut self.replies)?;
                if handshake.is_done() {
                    self.phase = Phase::ClientInit;
                }
                Ok(Some(message.len()))
            }
            // The one byte of ClientInit can ask for exclusive access. It is ignored, because every screen is shared.
            Phase::ClientInit => {
                self.updates.write_server_init(&self.name, &mut self.replies);
                self.phase = Phase::Messages;
                Ok(Some(1))
            }
            Phase::Messages => {
                let Some((message, length)) = message::parse(bytes)? else { return Ok(None) };
                self.handle(message, inputs);
                Ok(Some(length))
            }
        }
    }

    fn handle(&mut self, message: Message, inputs: &mut Vec<Input>) {
        match message {
            Message::SetPixelFormat(format) => self.updates.set_format(format),
            Message::SetEncodings(encodings) => self.updates.set_encodings(encodings),
            Message::UpdateRequest { area, is_incremental } => {
                self.updates.request(area, is_incremental);
            }
            Message::Key { keysym, keycode, down } => {
                let events = self.keyboard.translate(keysym, keycode, down);
                inputs.extend(events.into_iter().map(Input::Key));
            }
            Message::Pointer { x, y, buttons } => {
                let screen = self.updates.screen();
                let x = x.min(screen.width().saturating_sub(1));
                let y = y.min(screen.height().saturating_sub(1));
                let buttons = (buttons & BUTTONS).into();
                inputs.push(Input::Pointer(PointerEvent { x, y, buttons }));
            }
            Message::CutText { length } => self.ignored_bytes = length,
        }
    }

    /// The frame request to send to the VMM now. `None` unless the viewer is waiting for an update and no request is
    /// outstanding.
    pub fn frame_request(&mut self) -> Option<ScreenInput> {
        let full = self.updates.ask()?;
        Some(ScreenInput { input: Some(Input::Frame(FrameRequest { full })) })
    }

    /// Takes a part of a frame from the VMM.
    pub fn apply(&mut self, part: &ScreenFrame) -> Result<(), FrameError> {
        self.updates.apply(part)
    }

    /// Call this when the stream from the VMM has been replaced by a new one. Forgets the outstanding frame request,
    /// which the new stream will not answer.
    pub fn restart_frames(&mut self) {
        self.updates.restart_frames();
    }

    pub fn has_output(&self) -> bool {
        !self.replies.is_empty() || self.updates.has_output()
    }

    /// The next bytes for the viewer. One call encodes less than 128 Ki pixels.
    pub fn output(&mut self) -> Vec<u8> {
        let mut output = std::mem::take(&mut self.replies);
        self.updates.write(&mut output);
        output
    }
}
