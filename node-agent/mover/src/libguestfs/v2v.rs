//! Runs `virt-v2v-in-place` on qcow2 overlays of read-only disks.
//!
//! The overlays are unnamed files in memory. So they put no plaintext on a disk, vanish when the mover is killed, and
//! only its cgroup limits their size.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_nbd::Exports;
use bellwether_types::DISKS_MAX;
use bellwether_types::text::shorten;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::retry_on_intr;
use serde_json::Value;
use tonic::Status;

use super::{Home, SOCKET, await_exit, installed};
use crate::failure::{Failure, Result};
use crate::link::Link;

/// Takes the program's path. It reads a line with the descriptor and the size of each overlay, and a line of XML. Its
/// output ends when all its programs have. It stops them when its input ends, and has a process group of its own for
/// that. Version 2 of qcow2 ignores discards, so trimming the guest's free space changes nothing.
const SCRIPT: &str = r#"
if read -r overlays && read -r domain; then
    (
        set -e
        name=0
        for overlay in $overlays; do
            qemu-img create -q -f qcow2 -o compat=0.10 -u -F raw -b "nbd+unix:///$name?socket=$HOME/$2" \
                "/proc/self/fd/${overlay%:*}" "${overlay#*:}"
            name=$((name + 1))
        done
        printf '%s\n' "$domain" >"$HOME/domain.xml"
        "$1" --machine-readable=stream:stdout --root single -i libvirtxml "$HOME/domain.xml"
        printf '\n{"type": "done"}\n'
    ) </dev/null 2>&1 &
    exec >/dev/null
    read -r nothing
    trap '' TERM
    kill 0
fi
rm -rf "$HOME"
"#;
/// The only sign of the outcome that every version gives.
const HAS_VIRTIO: &str = "This guest has virtio drivers installed.";
/// SELinux makes it relabel every file of the guest, without a word.
const SILENCE_MAX: Duration = Duration::from_secs(4 * 3600);
const CANCEL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const LINE_BYTES_MAX: usize = 64 << 10;
const MESSAGE_CHARS_MAX: usize = 400;
const WARNINGS_MAX: usize = 10;

static STARTED: Mutex<Option<io::Result<V2v>>> = Mutex::new(None);

pub struct V2v {
    shell: Child,
    home: Home,
    overlays: Vec<File>,
}

/// The outcome of a conversion that has succeeded.
pub struct Converted {
    /// One for each disk.
    pub overlays: Vec<File>,
    pub warnings: Vec<String>,
    /// How many NBD connections the disks have had. All have ended.
    pub connections: usize,
}

impl V2v {
    /// Starts the shell ahead of the job, because a jailed mover cannot. It ends with the mover's PID namespace.
    pub fn start_before_jail() {
        *STARTED.lock() = Some(Self::spawn());
    }

    /// Takes the shell from before the jail, or else starts one.
    pub fn start() -> Result<Self> {
        let started = STARTED.lock().take();
        started.unwrap_or_else(Self::spawn).map_err(unusable)
    }

    fn spawn() -> io::Result<Self> {
        let Some(program) = &installed().virt_v2v else {
            return Err(io::Error::other("it is not installed"));
        };
        let mut overlays = Vec::new();
        for _ in 0..DISKS_MAX {
            // The shell inherits these.
            overlays.push(File::from(memfd_create("overlay", MemfdFlags::empty())?));
        }
        // The appliance runs the guest's own programs, and has the network of its host. So it never gets ours.
        let mut wrapper = vec!["unshare", "--net", "--ipc"];
        if !rustix::process::geteuid().is_root() {
            wrapper.push("--map-current-user");
        }
        let home = Home::new()?;
        let shell =
            home.shell(&wrapper, SCRIPT).arg(program).arg(SOCKET).process_group(0).spawn()?;
        Ok(Self { shell, home, overlays })
    }

    /// Converts the guest on these disks, whose names are their positions.
    pub fn convert(
        mut self,
        disks: Arc<dyn Exports + Send + Sync>,
        is_uefi: bool,
        link: &Link,
    ) -> Result<Converted> {
        let exports = disks.list();
        self.overlays.truncate(exports.len());
        let mut request = String::new();
        for (overlay, (_, bytes)) in self.overlays.iter().zip(exports) {
            request += &format!("{}:{bytes} ", overlay.as_raw_fd());
        }
        request += &format!("\n{}\n", domain(&self.overlays, is_uefi));
        let server = self.home.serve(disks)?;
        if let Some(stdin) = &mut self.shell.stdin {
            let _its_output_says_why = stdin.write_all(request.as_bytes());
        }
        let warnings = self.read_log(link)?.into_warnings()?;
        self.home.stop_listening();
        let connections = server.join().map_err(|_| Status::internal("the NBD server failed"))?;
        Ok(Converted { overlays: std::mem::take(&mut self.overlays), warnings, connections })
    }

    /// Reads the output to its end, and reports each step in it.
    fn read_log(&mut self, link: &Link) -> Result<Log> {
        let Child { stdout: Some(stdout), stderr: Some(stderr), .. } = &mut self.shell else {
            return Err(unusable("it has no pipes"));
        };
        let (mut log, mut pending, mut buffer) = (Log::default(), Vec::new(), [0; 4096]);
        let mut last_output = Instant::now();
        while last_output.elapsed() < SILENCE_MAX {
            link.check()?;
            let mut pipes =
                [PollFd::new(stderr, PollFlags::IN), PollFd::new(stdout, PollFlags::IN)];
            retry_on_intr(|| poll(&mut pipes, Some(&CANCEL_INTERVAL))).map_err(unusable)?;
            // Only the commands around the script write to standard error.
            let length = match pipes.map(|it| !it.revents().is_empty()) {
                [true, _] => stderr.read(&mut buffer).map_err(unusable)?,
                [_, true] => stdout.read(&mut buffer).map_err(unusable)?,
                _ => continue,
            };
            if length == 0 {
                log.add(&pending);
                return Ok(log);
            }
            last_output = Instant::now();
            pending.extend_from_slice(&buffer[..length]);
            while let Some(end) = pending.iter().position(|it| *it == b'\n') {
                if let Some(step) = log.add(pending.drain(..=end).as_slice()) {
                    link.meter.begin(format!("virt-v2v: {step}"), 0);
                }
            }
            pending.truncate(LINE_BYTES_MAX);
        }
        Err(unusable("it has not answered for four hours"))
    }
}

impl Drop for V2v {
    fn drop(&mut self) {
        await_exit(&mut self.shell);
    }
}

/// The libvirt XML of a guest with these disks, in one line. For SATA, `/dev/sda` becomes `/dev/vda` in its files.
fn domain(overlays: &[File], is_uefi: bool) -> String {
    let firmware = if is_uefi { "efi" } else { "bios" };
    let mut disks = String::new();
    for (overlay, letter) in overlays.iter().zip('a'..='z') {
        disks += &format!(
            "<disk type='file' device='disk'><driver name='qemu' type='qcow2'/>\
             <source file='/proc/self/fd/{}'/><target dev='sd{letter}' bus='sata'/></disk>",
            overlay.as_raw_fd()
        );
    }
    format!(
        "<domain type='kvm'><name>guest</name><memory>1048576</memory><vcpu>1</vcpu>\
         <os firmware='{firmware}'><type>hvm</type></os><devices>{disks}</devices></domain>"
    )
}

/// The program's messages so far. Each is also a line of JSON.
#[derive(Default)]
struct Log {
    is_done: bool,
    has_virtio: bool,
    warnings: Vec<String>,
    error: Option<String>,
    /// The last line that is no JSON, such as an error of `qemu-img`.
    last_line: String,
}

impl Log {
    /// Returns the step that the line begins, if any.
    fn add(&mut self, line: &[u8]) -> Option<String> {
        let Ok(Value::Object(entry)) = serde_json::from_slice(line) else {
            if !line.trim_ascii().is_empty() {
                self.last_line = one_line(&String::from_utf8_lossy(line));
            }
            return None;
        };
        let message = one_line(entry.get("message").and_then(Value::as_str).unwrap_or_default());
        match entry.get("type")?.as_str()? {
            "message" => return Some(message),
            "done" => self.is_done = true,
            "error" => self.error = Some(message),
            "info" if message == HAS_VIRTIO => self.has_virtio = true,
            // A guest that already had virtio disks keeps their names.
            "warning" if message.contains("references unknown device \"vd") => {}
            "warning" if self.warnings.len() < WARNINGS_MAX => self.warnings.push(message),
            _ => {}
        }
        None
    }

    /// Fails unless the guest can now boot from a virtio disk. The leader does not retry INVALID_ARGUMENT.
    fn into_warnings(self) -> Result<Vec<String>> {
        let text = if !self.is_done {
            let reason = self.error.unwrap_or(self.last_line);
            format!(
                "virt-v2v-in-place cannot convert the guest: {}; fix that, or import the VM without --convert",
                if reason.is_empty() { "it has stopped" } else { reason.trim_end_matches('.') }
            )
        } else if !self.has_virtio {
            "virt-v2v-in-place has no virtio disk driver for the guest; for Windows, put virtio-win.iso into \
             /usr/share/virtio-win on the nodes, or import the VM without --convert"
                .into()
        } else {
            return Ok(self.warnings);
        };
        Err(Status::invalid_argument(text).into())
    }
}

fn one_line(text: &str) -> String {
    shorten(&Vec::from_iter(text.split_whitespace()).join(" "), MESSAGE_CHARS_MAX)
}

fn unusable(why: impl std::fmt::Display) -> Failure {
    Failure(Status::invalid_argument(format!(
        "this node cannot run virt-v2v-in-place: {why}; install virt-v2v and nbdkit, and check that \
         `libguestfs-test-tool` works for an ordinary user"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(lines: &[&str]) -> std::result::Result<Vec<String>, String> {
        let mut log = Log::default();
        for line in lines {
            log.add(line.as_bytes());
        }
        log.into_warnings().map_err(|failure| failure.0.message().into())
    }

    #[test]
    fn success_needs_a_clean_exit_and_virtio_drivers() {
        let virtio = &format!(r#"{{"type": "info", "message": "{HAS_VIRTIO}"}}"#);
        let warning = r#"{"type": "warning", "message": "no\n\nagent"}"#;
        let error = r#"{"type": "error", "message": "no root."}"#;
        let done = r#"{"type": "done"}"#;
        assert_eq!(outcome(&[warning, virtio, done]).unwrap(), ["no agent"]);
        assert!(outcome(&[done]).unwrap_err().contains("virtio-win"));
        assert!(outcome(&[virtio, "Killed", ""]).unwrap_err().contains(": Killed;"));
        assert!(outcome(&[error, "report a bug"]).unwrap_err().contains(": no root;"));
    }
}
