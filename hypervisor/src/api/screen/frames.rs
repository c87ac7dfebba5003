//! Answers a viewer's requests for frames.

use std::sync::Arc;
use std::time::Duration;

use bellwether_screen::Framebuffer;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::FrameSender;
use super::controls::ScreenSize;
use crate::devices::vga::Vga;

/// The minimum interval between two renderings.
const FRAME_INTERVAL: Duration = Duration::from_millis(40);
/// After this many renderings during which the screen did not change and no input arrived, the screen is rendered less
/// often.
const IDLE_AFTER_FRAMES: u32 = 25;
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// How many frames a viewer has asked for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    all: u64,
    full: u64,
}

impl Requests {
    pub fn add(&mut self, is_full: bool) {
        self.all += 1;
        self.full += u64::from(is_full);
    }
}

struct Picture {
    begun: Instant,
    screen: Arc<Framebuffer>,
}

/// Renders for all viewers, so that the cost does not grow with their number.
#[derive(Clone, Default)]
pub struct Renderer(Arc<Mutex<Option<Picture>>>);

impl Renderer {
    /// Returns a picture of the screen whose rendering began no earlier than this call.
    async fn picture(&self, vga: &Arc<Vga>) -> Result<Arc<Framebuffer>, Status> {
        let asked = Instant::now();
        let mut latest = Arc::clone(&self.0).lock_owned().await;
        if let Some(picture) = &*latest {
            if picture.begun >= asked {
                return Ok(Arc::clone(&picture.screen));
            }
            sleep_until(picture.begun + FRAME_INTERVAL).await;
        }
        let vga = Arc::clone(vga);
        // The rendering thread holds the lock on `latest` until it is done. So if reading video RAM blocks during a
        // restore, only one thread is blocked, however many viewers there are.
        let rendering = spawn_blocking(move || {
            let begun = Instant::now();
            let screen = Arc::new(vga.render().map_err(failed)?);
            *latest = Some(Picture { begun, screen: Arc::clone(&screen) });
            Ok(screen)
        });
        rendering.await.map_err(failed)?
    }
}

/// The screen's width and height.
pub async fn size(vga: Option<&Arc<Vga>>) -> Result<ScreenSize, Status> {
    let vga = Arc::clone(vga.ok_or_else(no_display)?);
    let (width, height) = spawn_blocking(move || vga.size()).await.map_err(failed)?;
    Ok(ScreenSize { width, height })
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("render the screen: {error}"))
}

/// Answers frame requests until the viewer has ended its stream. If a request is still unanswered at that moment, the
/// screen is checked for changes one last time.
pub async fn send_frames(
    renderer: &Renderer,
    vga: Option<&Arc<Vga>>,
    mut requests: watch::Receiver<Requests>,
    to: &FrameSender,
) -> Result<(), Status> {
    let mut answered = Requests::default();
    let mut shown: Option<Arc<Framebuffer>> = None;
    let mut unchanged = 0;
    while requests.wait_for(|it| *it != answered).await.is_ok() {
        let is_last = requests.has_changed().is_err();
        let wanted = *requests.borrow_and_update();
        let screen = renderer.picture(vga.ok_or_else(no_display)?).await?;
        let mut before = shown.replace(Arc::clone(&screen));
        if wanted.full != answered.full {
            before = None;
        }
        let comparing = spawn_blocking(move || screen.changes_since(before.as_deref()));
        let parts = comparing.await.map_err(failed)?;
        match parts.is_empty() {
            true if is_last => break,
            true => unchanged += 1,
            false => (answered, unchanged) = (wanted, 0),
        }
        for part in parts {
            to.send(Ok(part)).await.map_err(|_| Status::cancelled("the viewer has left"))?;
        }
        if unchanged > IDLE_AFTER_FRAMES {
            let has_input = timeout(IDLE_INTERVAL, requests.changed()).await.is_ok();
            unchanged = if has_input { 0 } else { IDLE_AFTER_FRAMES };
        }
    }
    Ok(())
}

fn no_display() -> Status {
    Status::failed_precondition("the VM has no display; give it one with `--display vga`")
}
