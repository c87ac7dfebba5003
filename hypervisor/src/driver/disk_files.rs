//! Guards against disk files that were deleted, replaced or written by something else (ADR 0038).
//!
//! | when | check | otherwise |
//! |---|---|---|
//! | before a save or a migration | each path still names the open file | refused; the guest keeps running |
//! | every [`WATCH_PERIOD`] | the same, for writable disks | the status carries a warning |
//! | after a load, and again once the locks are held | each file is as it was saved | refused; the state file stays |

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::identity::{Naming, refresh_name};
use bellwether_types::text::shell_word;

use super::{Driver, VmmError};
use crate::base::gate::Hold;
use crate::base::periodic::Periodic;
use crate::devices::block::{Backend, Disk};
use crate::driver::status_cache::StatusCache;
use crate::lifecycle::Verb;
use crate::machine::slots::DiskUnit;
use crate::machine::{Machine, MachineError, STANDALONE_NAME};
use crate::migration::snapshot::{DiskChange, DiskFilesV1, ExamineError, LoadError};

const WATCH_PERIOD: Duration = Duration::from_secs(2);

/// A disk file differs from the one that the guest has been using.
#[derive(Debug, thiserror::Error)]
pub enum DiskFileError {
    #[error(
        "disk {path} {what}, so the guest's data is only in the file that its VMM holds open, and is lost \
         if the VM stops. {remedy}"
    )]
    Unnamed { path: PathBuf, what: &'static str, remedy: String },
    #[error(
        "read-only disk {path} {what}, so the guest's memory could not resume on it. Shut the guest down and \
         start it again, or remove that disk"
    )]
    UnnamedImage { path: PathBuf, what: &'static str },
    #[error(
        "disk {path} {} since the VM was saved, and resuming its memory could corrupt the disk. {remedy}",
        match change { DiskChange::Written => "was written", DiskChange::Replaced => "was replaced" }
    )]
    Changed { path: PathBuf, change: DiskChange, remedy: String },
    #[error(
        "disk {path} has {new} sectors, but the running guest expects {old}; restore the file's \
         previous size, or stop the VM and start it again"
    )]
    OtherSize { path: PathBuf, old: u64, new: u64 },
    #[error(
        "disk {path} is still being restored, so a copy of it lacks blocks; stop the VM, and restore it \
         again with --replace"
    )]
    Restoring { path: PathBuf },
    #[error(transparent)]
    Examine(#[from] ExamineError),
}

/// Refuses if a disk's path no longer names the file that the guest uses.
pub(super) fn check_named(machine: &Machine) -> Result<(), DiskFileError> {
    machine.plugs.disks().iter().try_for_each(|unit| check_disk_named(machine, unit.device.disk()))
}

/// Like [`check_named`], but skips read-only images. They hold no guest writes, and it is normal to replace one for the
/// next boot.
pub(super) fn check_writable_named(machine: &Machine) -> Result<(), DiskFileError> {
    let units = machine.plugs.disks();
    let mut writable = units.iter().map(|it| it.device.disk()).filter(|disk| !disk.is_read_only());
    writable.try_for_each(|disk| check_disk_named(machine, disk))
}

fn check_disk_named(machine: &Machine, disk: &Disk) -> Result<(), DiskFileError> {
    let what = match Naming::of(disk.path(), disk.file()).map_err(ExamineError::of(disk))? {
        Naming::SameFile => return Ok(()),
        Naming::Nothing => "is gone: the file was deleted or renamed",
        Naming::OtherFile => "was replaced: the path no longer names the open file",
    };
    let path = disk.path().to_owned();
    if disk.is_read_only() {
        return Err(DiskFileError::UnnamedImage { path, what });
    }
    Err(DiskFileError::Unnamed { path, what, remedy: rescue_steps(&machine.spec.name, disk) })
}

fn rescue_steps(vm: &str, disk: &Disk) -> String {
    let path = shell_word(disk.path());
    let (pid, fd) = (bellwether_broker::host_pid(), disk.file().as_raw_fd());
    let copy = format!("`/proc/{pid}/exe rescue-disk --pid {pid} --fd {fd} --to {path}`");
    match vm {
        STANDALONE_NAME => {
            format!("To rescue it, pause the VM, run {copy}, then stop the VM and boot it")
        }
        _ => format!(
            "To rescue it: `bell vm pause {vm}`; on the VM's node {copy}; if that succeeds, \
             `bell vm disk accept {vm} {path}`; `bell vm resume {vm}`. To discard that data in \
             favour of a file that you put there on purpose, run only the accept command"
        ),
    }
}

/// Fails if a disk has changed since `state_file` was sealed.
pub(super) fn check_unchanged(
    machine: &Machine,
    saved: &DiskFilesV1,
    state_file: &Path,
) -> Result<(), DiskFileError> {
    for unit in machine.plugs.disks() {
        let disk = unit.device.disk();
        if let Some(change) = saved.change_of(disk, state_file).map_err(ExamineError::of(disk))? {
            let accept = match machine.spec.name.as_str() {
                STANDALONE_NAME => "--accept-disks".to_owned(),
                vm => format!("`bell vm disk accept {vm} {}`", shell_word(disk.path())),
            };
            let remedy =
                format!("If its content is the same as at the save, confirm that with {accept}");
            return Err(DiskFileError::Changed { path: disk.path().to_owned(), change, remedy });
        }
    }
    Ok(())
}

/// Keeps the status's warning about deleted or replaced disk files up to date.
pub(super) fn watch(
    machine: &Arc<Machine>,
    status_cache: &Arc<StatusCache>,
) -> std::io::Result<Periodic> {
    let (machine, status_cache) = (Arc::downgrade(machine), Arc::clone(status_cache));
    Periodic::start("disk-files", WATCH_PERIOD, move || {
        machine.upgrade().iter().for_each(|machine| update_warning(machine, &status_cache));
    })
}

fn update_warning(machine: &Machine, status_cache: &StatusCache) {
    let warning = match check_writable_named(machine) {
        Ok(()) => None,
        Err(error @ DiskFileError::Unnamed { .. }) => Some(error.to_string()),
        // Ignore storage errors here. The guest's own requests report them.
        Err(_) => return,
    };
    if status_cache.view().disk_warning != warning {
        if let Some(warning) = &warning {
            tracing::error!(warning, "a disk file was deleted or replaced");
        }
        status_cache.update(|view| view.disk_warning = warning);
    }
}

impl Driver {
    /// Switches a running guest to the file that a disk's path names now. The guest does not notice.
    pub(crate) fn reopen_disk(&mut self, path: &Path) -> Result<(), VmmError> {
        self.next(Verb::Plug)?;
        let machine = self.owned()?;
        let found = machine.plugs.disk_at(path).map_err(MachineError::from)?;
        let (old, spec) = found;
        let known = old.device.disk();
        let naming = Naming::of(path, known.file()).map_err(ExamineError::of(known));
        if naming.map_err(DiskFileError::from)? == Naming::SameFile {
            return Ok(());
        }
        if known.filling().is_active() {
            return Err(DiskFileError::Restoring { path: path.to_owned() }.into());
        }
        refresh_name(path);
        let new = machine
            .plugs
            .open(&spec)
            .and_then(|it| it.with_large_sectors(known.has_large_sectors()));
        let new = new.map_err(MachineError::from)?;
        if new.sectors() != known.sectors() {
            let (old, new) = (known.sectors(), new.sectors());
            return Err(DiskFileError::OtherSize { path: path.to_owned(), old, new }.into());
        }
        // Sync the new file. The guest assumes that its earlier writes are durable, but a new copy may be only in the
        // page cache.
        let flushed = if new.is_read_only() { Ok(()) } else { new.sync() };
        flushed.map_err(|error| VmmError::Host {
            what: "flush the new disk file",
            source: error.into(),
        })?;
        self.unprotect()?;
        self.abort_pre_copy();
        self.end_copies("a disk file was replaced");
        let locks = self.locks.as_mut().ok_or(VmmError::Unlocked)?;
        let (locked_path, lock) = locks.lock_disk(&new)?;
        let new = Backend::replacement(new, spec.options.cache);
        machine.gate.hold(Hold::Save);
        if let Err(error) = machine.wait_still() {
            machine.gate.release(Hold::Save);
            return Err(error.into());
        }
        // If the replacement fails, the guest has lost its device and must stay paused.
        replace_unit(&machine, &old, new, spec).inspect_err(|_| self.is_spoiled = true)?;
        locks.replace(locked_path, lock);
        self.own_disks();
        machine.disk_faults.clear_fault(known.index());
        machine.gate.release(Hold::Save);
        update_warning(&machine, &self.status_cache);
        tracing::warn!(disk = %path.display(), "reopened the disk file");
        Ok(())
    }
}

/// Replaces a disk's device with a new one that uses `backend`, and transfers the old device's state to it, as a
/// migration would.
pub(super) fn replace_unit(
    machine: &Machine,
    old: &DiskUnit,
    backend: Backend,
    spec: bellwether_types::vm::DiskSpec,
) -> Result<(), VmmError> {
    let state = old.state();
    let new = machine.plugs.replace_disk(old, backend, spec)?;
    new.make_way(&state).map_err(MachineError::from)?;
    new.restore(&state).map_err(LoadError::from)?;
    Ok(machine.vm.irq.commit().map_err(MachineError::from)?)
}
