//! A server between a viewer and a stand-in for the VMM. The fuzz target uses it too.

use bellwether_proto::v1::screen_input::Input;
use bellwether_screen::Framebuffer;
use bellwether_screen::rfb::{RfbError, Server};

use super::viewer::{GREETING, Viewer};

pub struct Session {
    pub server: Server,
    pub viewer: Viewer,
    /// The guest's current screen.
    pub screen: Framebuffer,
    /// The screen as of the last frame that the simulated VMM sent.
    sent: Option<Framebuffer>,
    is_frame_requested: bool,
    /// The bytes that the viewer has received.
    pub traffic: usize,
}

/// A screen with this many colours, in runs of this length.
pub fn picture(width: u32, height: u32, colors: u32, run: u32) -> Framebuffer {
    let mut screen = Framebuffer::new(width, height).unwrap();
    for (index, pixel) in (0..).zip(screen.pixels_mut().as_chunks_mut::<4>().0) {
        *pixel = (1 + index / run % colors).wrapping_mul(0x9e37_79b9).to_le_bytes();
    }
    screen
}

impl Session {
    pub fn open(screen: Framebuffer) -> Self {
        let mut session = Self {
            server: Server::new("web", screen.clone()),
            viewer: Viewer::default(),
            sent: Some(screen.clone()),
            screen,
            is_frame_requested: false,
            traffic: 0,
        };
        session.send(GREETING).unwrap();
        session
    }

    /// Sends bytes from the viewer, and runs the viewer, the server and the VMM until all three are idle.
    pub fn send(&mut self, bytes: &[u8]) -> Result<Vec<Input>, RfbError> {
        let inputs = self.server.receive(bytes)?;
        self.settle();
        Ok(inputs.into_iter().filter_map(|it| it.input).collect())
    }

    pub fn show(&mut self, screen: Framebuffer) {
        self.screen = screen;
        self.settle();
    }

    /// Replaces the VMM's stream, as a migration does.
    pub fn reconnect(&mut self) {
        (self.sent, self.is_frame_requested) = (None, false);
        self.server.restart_frames();
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            while self.server.has_output() {
                let output = self.server.output();
                assert!((1..1 << 20).contains(&output.len()));
                self.traffic += output.len();
                self.viewer.receive(&output);
            }
            if let Some(Input::Frame(request)) = self.server.frame_request().and_then(|it| it.input)
            {
                self.is_frame_requested = true;
                self.sent.take_if(|_| request.full);
            }
            let parts = self.screen.changes_since(self.sent.as_ref());
            if parts.is_empty() || !std::mem::take(&mut self.is_frame_requested) {
                return;
            }
            parts.iter().for_each(|part| self.server.apply(part).unwrap());
            self.sent = Some(self.screen.clone());
        }
    }

    /// Requests changes until none come, and checks that the viewer then shows the screen.
    pub fn check_picture(&mut self) {
        let mut rounds = 0..5;
        loop {
            let before = self.viewer.updates;
            self.send(&self.viewer.request(true)).unwrap();
            if self.viewer.updates == before {
                break;
            }
            rounds.next().expect("updates come although nothing changes");
        }
        for (index, pixel) in self.viewer.pixels.iter().enumerate() {
            let (x, y) = (index % self.viewer.width, index / self.viewer.width);
            let color = self.screen.color(x as u32, y as u32).unwrap_or(0);
            assert_eq!(*pixel, self.viewer.value_of(color), "the pixel at {x}, {y}");
        }
    }
}
