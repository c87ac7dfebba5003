//! SeaBIOS and its VGA BIOS draw on the screen and take keys, also after a save and a restore.

use std::path::Path;
use std::process::{Command, Output};

use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{FrameRequest, Hardware, PauseRequest, ScreenFrame, ScreenInput};
use bellwether_screen::{Framebuffer, keys};
use tempfile::tempdir;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::common::{Config, LONG, Vmm, assert_refused};

/// A boot sector that announces itself on the serial port, and then prints the keys that it gets.
#[rustfmt::skip]
const ECHO: [u8; 19] = [
    0xba, 0xf8, 0x03, 0xb0, b'@', 0xee,     // mov   dx, 0x3f8; mov al, '@'; out dx, al
    0xb4, 0x00, 0xcd, 0x16,                 // next: int 16h, ah = 0: wait for a key
    0xb4, 0x0e, 0xbb, 0x07, 0x00,
    0xcd, 0x10,                             // int   10h, ah = 0eh: print it
    0xeb, 0xf3,                             // jmp   next
];

fn with_display(directory: &Path) -> Config {
    let (path, mut image) = (directory.join("disk.raw"), vec![0; 1 << 20]);
    image[..ECHO.len()].copy_from_slice(&ECHO);
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(&path, image).unwrap();
    let mut config = Config::new().with_disk(&path);
    let spec = config.spec();
    (spec.kernel, spec.cmdline) = Default::default();
    let hardware = Hardware { machine: "pc-1".into(), display: "vga".into(), ..Default::default() };
    spec.hardware = Some(hardware);
    config
}

struct Viewer {
    input: mpsc::Sender<ScreenInput>,
    frames: Streaming<ScreenFrame>,
    screen: Framebuffer,
}

impl Viewer {
    async fn open(vmm: &mut Vmm) -> Result<Self, Status> {
        let (input, from) = mpsc::channel(4);
        let frames = vmm.client.screen(ReceiverStream::new(from)).await?.into_inner();
        Ok(Self { input, frames, screen: Framebuffer::default() })
    }

    /// Waits for the next frame, and returns how many bytes of pixels it had.
    async fn update(&mut self) -> usize {
        let input = Some(Input::Frame(FrameRequest { full: false }));
        self.input.send(ScreenInput { input }).await.unwrap();
        let mut bytes = 0;
        loop {
            let part = timeout(LONG, self.frames.message()).await.expect("no frame arrives");
            let part = part.unwrap().expect("the stream has ended");
            bytes += part.rects.iter().map(|rect| rect.pixels.len()).sum::<usize>();
            if self.screen.apply(&part).unwrap() {
                return bytes;
            }
        }
    }

    /// Whether a later row of text begins with the same characters as the first one.
    fn repeats_first_row(&self, characters: usize) -> bool {
        let lines: Vec<_> = self.screen.pixels().chunks(720 * 4).collect();
        let lines: Vec<_> = lines.iter().map(|line| &line[..characters * 9 * 4]).collect();
        let is_blank = lines[..16].concat().iter().all(|byte| *byte == 0);
        !is_blank && lines.chunks(16).skip(1).any(|row| row == &lines[..16])
    }
}

fn client(vmm: &Vmm, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellwether-vmm"));
    command.args(arguments).arg("--api-socket").arg(vmm.socket()).output().unwrap()
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn the_screen_content_and_the_keyboard_survive_a_restore() {
    let directory = tempdir().unwrap();
    let config = with_display(directory.path());
    let mut source = Vmm::created(directory.path(), &config).await;
    assert_refused(Viewer::open(&mut source).await.map(drop), Code::Unavailable, &["created"]);
    source.start(1).await.unwrap();
    source.console().await.wait_text("@").await;
    let mut before = Viewer::open(&mut source).await.unwrap();
    assert_eq!(before.update().await, 720 * 400 * 4);
    assert!(!before.repeats_first_row(1));

    // The screen's first row begins with "SeaBIOS". Type "Sea", so that the echoed keys can be recognised by comparing
    // their pixels with that row.
    for input in keys::type_text("Sea").unwrap().iter().flat_map(|chord| keys::inputs(chord)) {
        before.input.send(input).await.unwrap();
    }
    while !before.repeats_first_row(3) {
        assert!(before.update().await <= 2 * 64 * 16 * 4, "only changed tiles are sent");
    }
    let mut target = source.moved(directory.path(), &config).await;
    assert_eq!(before.frames.message().await.unwrap(), None);

    let mut after = Viewer::open(&mut target).await.unwrap();
    after.update().await;
    assert!(after.repeats_first_row(3) && !after.repeats_first_row(4));
    assert!(client(&target, &["send-keys", "shift-b", "shift-i"]).status.success());
    assert!(client(&target, &["send-keys", "--text", "OS ("]).status.success());
    while !after.repeats_first_row(9) {
        after.update().await;
    }

    target.client.pause(PauseRequest {}).await.unwrap();
    let file = directory.path().join("screen.png");
    assert!(client(&target, &["screenshot", "--to", file.to_str().unwrap()]).status.success());
    let mut paused = Viewer::open(&mut target).await.unwrap();
    paused.update().await;
    assert!(paused.repeats_first_row(9));
    assert!(std::fs::read(file).unwrap() == paused.screen.to_png().unwrap());
    let refused = client(&target, &["send-keys", "a"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("paused"), "{refused:?}");
}

#[tokio::test]
async fn a_vm_without_a_display_refuses_frames_and_keys_and_limits_its_viewers() {
    let directory = tempdir().unwrap();
    let mut vmm = Vmm::running(directory.path(), &Config::new(), 1).await;
    let file = directory.path().join("screen.png");
    for (arguments, words) in [
        (&["screenshot", "--to", file.to_str().unwrap()][..], "--display vga"),
        (&["send-keys", "a"], "pc-1"),
    ] {
        let refused = client(&vmm, arguments);
        assert_eq!(refused.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&refused.stderr).contains(words), "{refused:?}");
    }
    let mut viewers = Vec::new();
    for _ in 0..8 {
        viewers.push(Viewer::open(&mut vmm).await.unwrap());
    }
    assert_refused(Viewer::open(&mut vmm).await.map(drop), Code::ResourceExhausted, &["8 viewers"]);
    drop(viewers.pop());
    timeout(LONG, async { while Viewer::open(&mut vmm).await.is_err() {} }).await.unwrap();
}
