//! The subcommands `screenshot`, `send-keys` and `move-pointer`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bellwether_proto::v1::screen_input::Input;
use bellwether_proto::v1::{FrameRequest, PointerEvent, ScreenInput};
use bellwether_screen::{Framebuffer, keys};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::args::SocketArg;
use super::client::{client, explain};

#[derive(clap::Args, Debug)]
pub struct ScreenshotArgs {
    #[command(flatten)]
    socket: SocketArg,
    /// The PNG file to write. An existing file is replaced.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

#[derive(clap::Args, Debug)]
pub struct SendKeysArgs {
    #[command(flatten)]
    socket: SocketArg,
    /// Keys to press one after another, such as enter, f2, a or ctrl-alt-del.
    #[arg(value_name = "KEY", required_unless_present = "text", conflicts_with = "text")]
    keys: Vec<String>,
    /// Type this text instead, as on a US keyboard.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    text: Option<String>,
    /// The pause between two keys, in milliseconds. Firmware drops keys that a slow boot loader has not read yet.
    #[arg(long, default_value_t = 20, value_name = "MS")]
    delay_ms: u32,
}

#[derive(clap::Args, Debug)]
pub struct MovePointerArgs {
    #[command(flatten)]
    socket: SocketArg,
    /// Pixels from the left edge of the screen.
    x: u32,
    /// Pixels from the top edge of the screen.
    y: u32,
    /// Press and release this button there.
    #[arg(long, value_name = "BUTTON")]
    click: Option<Button>,
}

/// The mouse buttons, in the order of their bits in `PointerEvent::buttons`.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Button {
    Left,
    Middle,
    Right,
    WheelUp,
    WheelDown,
}

pub async fn move_pointer(MovePointerArgs { socket, x, y, click }: MovePointerArgs) -> Result<()> {
    let masks = click.map_or(vec![0], |button| vec![1 << button as u32, 0]);
    let events = masks.into_iter().map(move |buttons| ScreenInput {
        input: Some(Input::Pointer(PointerEvent { x, y, buttons })),
    });
    let mut client = client(&socket.api_socket).await?;
    let mut reply = client.screen(tokio_stream::iter(events)).await.map_err(explain)?.into_inner();
    reply.message().await.map(drop).map_err(explain)
}

pub async fn screenshot(args: ScreenshotArgs) -> Result<()> {
    let request = ScreenInput { input: Some(Input::Frame(FrameRequest { full: true })) };
    let mut client = client(&args.socket.api_socket).await?;
    let mut parts = client.screen(tokio_stream::once(request)).await.map_err(explain)?.into_inner();
    let mut screen = Framebuffer::default();
    while !screen.is_whole() {
        let part = parts.message().await.map_err(explain)?;
        screen.apply(&part.context("the VM was saved or stopped during the screenshot")?)?;
    }
    let png = screen.to_png()?;
    std::fs::write(&args.to, png).with_context(|| format!("write {}", args.to.display()))
}

pub async fn send_keys(args: SendKeysArgs) -> Result<()> {
    let chords = match &args.text {
        Some(text) => keys::type_text(text)?,
        None => args.keys.iter().map(|key| keys::parse_chord(key)).collect::<Result<_, _>>()?,
    };
    let mut client = client(&args.socket.api_socket).await?;
    let (to, input) = mpsc::channel(2 * keys::CHORD_KEYS_MAX);
    let mut reply = client.screen(ReceiverStream::new(input)).await.map_err(explain)?.into_inner();
    let typing = async move {
        for (index, chord) in chords.iter().enumerate() {
            if index > 0 {
                tokio::time::sleep(Duration::from_millis(args.delay_ms.into())).await;
            }
            for input in keys::inputs(chord) {
                let _reply_says_why = to.send(input).await;
            }
        }
    };
    // The reply stream has no messages. It ends once the VMM has passed all keys to the guest.
    tokio::select! {
        biased;
        ended = reply.message() => {
            ended.map_err(explain)?;
            bail!("the VM was saved or stopped before all keys were sent")
        }
        () = typing => {}
    }
    reply.message().await.map(drop).map_err(explain)
}
