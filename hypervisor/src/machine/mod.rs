//! The whole machine: KVM, memory, devices and vCPU threads, built from a specification.
//!
//! Building it takes no locks and runs nothing; the gate stays closed until the driver starts the guest.

mod cold_boot;
pub mod console_log;
pub mod growth;
pub mod pc;
pub mod slots;
pub mod vcpus;

use std::fs::File;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::devices::guest_agent::GuestServices;
use bellwether_broker::fs::{self, Open};
use bellwether_claim::console_log::ConsoleKind;
use bellwether_memory::{GuestRam, RamError, collapse_in_background};
use bellwether_statefile::StateKey;
use bellwether_types::vm::{DiskSpec, Spec, VmSpec};
use bellwether_types::{CpuModel, Processor, VmId};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::base::gate::Gate;
use crate::base::layout;
use crate::boot::BootError;
use crate::devices::Bus;
use crate::devices::balloon::Balloon;
use crate::devices::block::{Caching, Disk, DiskError, DiskFaults};
use crate::devices::chipset::Chipset;
use crate::devices::cmos::Cmos;
use crate::devices::console::{Console, OutputFile};
use crate::devices::generation::GenerationId;
use crate::devices::line::Interrupts;
use crate::devices::net::TapError;
use crate::devices::pci::{ConfigPorts, PciBus, PlugPorts};
use crate::devices::ports::Ports;
use crate::devices::power::{AcpiPm, I8042};
use crate::devices::rng::Rng;
use crate::devices::serial::Serial;
use crate::devices::tpm::TpmError;
use crate::devices::virtio::VirtioPci;
use crate::devices::vmclock::{self, VmClock};
use crate::devices::vsock::{Listener, Vsock};
use crate::devices::watchdog::Watchdog;
use crate::kvm::{EndSink, GuestBus, KvmError, Vcpu, Vm, cpuid, hyperv};
use crate::machine::growth::Growth;
use crate::machine::pc::{Added, Board, Pc};
use crate::machine::slots::{Devices, DiskUnit, Host, Plugs, Unit};
use crate::machine::vcpus::Vcpus;

/// The name of a VM that belongs to no cluster.
pub const STANDALONE_NAME: &str = "standalone";

/// Why a machine cannot be built or booted.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error(transparent)]
    Kvm(#[from] KvmError),
    #[error(transparent)]
    Ram(#[from] RamError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Boot(#[from] BootError),
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Tpm(#[from] TpmError),
    #[error("this host {0}")]
    Processor(String),
    #[error(
        "this VM can grow to {vcpus_max} vCPUs and, in steps of {step_mib} MiB, to {mib_max} MiB of memory; boot it \
         with --max-vcpus or --max-memory for more"
    )]
    Growth { vcpus_max: u32, mib_max: u64, step_mib: u64 },
    #[error("the VM's CPU can address only {0} MiB of memory; lower its --max-memory")]
    Reach(u64),
    #[error("a NIC has no MAC address")]
    NoMac,
    #[error("an e1000 NIC needs the machine type pc-1; use the model virtio")]
    E1000NeedsPc,
    #[error("PCI slot {slot} is in use, or is not valid for this type of device")]
    SlotTaken { slot: usize },
    #[error("open the serial output {path}: {source}")]
    SerialFile { path: PathBuf, source: io::Error },
    #[error("{what}: {source}")]
    Host { what: &'static str, source: io::Error },
}

/// Where the serial output goes, besides the console's ring buffer.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum SerialOutput {
    #[default]
    RingOnly,
    /// The output is appended to this file.
    File(PathBuf),
    /// The VMM's own standard output. Only the command line can select this.
    Stdout,
}

/// The inputs for building a machine, besides its specification.
pub struct Parts<'a> {
    pub serial: &'a SerialOutput,
    pub caching: Caching,
    /// The guest's CPU model. By default it follows from the specification and the host.
    pub processor: Option<Processor>,
    /// The VM generation ID. By default it is random.
    pub generation_id: Option<[u8; 16]>,
    /// Accepts the host's connections to the guest's vsock device.
    pub vsock_listener: Option<Listener>,
}

/// A machine that can boot, be restored into, run, and be saved.
pub struct Machine {
    /// The initial specification. It does not reflect hotplug or growth.
    pub spec: Spec,
    pub vm: Arc<Vm>,
    pub ram: Arc<GuestRam>,
    pub gate: Arc<Gate>,
    pub vcpus: Vcpus,
    pub growth: Arc<Growth>,
    pub serial: Arc<Serial>,
    pub acpi_pm: Arc<AcpiPm>,
    pub config_ports: Arc<ConfigPorts>,
    pub chipset: Chipset,
    /// The devices that only the machine type `pc-1` has.
    pub pc: Option<Pc>,
    pub plugs: Plugs,
    pub disk_faults: Arc<DiskFaults>,
    pub rng: Unit<Rng>,
    pub ports: Unit<Ports>,
    pub balloon: Unit<Balloon>,
    pub watchdog: Arc<Watchdog>,
    pub vsock: Unit<Vsock>,
    pub guest: GuestServices,
    /// The MSRs in a vCPU's saved state. The list never changes, so it is queried once.
    pub msrs: Vec<u32>,
    /// The CPU that this host can offer. Probed once, to keep it out of a migration's downtime.
    pub host_cpu: Processor,
    /// The encryption key for state files, if any.
    pub state_key: Option<StateKey>,
    /// The rate limit for loading the remaining memory in the background after an on-demand restore.
    pub fill_bytes_per_s_max: Option<u64>,
}

impl Machine {
    /// Builds the machine. `on_end` is called when the guest ends.
    pub fn build(spec: Spec, parts: Parts<'_>, on_end: &EndSink) -> Result<Self, MachineError> {
        let Parts { serial, caching, processor, generation_id, vsock_listener } = parts;
        let gate = Arc::new(Gate::new());
        // Open the disks first, so that a bad one fails before the expensive steps.
        let disks = open_disks(&spec, caching)?;
        let ram = Arc::new(GuestRam::with_regions(&layout::regions_of(&spec)?)?);
        let clock_page = Arc::new(GuestRam::with_regions(&[vmclock::REGION])?);
        let vm = Arc::new(Vm::with_shared(&ram, Some(&clock_page), layout::Room::of(&spec).bytes)?);
        let serial = Arc::new(build_serial(&vm, serial)?);
        gate.barrier.register(serial.console());
        let interrupts = Interrupts::of(Arc::clone(&vm.irq));
        let acpi_pm = Arc::new(AcpiPm::new(interrupts.isa(layout::SCI_IRQ)));
        let disk_faults = DiskFaults::new(Arc::clone(&gate));
        let host = Host {
            vm: Arc::clone(&vm),
            ram: Arc::clone(&ram),
            gate: Arc::clone(&gate),
            disk_faults: Arc::clone(&disk_faults),
            caching,
            vcpus: spec.possible_vcpus() as usize,
            is_revised: spec.is_revised(),
            machine: spec.options.hardware.machine,
            interrupts: Arc::clone(&interrupts),
        };
        let (rng, ports, balloon) = (host.rng()?, host.ports()?, host.balloon()?);
        let vsock = host.vsock(vsock_listener)?;
        let guest = GuestServices::new(Arc::clone(ports.device.agent()));
        let mut on_bus = vec![rng.on_bus()?, ports.on_bus()?, balloon.on_bus()?, vsock.on_bus()?];
        let watchdog = Watchdog::start(Arc::clone(&gate), Arc::clone(&ram), Arc::clone(on_end));
        let watchdog = watchdog.map_err(self::host("start the watchdog's thread"))?;
        on_bus.push((layout::SLOT_WATCHDOG, Arc::clone(&watchdog) as _));
        let pci = Arc::new(PciBus::new(on_bus).wired_to(Arc::clone(&interrupts)));
        let plugs = Plugs::new(host, Arc::clone(&pci), PlugPorts::new(Arc::clone(&acpi_pm)));
        plugs.fill(disks, &spec)?;
        let config_ports = Arc::new(ConfigPorts::new(Arc::clone(&pci)));
        let generation = build_generation(&spec, generation_id, &vm, &acpi_pm)?;
        let clock = VmClock::new(clock_page, generation.counter());
        let chipset = Chipset::new(&pci, ram.memory().clone(), generation, clock);
        let mut bus = Bus::new(Arc::clone(&pci), Arc::clone(&chipset.generation));
        bus.attach(Serial::PORTS, Arc::clone(&serial) as _);
        bus.attach(PlugPorts::PORTS, Arc::clone(&plugs.ports) as _);
        bus.attach(ConfigPorts::PORTS, Arc::clone(&config_ports) as _);
        chipset.attach(&mut bus);
        let growth =
            Arc::new(Growth::new(&spec, Arc::clone(&vm), Arc::clone(&ram), Arc::clone(&acpi_pm)));
        if spec.is_revised() {
            bus.attach(Growth::PORTS, Arc::clone(&growth) as _);
        }
        let pc = if spec.options.hardware.is_pc() {
            Some(Pc::build(Board {
                spec: &spec,
                vm: &vm,
                ram: &ram,
                gate: &gate,
                pci: &pci,
                bus: &mut bus,
                plugs: &plugs,
                chipset: &chipset,
                acpi_pm: &acpi_pm,
                interrupts: &interrupts,
                added: Added::default(),
            })?)
        } else {
            bus.attach(AcpiPm::PORTS, Arc::clone(&acpi_pm) as _);
            bus.attach(Cmos::PORTS, Arc::clone(&chipset.cmos) as _);
            bus.attach(0x60..0x65, Arc::new(I8042));
            None
        };
        let bus: Arc<dyn GuestBus> = Arc::new(bus);
        let (vcpus, host_cpu) = build_vcpus(&vm, &spec, processor)?;
        let vcpus = Vcpus::start(vcpus, &gate, &bus, on_end);
        let vcpus = vcpus.map_err(self::host("start a vCPU's thread"))?;
        growth.sockets.get_or_init(|| vcpus.sockets()).set_started(spec.vcpus);
        let msrs = vm.msrs_to_save()?;
        give_huge_pages(&ram, &vm, Arc::clone(&gate))?;
        Ok(Self {
            spec,
            vm,
            ram,
            gate,
            vcpus,
            growth,
            serial,
            acpi_pm,
            config_ports,
            chipset,
            pc,
            plugs,
            disk_faults,
            rng,
            ports,
            balloon,
            watchdog,
            vsock,
            guest,
            msrs,
            host_cpu,
            state_key: None,
            fill_bytes_per_s_max: None,
        })
    }

    /// Applies the settings that can change at run time: the NICs' link state and the balloon target.
    pub fn adjust(&self, spec: &Spec) {
        self.balloon.device.set_target(spec.asked_back_mib() << 20);
        for unit in self.plugs.nics() {
            let wanted = spec.nics.iter().find(|nic| nic.mac == Some(unit.device.mac()));
            if let Some(nic) = wanted {
                unit.device.set_link(nic.options.link);
            }
        }
    }

    pub fn writable_disks(&self) -> Vec<Arc<DiskUnit>> {
        let mut disks = self.plugs.disks();
        disks.retain(|unit| !unit.device.disk().is_read_only());
        disks
    }

    /// Makes a disk larger, and tells the guest.
    pub fn resize_disk(&self, path: &Path, bytes: u64) -> Result<(), DiskError> {
        self.plugs.disk_at(path)?.0.device.resize(bytes)
    }

    /// The output of the serial port and of the virtio console.
    pub fn consoles(&self) -> [(ConsoleKind, &Arc<Console>); 2] {
        let virtio = self.ports.device.terminal().console();
        [(ConsoleKind::Serial, self.serial.console()), (ConsoleKind::Virtio, virtio)]
    }

    /// Registers the callback that wakes the devices whenever the gate opens.
    pub fn wake_with_the_gate(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        self.gate.set_wake(Box::new(move || {
            this.upgrade().iter().for_each(|machine| machine.wake_devices());
        }));
    }

    /// Restarts the devices when the guest resumes. Raises any pending serial interrupt again, notifies both the device
    /// and the driver of every virtqueue, and connects the NICs.
    fn wake_devices(&self) {
        self.serial.kick();
        self.pc.iter().for_each(Pc::wake);
        self.balloon.device.remind();
        for transport in self.transports() {
            transport.kick();
        }
        for nic in self.plugs.nics() {
            nic.device.connect();
        }
    }

    fn transports(&self) -> Vec<Arc<VirtioPci>> {
        let others = [
            &self.rng.transport,
            &self.ports.transport,
            &self.balloon.transport,
            &self.vsock.transport,
        ];
        self.plugs.transports().into_iter().chain(others.map(Arc::clone)).collect()
    }
}

/// Fills in each disk's and NIC's slot, and the name by which the guest knows it. Their defaults depend on the device's
/// position in the list, so they would otherwise change when other devices are added or removed.
pub fn with_names(mut spec: Spec, vm: VmId) -> Spec {
    let VmSpec { disks, nics, .. } = &mut spec.base;
    let devices = Devices { disks: take(disks), nics: take(nics) }.named(vm);
    spec.disks = devices.disks;
    spec.nics = devices.nics;
    spec
}

pub(crate) fn host(what: &'static str) -> impl Fn(io::Error) -> MachineError {
    move |source| MachineError::Host { what, source }
}

/// Collapses the guest's memory while it runs. That pauses during dirty logging, because KVM logs a page as dirty when
/// it maps the page again.
fn give_huge_pages(ram: &Arc<GuestRam>, vm: &Arc<Vm>, gate: Arc<Gate>) -> Result<(), MachineError> {
    let vm = Arc::downgrade(vm);
    let may_work = move || gate.is_open() && vm.upgrade().is_some_and(|vm| !vm.is_logged());
    collapse_in_background(ram, may_work).map_err(host("start the thread for huge pages"))
}

fn open_disks(spec: &Spec, caching: Caching) -> Result<Vec<Disk>, DiskError> {
    let open = |(index, disk): (_, &DiskSpec)| {
        Disk::open(disk.slot_at(index), disk, caching)?
            .with_large_sectors(spec.has_large_sectors(&disk.path))
    };
    spec.disks.iter().enumerate().map(open).collect()
}

fn build_serial(vm: &Vm, output: &SerialOutput) -> Result<Serial, MachineError> {
    let file = match output {
        SerialOutput::RingOnly => None,
        SerialOutput::File(path) => {
            let file = fs::open(path, Open::write().append().create(0o666));
            let file =
                file.map_err(|source| MachineError::SerialFile { path: path.clone(), source })?;
            Some(OutputFile { file, unbuffered: false })
        }
        SerialOutput::Stdout => {
            let stdout = rustix::io::dup(rustix::stdio::stdout());
            let file = stdout.map_err(|error| host("use standard output")(error.into()))?;
            Some(OutputFile { file: File::from(file), unbuffered: true })
        }
    };
    Ok(Serial::new(line(vm, layout::SERIAL_IRQ)?, Arc::new(Console::new(file))))
}

fn build_generation(
    spec: &Spec,
    id: Option<[u8; 16]>,
    vm: &Vm,
    acpi_pm: &Arc<AcpiPm>,
) -> Result<GenerationId, MachineError> {
    if spec.options.hardware.is_pc() {
        let acpi_pm = Arc::clone(acpi_pm);
        return Ok(GenerationId::new(id, move || acpi_pm.raise(layout::RESTORE_EVENT)));
    }
    let interrupt = line(vm, layout::GENERATION_IRQ)?;
    Ok(GenerationId::new(id, move || {
        if let Err(error) = interrupt.write(1) {
            tracing::error!(%error, "cannot notify the guest of its restore");
        }
    }))
}

/// Creates an eventfd that pulses an interrupt line.
fn line(vm: &Vm, irq: u32) -> Result<EventFd, MachineError> {
    let interrupt = EventFd::new(EFD_NONBLOCK).map_err(host("create an interrupt"))?;
    vm.irq.add_line(&interrupt, irq)?;
    Ok(interrupt)
}

/// The CPU model that the guest sees, or an error if the host does not support it.
fn guest_cpu_model(
    host: &Processor,
    model: CpuModel,
    given: Option<Processor>,
) -> Result<Processor, MachineError> {
    let refusal = match &given {
        Some(given) => host.refusal(&given.needed()),
        None => host.lacks(model),
    };
    match refusal {
        Some(refusal) => Err(MachineError::Processor(refusal)),
        None => Ok(given.unwrap_or_else(|| model.shown(host, std::iter::empty()))),
    }
}

/// Creates the vCPUs. Also returns the host's CPU model, because probing it needs a vCPU.
fn build_vcpus(
    vm: &Vm,
    spec: &Spec,
    given: Option<Processor>,
) -> Result<(Vec<Vcpu>, Processor), MachineError> {
    let count = spec.possible_vcpus() as u8;
    let first = vm.create_vcpu(0)?;
    let host = vm.processor(&first)?;
    let shown = guest_cpu_model(&host, spec.options.cpu, given)?;
    // The PCI hole moves up to 4 GiB of the memory to higher addresses.
    let reach_mib = (1_u64 << (shown.address_bits.clamp(33, 63) - 20)) - 4096;
    if spec.ext.max_memory_mib > reach_mib {
        return Err(MachineError::Reach(reach_mib));
    }
    let mut vcpus = vec![first];
    for id in 1..count {
        vcpus.push(vm.create_vcpu(id)?);
    }
    for vcpu in &mut vcpus {
        // A restore replaces this CPUID with the one that the guest booted with.
        let mut cpuid = cpuid::for_boot(vm.guest_cpuid(vcpu.id, count)?, &shown);
        if spec.options.hardware.hyperv {
            hyperv::check()?;
            hyperv::show(&mut cpuid);
            hyperv::revise(&mut cpuid, spec.ext.revision);
            vcpu.enable_synic()?;
        }
        vcpu.reset(cpuid)?;
        vcpu.set_arch_capabilities(&shown)?;
    }
    Ok((vcpus, host))
}
