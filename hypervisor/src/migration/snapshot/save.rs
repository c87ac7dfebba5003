//! Saves a machine: pauses the guest, drains and flushes the disks, then collects, writes and seals the state.
//!
//! ```text
//! create the file | hold -> vCPUs out -> disks idle -> sync | sections, memory  | seal
//! pre-copy        | hold -> vCPUs out -> disks idle ------> | sections, dirty   | seal
//!                 |                                         | sync of the disks |
//!  guest runs     |                       guest is paused
//! ```
//!
//! On any error the file is removed and the guest resumes. Resuming is the caller's job, because only the caller
//! knows why the guest is paused.

use std::path::Path;
use std::thread;
use std::time::Duration;

use bellwether_memory::{
    Copier, PreCopyError, SaveError as MemoryError, SaveOptions, StopSignal, collect_dirty,
    save_memory,
};
use bellwether_statefile::{
    Form, Identity, SealedFile, Section, StateFile, StateFileError, StateFileWriter,
};

use super::{DevicesV1, DiskFilesV1, ExamineError, HardwareV1, MachineV1};
use crate::base::clock;
use crate::base::gate::Hold;
use crate::devices::block::SyncError;
use crate::devices::saved::{SavedError, encode};
use crate::kvm::KvmError;
use crate::machine::Machine;
use crate::migration::network::DirectError;
use crate::migration::precopy::{Output, SpentResources, UnsealedPreCopy};

/// A vCPU exits from the guest within microseconds, so this limit should never be reached.
const VCPU_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The save fails if the outstanding disk requests take longer than this.
const DISK_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("save: {0}")]
    File(#[from] StateFileError),
    #[error(transparent)]
    Memory(#[from] MemoryError),
    #[error(transparent)]
    RemainingMemory(#[from] PreCopyError),
    #[error("save: {0}")]
    Kvm(#[from] KvmError),
    #[error("save: {0}")]
    Saved(#[from] SavedError),
    #[error("save: {0}")]
    Examine(#[from] ExamineError),
    #[error("save: sync disk {path}: {source}")]
    Sync { path: String, source: std::io::Error },
    #[error("{what} after {} s", after.as_secs())]
    Busy { what: &'static str, after: Duration },
    #[error("save: the guest has just stopped")]
    GuestEnded,
    #[error(transparent)]
    Direct(#[from] DirectError),
    #[error("save: the pre-copy has sent memory over the network, so there is no file to complete")]
    NoFile,
    #[error("save: the host has no random numbers")]
    Token,
}

/// The duration of each step of a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SaveTimes {
    pub stop_us: u64,
    pub save_us: u64,
    pub seal_us: u64,
    /// Checkpoints only: the time from the seal until the disks are cloned or copy-before-write has started.
    pub keep_us: u64,
    /// CLOCK_BOOTTIME when the last vCPU exited from the guest.
    pub stopped_at_ns: u64,
}

/// A sealed file and the timings of its save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Saved {
    pub file: SealedFile,
    pub times: SaveTimes,
}

impl Machine {
    /// Creates the state file, encrypted with this machine's key if it has one. This syncs the directory, so call it
    /// while the guest still runs.
    pub fn create_state_file(
        &self,
        directory: &Path,
        identity: Identity,
        form: Form<'_>,
    ) -> Result<StateFileWriter, SaveError> {
        remove_unsealed(&directory.join(identity.file_name()));
        let form = Form { key: self.state_key.as_ref(), ..form };
        Ok(StateFileWriter::create_as(form, directory, identity, &self.ram.regions())?)
    }

    /// Saves the machine, whose gate the caller has closed.
    pub fn save_into(&self, mut writer: StateFileWriter) -> Result<Saved, SaveError> {
        let begun = clock::boottime_ns();
        let stopped_at_ns = self.quiesce()?;
        let mut times =
            SaveTimes { stop_us: clock::us_since(begun), stopped_at_ns, ..Default::default() };
        self.serial.console().flush();
        let saving = clock::boottime_ns();
        for section in self.sections()? {
            writer.add_section(&section.kind, section.version, &section.bytes)?;
        }
        save_memory(&self.ram, &mut writer, &SaveOptions::default())?;
        times.save_us = clock::us_since(saving);
        let sealing = clock::boottime_ns();
        let file = writer.seal()?;
        times.seal_us = clock::us_since(sealing);
        Ok(Saved { file, times })
    }

    /// Completes and seals the file of a pre-copy. The caller must have closed the vCPU gate. Dirty logging stays on
    /// until the returned `SpentResources` is dropped. The caller can defer that drop until the downtime is over.
    pub fn save_remainder(
        &self,
        warm: UnsealedPreCopy,
    ) -> Result<(Saved, SpentResources), SaveError> {
        let UnsealedPreCopy { output, mut rest, round, throttle_guard, hinting, spent, .. } = warm;
        let Output::File(mut writer) = output else { return Err(SaveError::NoFile) };
        let begun = clock::boottime_ns();
        let stopped_at_ns = self.quiesce_without_sync()?;
        drop((throttle_guard, hinting));
        let mut times =
            SaveTimes { stop_us: clock::us_since(begun), stopped_at_ns, ..Default::default() };
        self.serial.console().flush();
        let saving = clock::boottime_ns();
        thread::scope(|scope| {
            let syncing = scope.spawn(|| self.sync_disks());
            for section in self.sections()? {
                writer.add_section(&section.kind, section.version, &section.bytes)?;
            }
            // Collect the dirty pages last, because saving a vCPU or a device may write to guest memory.
            collect_dirty(&self.ram, &spent.log, &mut rest).map_err(PreCopyError::Log)?;
            let (threads, never) = (SaveOptions::default().threads, StopSignal::default());
            let copier = Copier { threads, ..Copier::of_still(&self.ram, &spent.buffers, &never) };
            copier.round(&writer, round, &mut rest)?;
            syncing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        times.save_us = clock::us_since(saving);
        let sealing = clock::boottime_ns();
        let file = writer.seal()?;
        times.seal_us = clock::us_since(sealing);
        Ok((Saved { file, times }, spent))
    }

    /// Waits until the vCPUs and disks are idle, and syncs the disks. Returns the time at which the vCPUs had stopped.
    pub fn quiesce(&self) -> Result<u64, SaveError> {
        let stopped_at_ns = self.quiesce_without_sync()?;
        self.sync_disks()?;
        Ok(stopped_at_ns)
    }

    /// Like `quiesce`, without syncing the disks.
    fn quiesce_without_sync(&self) -> Result<u64, SaveError> {
        self.wait_vcpus_out()?;
        let stopped_at_ns = clock::boottime_ns();
        if self.gate.is_held(Hold::Ended) {
            return Err(SaveError::GuestEnded);
        }
        self.wait_disks_idle()?;
        Ok(stopped_at_ns)
    }

    /// Waits until the vCPUs and disks are idle. If the memory restore has failed, this does not wait for the vCPUs. A
    /// vCPU may then be blocked on a missing page, but such a vCPU executes nothing.
    pub fn wait_still(&self) -> Result<(), SaveError> {
        if !self.gate.is_held(Hold::IoError) {
            self.wait_vcpus_out()?;
        }
        self.wait_disks_idle()
    }

    /// Waits until the vCPUs and disks are idle, as `wait_still` does, and then syncs the disks. Used when the VM
    /// stops.
    pub fn settle(&self) -> Result<(), SaveError> {
        self.wait_still()?;
        self.sync_disks()
    }

    fn wait_vcpus_out(&self) -> Result<(), SaveError> {
        if self.gate.wait_vcpus_out(VCPU_STOP_TIMEOUT) {
            Ok(())
        } else {
            Err(SaveError::Busy { what: "a vCPU is still running", after: VCPU_STOP_TIMEOUT })
        }
    }

    fn wait_disks_idle(&self) -> Result<(), SaveError> {
        let what = "a disk request is still outstanding";
        if self.gate.wait_disks_idle(DISK_DRAIN_TIMEOUT) {
            Ok(())
        } else {
            Err(SaveError::Busy { what, after: DISK_DRAIN_TIMEOUT })
        }
    }

    pub fn sync_disks(&self) -> Result<(), SaveError> {
        for unit in self.writable_disks() {
            let disk = unit.device.disk();
            let path = || disk.path().display().to_string();
            let failed = |error: SyncError| SaveError::Sync { path: path(), source: error.into() };
            disk.sync_version().map_err(failed)?;
        }
        Ok(())
    }

    /// The state of everything but memory: devices, then vCPUs, then the interrupt controllers and timer.
    pub(super) fn sections(&self) -> Result<Vec<Section>, SaveError> {
        let disk_files = encode(None, &DiskFilesV1::of(self)?)?;
        let mut sections = self.live_sections()?;
        sections.insert(2, disk_files);
        Ok(sections)
    }

    /// Like `sections`, for a guest that keeps writing its disks. It does not access the storage.
    pub fn live_sections(&self) -> Result<Vec<Section>, SaveError> {
        let devices = DevicesV1 {
            plugged: self.plugs.devices(),
            ports: self.plugs.ports.save(),
            events: self.acpi_pm.save_events(),
        };
        let machine = MachineV1 {
            vcpus: self.spec.possible_vcpus(),
            disks: devices.plugged.disks.len() as u32,
            capabilities: self.vm.caps.clone(),
        };
        let mut sections = vec![
            encode(None, &machine)?,
            encode(None, &devices)?,
            encode(None, &self.serial.save())?,
            encode(None, &self.acpi_pm.save())?,
            encode(None, &self.config_ports.save())?,
        ];
        sections.extend(self.chipset.save()?);
        sections.extend(self.save_revision().map(|it| encode(None, &it)).transpose()?);
        if let Some(pc) = &self.pc {
            sections.push(encode(None, &HardwareV1::of(&self.spec.options.hardware))?);
            sections.extend(pc.save()?);
        }
        for disk in self.plugs.disks() {
            sections.extend(disk.save()?);
        }
        sections.extend(self.rng.save(None)?);
        sections.extend(self.balloon.save(None)?);
        sections.extend(self.ports.save(None)?);
        sections.push(encode(None, &self.ports.device.save_terminal())?);
        sections.push(encode(None, &self.watchdog.save())?);
        sections.extend(self.vsock.save(None)?);
        for nic in self.plugs.nics() {
            sections.extend(nic.save()?);
        }
        let vcpus = self.vcpus.map_stopped(|vcpu| vcpu.save(&self.vm.caps, &self.msrs))?;
        for (index, vcpu) in vcpus.iter().enumerate() {
            sections.push(encode(Some(index), vcpu)?);
        }
        if self.spec.options.hardware.hyperv {
            for (index, vcpu) in self.vcpus.stopped().enumerate() {
                sections.push(encode(Some(index), &vcpu.save_hyperv()?)?);
            }
        }
        sections.push(encode(None, &self.vm.save_platform()?)?);
        Ok(sections)
    }
}

/// Removes an unsealed file that a crashed attempt left at this path. A sealed file is kept, so that creating the
/// new one fails.
fn remove_unsealed(path: &Path) {
    let sealed = StateFile::inspect(path).map_or(true, |inspection| inspection.header.sealed);
    if !sealed && bellwether_broker::fs::remove_file(path).is_ok() {
        tracing::info!(path = %path.display(), "removed an unsealed state file of an earlier attempt");
    }
}
