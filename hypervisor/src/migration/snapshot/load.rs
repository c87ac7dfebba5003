//! Loads a state file: validates it against this machine and host, then sets all state. Memory is loaded on demand.
//!
//! State is set in this order: demand paging of memory; vCPUs; interrupt controllers and timer; devices; all interrupt
//! routes in one call. The clock is set later, just before the guest runs.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bellwether_memory::{Ahead, AheadError, EventSink, LazyOptions, LazyRestore, RestoreError};
use bellwether_statefile::{Expect, Known, Section, Sections, StateFile, StateFileError};
use bellwether_types::{StateFileRef, VmId};

use super::disk_unit::DiskState;
use super::disks::follow_moves;
use super::nic_unit::NicState;
use super::unit::{UnitState, take, take_if_present};
use super::{DevicesV1, DiskFilesV1, HardwareV1, MachineV1};
use crate::devices::balloon::Balloon;
use crate::devices::chipset::ChipsetState;
use crate::devices::pci::PciHostV1;
use crate::devices::ports::{Ports, TerminalV1};
use crate::devices::power::AcpiPmV1;
use crate::devices::rng::Rng;
use crate::devices::saved::SavedError;
use crate::devices::serial::SerialV1;
use crate::devices::vsock::Vsock;
use crate::devices::watchdog::WatchdogV1;
use crate::kvm::KvmError;
use crate::kvm::hyperv::HypervV1;
use crate::kvm::platform::PlatformStateV1;
use crate::kvm::vcpu_state::{VcpuStateV1, align_counters};
use crate::machine::pc::{Restore, SectionError};
use crate::machine::{Machine, MachineError};

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("load: {0}")]
    File(#[from] StateFileError),
    #[error("load: {0}")]
    Saved(#[from] SavedError),
    #[error("load {path}: the file was saved from a VM with {theirs}, but this VM has {ours}")]
    Shape { path: String, theirs: String, ours: String },
    #[error(
        "load {path}: the file was saved by an earlier build with a different memory layout; \
         only that build can restore it"
    )]
    Layout { path: String },
    #[error("load {path}: this host {refusal}")]
    Processor { path: String, refusal: String },
    #[error("load: cannot attach the devices that the VM was saved with: {0}")]
    Fit(#[from] MachineError),
    #[error("load: {0}")]
    Kvm(#[from] KvmError),
    #[error("load: {0}")]
    Memory(#[from] RestoreError),
    #[error("load: {0}")]
    Ahead(#[from] AheadError),
}

impl From<SectionError> for LoadError {
    fn from(error: SectionError) -> Self {
        match error {
            SectionError::File(error) => Self::File(error),
            SectionError::Saved(error) => Self::Saved(error),
        }
    }
}

impl LoadError {
    /// Whether the error occurred after the load had begun to change the machine, which is then unusable.
    pub fn is_after_changes(&self) -> bool {
        matches!(
            self,
            Self::Fit(_)
                | Self::Kvm(_)
                | Self::Memory(_)
                | Self::Ahead(_)
                | Self::Saved(SavedError::Mismatch { .. })
        )
    }
}

/// Which differences between the saved VM and this machine a load tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadOptions {
    /// Replace the machine's disks and NICs with those that the guest was saved with, if they differ.
    pub fit: bool,
    /// Run the guest's TSC at this host's frequency, however much that differs from the saved frequency.
    pub host_tsc: bool,
    /// The guest resumes even if a disk was written or replaced since the save.
    pub accept_disks: bool,
}

/// The result of a load. All state is restored, except that memory may still be loading.
pub struct Loaded {
    /// The running memory restore, or `None` if all memory is already loaded.
    pub memory: Option<Arc<LazyRestore>>,
    pub platform: PlatformStateV1,
    /// The version (inode, size and modification time) that each disk file must still have when the guest resumes.
    pub disk_files: DiskFilesV1,
}

/// All sections of a file, decoded.
struct State {
    machine: MachineV1,
    devices: Option<DevicesV1>,
    serial: SerialV1,
    acpi_pm: AcpiPmV1,
    pci_host: PciHostV1,
    chipset: ChipsetState,
    pc: Vec<Restore>,
    disks: Vec<DiskState>,
    rng: UnitState<Rng>,
    nics: Vec<NicState>,
    ports: UnitState<Ports>,
    terminal: Option<TerminalV1>,
    balloon: UnitState<Balloon>,
    watchdog: Option<WatchdogV1>,
    vsock: Option<UnitState<Vsock>>,
    vcpus: Vec<VcpuStateV1>,
    /// The Hyper-V state of each vCPU. It is empty for a VM without the enlightenments.
    hyperv: Vec<HypervV1>,
    platform: PlatformStateV1,
}

impl Machine {
    /// Loads a sealed file into this machine, which must not have run. `on_event` receives the events of the memory
    /// restore. If memory was prefetched from the same file, it is used only after all checks have passed.
    pub fn load(
        &self,
        vm: VmId,
        file: &StateFileRef,
        ahead: &mut Option<Ahead>,
        on_event: EventSink,
        options: LoadOptions,
    ) -> Result<Loaded, LoadError> {
        let expect = Expect { vm_id: vm, epoch: file.epoch, generation: None, hash: file.hash };
        let begun = Instant::now();
        let known = ahead.as_mut().map(Ahead::take_index).unwrap_or_default();
        let mut file =
            StateFile::open_knowing(&file.path, &expect, self.state_key.as_ref(), known)?;
        let path = file.path().display().to_string();
        let mut sections = file.take_sections();
        self.check_hardware(&mut sections, &path)?;
        self.check_memory(&file, &path)?;
        let options = LoadOptions { fit: options.fit && !file.is_adopted(), ..options };
        let (state, disk_files) = self.load_devices(sections, &path, options)?;
        let checked_us = begun.elapsed().as_micros();
        let options = LazyOptions {
            fill_bytes_per_s_max: self.fill_bytes_per_s_max,
            on_event: Some(on_event),
            ..Default::default()
        };
        let memory = Arc::new(self.load_memory(file, ahead.take(), options)?);
        let memory_us = begun.elapsed().as_micros() - checked_us;
        // KVM maps some guest pages when the registers that point to them are set. If such a page is corrupt in the
        // file, KVM would block forever. So wait here until those pages are loaded.
        let hyperv_pages = state.hyperv.iter().flat_map(HypervV1::touched_pages);
        for address in state.vcpus.iter().flat_map(VcpuStateV1::touched_pages).chain(hyperv_pages) {
            memory.wait_page(address)?;
        }
        let platform = self.restore_vcpus_and_interrupt_controllers(state)?;
        let all_us = begun.elapsed().as_micros();
        tracing::info!(checked_us, memory_us, all_us, "loaded");
        Ok(Loaded { memory: Some(memory), platform, disk_files })
    }

    /// Loads device state that was received over the network. All memory must already have arrived. `name` is used
    /// in errors.
    pub fn load_received(
        &self,
        sections: Vec<Section>,
        name: &Path,
        options: LoadOptions,
    ) -> Result<Loaded, LoadError> {
        let (mut sections, path) = (Sections::new(name, sections), name.display().to_string());
        self.check_hardware(&mut sections, &path)?;
        let (state, disk_files) = self.load_devices(sections, &path, options)?;
        Ok(Loaded {
            memory: None,
            platform: self.restore_vcpus_and_interrupt_controllers(state)?,
            disk_files,
        })
    }

    /// Checks that this machine and its host could load a standby's state, without changing the machine.
    pub fn check_received(&self, sections: Vec<Section>) -> Result<(), LoadError> {
        let path = "the primary's state";
        let mut sections = Sections::new(Path::new(path), sections);
        self.check_hardware(&mut sections, path)?;
        let devices: Option<DevicesV1> = take_if_present(&mut sections, None)?;
        let _: Option<DiskFilesV1> = take_if_present(&mut sections, None)?;
        let revision: Option<super::revision::RevisionV1> = take_if_present(&mut sections, None)?;
        self.check_revision(revision.as_ref(), path)?;
        self.check_cpu_features(&self.decode(sections, devices, path)?, path)
    }

    /// Decodes and checks all sections, and sets the state of the devices.
    fn load_devices(
        &self,
        mut sections: Sections,
        path: &str,
        LoadOptions { fit, host_tsc, accept_disks }: LoadOptions,
    ) -> Result<(State, DiskFilesV1), LoadError> {
        let devices: Option<DevicesV1> = take_if_present(&mut sections, None)?;
        let disk_files: Option<DiskFilesV1> = take_if_present(&mut sections, None)?;
        let disk_files =
            if accept_disks { DiskFilesV1::default() } else { disk_files.unwrap_or_default() };
        let revision: Option<super::revision::RevisionV1> = take_if_present(&mut sections, None)?;
        if fit && let Some(devices) = &devices {
            let mut known = devices.plugged.clone();
            follow_moves(&mut known.disks, self, Path::new(path));
            let is_large = |slot| revision.iter().any(|it| it.large_sectors.contains(&slot));
            if self.plugs.fit(&known, is_large)? {
                tracing::warn!(devices = ?known, "using the devices that the VM was saved with");
            }
        }

        self.check_revision(revision.as_ref(), path)?;
        let mut state = self.decode(sections, devices, path)?;
        align_counters(&mut state.vcpus);
        if host_tsc {
            state.vcpus.iter_mut().for_each(|vcpu| vcpu.tsc_khz = None);
        }
        self.check_cpu_features(&state, path)?;
        self.set_devices(&state)?;
        revision.iter().try_for_each(|it| self.restore_revision(it))?;
        Ok((state, disk_files))
    }

    /// Restores the vCPUs and the interrupt controllers. Returns the platform state, from which the clock is set when
    /// the guest starts.
    fn restore_vcpus_and_interrupt_controllers(
        &self,
        mut state: State,
    ) -> Result<PlatformStateV1, LoadError> {
        let (saved, caps) = (&state.vcpus, &self.vm.caps);
        self.vcpus.map_stopped(|vcpu| vcpu.restore(&saved[usize::from(vcpu.id)], caps))?;
        for (vcpu, hyperv) in self.vcpus.stopped().zip(&state.hyperv) {
            vcpu.restore_hyperv(hyperv)?;
            state.platform.clock_ns = state.platform.clock_ns.max(hyperv.clock_ns());
        }
        self.vm.restore_platform(&state.platform)?;
        self.vm.irq.commit()?;
        Ok(state.platform)
    }

    /// Checks that a sealed file belongs to this VM and fits the machine, without changing the machine. The
    /// memory's contents and the host's CPU are not checked.
    pub fn check_file(
        &self,
        vm_id: VmId,
        path: &Path,
        hash: Option<[u8; 32]>,
    ) -> Result<(), LoadError> {
        let found = StateFile::inspect(path)?;
        let epoch = found.header.identity.epoch;
        let expect = Expect { vm_id, epoch, generation: None, hash: hash.unwrap_or(found.hash) };
        let key = self.state_key.as_ref();
        let mut file = StateFile::open_knowing(path, &expect, key, Known::default())?;
        let path = path.display().to_string();
        self.check_hardware(&mut file.take_sections(), &path)?;
        self.check_memory(&file, &path)
    }

    fn load_memory(
        &self,
        file: StateFile,
        ahead: Option<Ahead>,
        options: LazyOptions,
    ) -> Result<LazyRestore, LoadError> {
        match ahead {
            Some(ahead) if ahead.identity() == file.header().identity => {
                return Ok(LazyRestore::start_after(ahead, file, options)?);
            }
            Some(ahead) => ahead.discard()?,
            None => {}
        }
        Ok(LazyRestore::start(Arc::clone(&self.ram), file, options)?)
    }

    fn check_hardware(&self, sections: &mut Sections, path: &str) -> Result<(), LoadError> {
        let theirs: HardwareV1 = take_if_present(sections, None)?.unwrap_or_default();
        match theirs.difference(&HardwareV1::of(&self.spec.options.hardware)) {
            Some((theirs, ours)) => Err(LoadError::Shape { path: path.to_owned(), theirs, ours }),
            None => Ok(()),
        }
    }

    fn check_memory(&self, file: &StateFile, path: &str) -> Result<(), LoadError> {
        let total = |regions: &[bellwether_statefile::MemoryRegion]| {
            crate::base::layout::ram_bytes(regions) >> 20
        };
        let (theirs, ours) = (&file.header().regions, self.ram.regions());
        if *theirs == ours {
            return Ok(());
        }
        let (path, theirs, ours) = (path.to_owned(), total(theirs), total(&ours));
        Err(if theirs == ours {
            LoadError::Layout { path }
        } else {
            LoadError::Shape {
                path,
                theirs: format!("{theirs} MiB of memory"),
                ours: format!("{ours} MiB"),
            }
        })
    }

    fn decode(
        &self,
        mut sections: Sections,
        devices: Option<DevicesV1>,
        path: &str,
    ) -> Result<State, LoadError> {
        let machine: MachineV1 = take(&mut sections, None)?;
        let disks = self.plugs.disks();
        let ours = (self.spec.possible_vcpus(), disks.len() as u32);
        if (machine.vcpus, machine.disks) != ours {
            return Err(LoadError::Shape {
                path: path.to_owned(),
                theirs: format!("{} vCPUs and {} disks", machine.vcpus, machine.disks),
                ours: format!("{} and {}", ours.0, ours.1),
            });
        }
        let disks = disks.iter().map(|disk| disk.take(&mut sections));
        let disks = disks.collect::<Result<_, LoadError>>()?;
        let rng = self.rng.take(&mut sections, None)?;
        let ports = self.ports.take(&mut sections, None)?;
        let balloon = self.balloon.take(&mut sections, None)?;
        let vsock = self.vsock.take_if_present(&mut sections)?;
        let nics = self.plugs.nics().into_iter();
        let nics = nics.map(|nic| nic.take(&mut sections));
        let nics = nics.collect::<Result<_, LoadError>>()?;
        let vcpus = (0..machine.vcpus as usize)
            .map(|index| take(&mut sections, Some(index)))
            .collect::<Result<_, LoadError>>()?;
        let enlightened = if self.spec.options.hardware.hyperv { machine.vcpus } else { 0 };
        let hyperv = (0..enlightened as usize).map(|index| take(&mut sections, Some(index)));
        let hyperv = hyperv.collect::<Result<_, LoadError>>()?;
        let state = State {
            serial: take(&mut sections, None)?,
            acpi_pm: take(&mut sections, None)?,
            pci_host: take(&mut sections, None)?,
            chipset: ChipsetState {
                bridge: take(&mut sections, None)?,
                cmos: take(&mut sections, None)?,
                fw_cfg: take(&mut sections, None)?,
            },
            pc: self.pc.as_ref().map_or(Ok(Vec::new()), |pc| pc.take(&mut sections))?,
            platform: take(&mut sections, None)?,
            terminal: take_if_present(&mut sections, None)?,
            watchdog: take_if_present(&mut sections, None)?,
            machine,
            devices,
            disks,
            rng,
            nics,
            ports,
            balloon,
            vsock,
            vcpus,
            hyperv,
        };
        sections.finish()?;
        Ok(state)
    }

    /// Checks that this host supports all CPU features that the guest has seen.
    fn check_cpu_features(&self, state: &State, path: &str) -> Result<(), LoadError> {
        let Some(first) = state.vcpus.first() else { return Ok(()) };
        let Some(refusal) = self.host_cpu.refusal(&first.processor().needed()) else {
            return Ok(());
        };
        tracing::warn!(source = ?state.machine.capabilities, host = ?self.vm.caps, "incompatible CPU");
        Err(LoadError::Processor { path: path.to_owned(), refusal })
    }

    fn set_devices(&self, state: &State) -> Result<(), LoadError> {
        let (disks, nics) = (self.plugs.disks(), self.plugs.nics());
        for (disk, state) in disks.iter().zip(&state.disks) {
            disk.make_way(state)?;
        }
        for (nic, state) in nics.iter().zip(&state.nics) {
            nic.make_way(state)?;
        }
        self.rng.transport.make_way(&state.rng.transport)?;
        self.balloon.transport.make_way(&state.balloon.transport)?;
        self.ports.transport.make_way(&state.ports.transport)?;
        self.vsock.make_way_if_present(state.vsock.as_ref())?;
        for (disk, state) in disks.iter().zip(&state.disks) {
            disk.restore(state)?;
        }
        self.rng.restore(&state.rng, None)?;
        self.balloon.restore(&state.balloon, None)?;
        self.ports.restore(&state.ports, None)?;
        self.ports.device.restore_terminal(&state.terminal.clone().unwrap_or_default());
        self.vsock.restore_if_present(state.vsock.as_ref())?;
        for (nic, state) in nics.iter().zip(&state.nics) {
            nic.restore(state)?;
        }
        match &state.watchdog {
            Some(state) => self.watchdog.restore(state)?,
            None => self.watchdog.unmap(),
        }
        self.serial.restore(state.serial.clone())?;
        self.acpi_pm.restore(state.acpi_pm);
        if let Some(devices) = &state.devices {
            self.acpi_pm.restore_events(devices.events);
            self.plugs.ports.restore(devices.ports);
        }
        self.config_ports.restore(state.pci_host);
        self.chipset.restore(&state.chipset)?;
        state.pc.iter().try_for_each(|restore| restore())?;
        Ok(())
    }
}
