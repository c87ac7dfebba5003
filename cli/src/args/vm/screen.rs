//! `bell vm vnc`, `screenshot` and `send-keys`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::parse;

/// Serve a VM's screen to VNC viewers on this computer, until you press Ctrl-C
///
/// The VM needs a display: see --display in `bell vm create --help`. The command listens on 127.0.0.1 only, and
/// prints the address and a new random password for your viewer. The connection to the cluster is encrypted, and
/// uses your own login or certificate. After ten wrong passwords, it accepts no more viewers.
///
/// A viewer stays connected while the VM migrates, restarts or fails over. It is disconnected when the VM stays
/// stopped, or when the cluster's leader changes; connect again with the same password.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm vnc web-1\n  \
    bell vm vnc web-1 --port 5901    # and then: vncviewer 127.0.0.1::5901\n  \
    bell vm vnc web-1 -o json        # one line with the address and the password")]
pub struct VncArgs {
    /// VM name or ID
    pub vm: String,
    /// The local TCP port [default: the first free one from 5900 to 5999]
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
}

/// Save a picture of a running or paused VM's screen as a PNG file
///
/// The VM needs a display: see --display in `bell vm create --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm screenshot web-1 --to web-1.png\n  \
    bell vm screenshot web-1 --to latest.png --replace")]
pub struct ScreenshotArgs {
    /// VM name or ID
    pub vm: String,
    /// The file to create
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    pub replace: bool,
}

/// Press keys, or type text, on a VM's keyboard
///
/// The VM needs the machine type pc-1. Each KEY is pressed and released in turn. Join keys with `-` to press them
/// together. A key is a letter, a digit or a punctuation mark, or one of: enter, esc, tab, space, backspace, delete,
/// insert, home, end, pageup, pagedown, up, down, left, right, f1 to f12, ctrl, shift, alt, altgr, win, menu, print,
/// sysrq, pause, capslock, numlock, kp0 to kp9. Case is ignored, so a capital letter is shift-a.
///
/// Keys are those of a US keyboard. A guest with another layout sees what its layout has in their places. The audit
/// log records the request without its keys.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm send-keys web-1 ctrl-alt-delete\n  \
    bell vm send-keys web-1 down down enter\n  bell vm send-keys web-1 --text 'root' enter\n  \
    bell vm send-keys web-1 --text - < password.txt")]
pub struct SendKeysArgs {
    /// VM name or ID
    pub vm: String,
    /// Keys or combinations, such as enter or ctrl-alt-f2
    #[arg(value_name = "KEY", required_unless_present = "text")]
    pub keys: Vec<String>,
    /// ASCII text to type before any KEY; `-` reads it from standard input, which hides it from other local users
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub text: Option<String>,
    /// The pause after each keystroke, from 1ms to 1s; raise it if the guest loses keys
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "20ms")]
    pub delay: Duration,
}
