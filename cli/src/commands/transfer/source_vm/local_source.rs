//! A source VM as this machine sees it: its files, and what libvirt or Proxmox VE says about it.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_import::source_vm::qemu::{Host, State, Status};
use bellwether_import::source_vm::{SourceDisks, read_description};
use bellwether_import::{Error, Job, Visit};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use parking_lot::Mutex;

use super::wave::{Planned, sentence};
use crate::commands::Session;
use crate::commands::transfer::contents::{Contents, read_in_turn};
use crate::commands::work::Local;
use crate::exit::Failure;

/// The disks stay closed between the plan and the upload, so that many VMs need no more memory and file descriptors
/// than one.
#[derive(Clone, Default)]
pub struct LocalSource {
    pub vm: v1::SourceVm,
    pub file_name: String,
    /// The description, or what [`Self::assume`] has put in its place.
    pub description: Vec<u8>,
    pub directories: Vec<String>,
    /// The monitor socket that the user has given.
    pub qmp: Option<PathBuf>,
    /// Whether its product has shown it to be off, so that nobody was asked.
    pub was_off: Arc<AtomicBool>,
}

impl LocalSource {
    pub fn describe(&mut self, description: Vec<u8>) -> Result<(), Error> {
        self.vm = read_description(&self.file_name, &description)?;
        self.description = description;
        Ok(())
    }

    /// Takes a VM whose description only the cluster has. Its product is then asked about it by its UUID.
    pub fn assume(&mut self, vm: v1::SourceVm) {
        let mut uuid = vm.smbios_uuid.clone();
        uuid.retain(|it| it.is_ascii_hexdigit() || it == '-');
        self.description = match vm.product.as_str() {
            "libvirt" => format!("<domain><uuid>{uuid}</uuid></domain>").into(),
            "proxmox" => format!("memory: 512\nsmbios1: uuid={uuid}\n").into(),
            _ => Vec::new(),
        };
        self.vm = vm;
    }

    pub fn paths(&self) -> Vec<PathBuf> {
        self.directories.iter().map(PathBuf::from).collect()
    }

    pub fn open(&self, job: &Job) -> Result<SourceDisks, Error> {
        SourceDisks::open(job, &self.vm, &self.paths())
    }

    /// A monitor socket can only show that the VM runs. That it is off, only its product can.
    pub fn status(&self) -> Status {
        let host = Host::default();
        if let Some(socket) = &self.qmp {
            let status = host.inspect(&self.file_name, &self.description, Some(socket));
            if matches!(status.state, State::Running(_)) {
                return status;
            }
        }
        let status = host.inspect(&self.file_name, &self.description, None);
        self.was_off.fetch_or(matches!(status.state, State::Off), Ordering::Relaxed);
        status
    }

    /// Fails if this host knows that the source is not off, or no longer knows that it is.
    pub fn check_stopped(&self) -> Result<(), Error> {
        match self.status().state {
            State::Unknown(why) if self.was_off.load(Ordering::Relaxed) => Err(Error::SourceRuns {
                sign: format!("it was off, but now {why}"),
                remedy: "check whether it has moved to another host, and repeat the command",
            }),
            state => check_stopped(&state),
        }
    }

    /// Runs a step of the plan on a thread of its own.
    pub async fn examine<T: Send + 'static>(
        &self,
        session: &Session<'_>,
        step: impl FnOnce(&Self, &Job) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let source = self.clone();
        let mut local = Local::without_signals(session, "examine the source".into())?;
        local.run(move |job| Ok(step(&source, job))).await
    }
}

fn check_stopped(state: &State) -> Result<(), Error> {
    let (sign, remedy) = match state {
        State::Running(_) => ("this host runs its QEMU", "shut the VM down, and keep it off"),
        State::Saved => (
            "libvirt has saved its memory, so its disks lack its latest writes",
            "start the VM, and shut it down",
        ),
        State::Off | State::Unknown(_) => return Ok(()),
    };
    Err(Error::SourceRuns { sign: sign.into(), remedy })
}

/// Adds what this host knows to the plan of a VM whose source must be off.
pub fn require_off<T>(vm: &mut Planned<T>, status: &Status) {
    if let Err(error) = check_stopped(&status.state) {
        vm.block(sentence(&error));
    }
    vm.is_off = matches!(status.state, State::Off);
    // The reader's warnings say that its file does not show these.
    if status.autostarts.is_some() || status.is_ha_resource.is_some() {
        vm.plan.warnings.retain(|it| !it.starts_with("the file does not show"));
    }
    if status.autostarts == Some(true) {
        vm.warn(
            "libvirt starts the source when its host boots; turn that off with `virsh autostart --disable`".into(),
        );
    }
    if status.is_ha_resource == Some(true) {
        vm.warn(
            "The source is an HA resource, so Proxmox VE may start it again; remove it with `ha-manager remove`"
                .into(),
        );
    }
}

/// Checks the description against the one that its product has now. They may differ on purpose, as after a block copy,
/// but not by a snapshot that was taken or merged since, because the described file is then outdated.
pub fn compare_disks<T>(vm: &mut Planned<T>, source: &LocalSource, status: &Status) {
    let Some(present) = &status.description else { return };
    let Ok(now) = read_description(&source.file_name, present) else { return };
    // libvirt lists the files below an overlay.
    let names =
        |xml: &[u8], file: &str| String::from_utf8_lossy(xml).contains(&format!("'{file}'"));
    for v1::SourceDisk { label, file, .. } in now.disks {
        let described = source.vm.disks.iter().find(|it| it.label == label);
        let (label, shown) = (excerpt(&label), excerpt(&file));
        match described {
            Some(old) if old.file == file => {}
            Some(old) if names(present, &old.file) || names(&source.description, &file) => vm.block(format!(
                "disk {label} is now `{shown}`, because a snapshot was taken or merged; export the description again"
            )),
            _ => vm.warn(format!(
                "The source now has `{shown}` as disk {label}, which the description does not name"
            )),
        }
    }
}

/// Whether a disk that both lists have has two versions.
pub fn differ(these: &[v1::FoundDisk], those: &[v1::FoundDisk]) -> bool {
    these.iter().zip(those).any(|(this, that)| this.version != that.version)
}

/// The open disks of a source that must stay off. As the contents of an upload, they follow each other.
pub struct StoppedDisks {
    source: LocalSource,
    pub found: Vec<v1::FoundDisk>,
    pub files: Mutex<SourceDisks>,
}

impl StoppedDisks {
    pub fn open(job: &Job, source: &LocalSource) -> Result<Self, Error> {
        let files = source.open(job)?;
        Ok(Self { source: source.clone(), found: files.found(), files: Mutex::new(files) })
    }

    pub fn has_block_device(&self) -> bool {
        self.found.iter().any(|disk| disk.is_on_device)
    }

    /// The version of each disk; `None` if one is on a block device, whose version shows no writes.
    pub fn versions(&self) -> Option<Vec<String>> {
        if self.has_block_device() {
            return None;
        }
        Some(self.found.iter().map(|disk| disk.version.clone()).collect())
    }

    /// Fails if any disk has changed since it was opened, or if the source has started.
    pub fn check_unchanged(&self) -> Result<(), Error> {
        self.files.lock().check_unchanged()?;
        if self.may_run_unnoticed() { self.source.check_stopped() } else { Ok(()) }
    }

    /// Like [`Self::check_unchanged`], but the source's product need not answer.
    pub fn check_not_started(&self) -> Result<(), Error> {
        self.files.lock().check_unchanged()?;
        if self.may_run_unnoticed() { check_stopped(&self.source.status().state) } else { Ok(()) }
    }

    fn may_run_unnoticed(&self) -> bool {
        self.source.vm.takes_no_locks || self.has_block_device()
    }
}

impl Contents for StoppedDisks {
    fn read(
        &self,
        job: &Job,
        _step: &str,
        offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        let sizes = Vec::from_iter(self.found.iter().map(|disk| disk.bytes));
        let flow = read_in_turn(&sizes, offset, visit, |index, _, visit| {
            self.files.lock().read(job, index, visit)
        })?;
        if flow.is_continue() {
            self.check_unchanged()?;
        }
        Ok(flow)
    }
}
