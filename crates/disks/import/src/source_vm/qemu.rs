//! Copies the disks of a running QEMU, and later finds what has changed. It blocks, and runs on the source's host.
//!
//! ```text
//! warm import:  Host::inspect -> State::Running -> LiveDisks::open -> create_marks -> read ...
//! its resume:   Host::inspect -> State::Running -> LiveDisks::open -> check_marks  -> read ...
//!                             \-> not running   -> check_resumable, and read the SourceDisks
//! cutover:      Host::inspect -> State::Off     -> Host::read_bitmap
//! ```
//!
//! A dirty bitmap is trusted only if it has recorded every change since before the first read:
//!
//! | what happens to the disk | what shows it |
//! |---|---|
//! | QEMU crashes | the bitmap was never stored, or is still flagged as in use |
//! | the bitmap is cleared or recreated; the disk is resized, or shrunk and grown again | the watermark is missing |
//! | an external snapshot, a block copy, a move to another storage | the bitmap's name has the inode of its file |
//! | a rebase, or a commit into a backing file | `base_version` differs |
//! | a revert to an internal snapshot | QEMU refuses it while there is a bitmap, so a disk with snapshots gets none |
//! | a write to an external data file | such a disk gets no bitmap |
//! | a commit into the file, a write by QEMU's tools | the bitmap has those blocks |
//!
//! Nothing shows that the bitmap was disabled and enabled again, or that the file was overwritten with an older copy of
//! itself that has the bitmap.

mod bitmap;
mod changes;
mod libvirt;
mod live;
mod monitor;
mod nodes;
mod proxmox;
mod server;
mod socket;
mod top_file;
mod virsh;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_input::has_extension;

pub use self::changes::BitmapChanges;
pub use self::live::LiveDisks;
pub use self::monitor::Monitor;
use self::top_file::TopFile;
pub use self::top_file::check_resumable;

/// Where this host has the programs and files of libvirt, Proxmox VE and QEMU. The default is their usual places.
#[derive(Clone, Debug)]
pub struct Host {
    pub virsh: PathBuf,
    pub qemu_nbd: PathBuf,
    /// Proxmox VE's `/etc/pve`.
    pub pve_config: PathBuf,
    /// Proxmox VE's `/var/run/qemu-server`.
    pub pve_run: PathBuf,
    /// The timeout of one command to `virsh` or to QEMU's monitor.
    pub timeout: Duration,
}

impl Default for Host {
    fn default() -> Self {
        Self {
            virsh: "virsh".into(),
            qemu_nbd: "qemu-nbd".into(),
            pve_config: "/etc/pve".into(),
            pve_run: "/var/run/qemu-server".into(),
            timeout: Duration::from_secs(60),
        }
    }
}

/// A VM's state and settings on this host.
#[derive(Debug)]
pub struct Status {
    pub state: State,
    /// The description as its product has it now; `None` if that is unknown.
    pub description: Option<Vec<u8>>,
    /// Whether libvirt starts it when the host boots; `None` if that is unknown. Proxmox VE has that in the description.
    pub autostarts: Option<bool>,
    /// Whether it is an HA resource of Proxmox VE; `None` if that is unknown.
    pub is_ha_resource: Option<bool>,
}

/// Whether a VM runs.
#[derive(Debug)]
pub enum State {
    /// It has a QEMU process, which may be paused.
    Running(Monitor),
    Off,
    /// libvirt has saved its memory (a managed save). Its disks lack what its guest has not written yet.
    Saved,
    /// Why this host cannot tell, as a clause such as `virsh is not installed`.
    Unknown(String),
}

impl Status {
    const fn of(state: State) -> Self {
        Self { state, description: None, autostarts: None, is_ha_resource: None }
    }

    fn unknown(why: impl Into<String>) -> Self {
        Self::of(State::Unknown(why.into()))
    }
}

impl Host {
    /// Asks about the VM of a description, and changes nothing. With `qmp`, only that monitor socket is asked, and the
    /// state is unknown once QEMU has removed it.
    pub fn inspect(&self, file_name: &str, description: &[u8], qmp: Option<&Path>) -> Status {
        if let Some(socket) = qmp {
            Status::of(monitor::state_of_socket(socket, self.timeout))
        } else if has_extension(Path::new(file_name), "xml") {
            libvirt::inspect(self, file_name, description)
        } else if has_extension(Path::new(file_name), "conf") {
            proxmox::inspect(self, file_name, description)
        } else {
            Status::unknown("it is not a VM of libvirt or Proxmox VE")
        }
    }
}
