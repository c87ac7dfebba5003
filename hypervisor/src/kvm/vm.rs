//! The virtual machine: memory slots, the in-kernel interrupt chips, and their state.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bellwether_memory::GuestRam;
use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_pit_config};
use kvm_ioctls::{IoEventAddress, Kvm, NoDatamatch, VmFd};
use vmm_sys_util::eventfd::EventFd;

use super::slots::Slots;
use super::{Capabilities, KvmError, Vcpu, call, ioctl, irq::IrqRouter};
use crate::base::layout;

/// One virtual machine with its interrupt chips and memory.
pub struct Vm {
    pub(super) kvm: &'static Kvm,
    pub(super) fd: Arc<VmFd>,
    pub caps: Capabilities,
    pub irq: Arc<IrqRouter>,
    // Dropped last: the guest's memory must outlive the VM that maps it.
    pub(super) slots: Arc<Slots>,
    _shared: Option<Slots>,
    /// Whether the dirty log is in use.
    pub(super) is_logged: Arc<AtomicBool>,
}

impl Vm {
    /// Builds a VM with its memory and interrupt chips, without vCPUs.
    pub fn new(ram: &Arc<GuestRam>) -> Result<Self, KvmError> {
        Self::with_shared(ram, None, 0)
    }

    /// Like `new`, but also maps `shared` into the guest. `shared` is memory that belongs to the VMM, and is neither
    /// saved nor dirty-logged. The last `room_bytes` of `ram` stay unmapped until [`Self::add_memory`].
    pub fn with_shared(
        ram: &Arc<GuestRam>,
        shared: Option<&Arc<GuestRam>>,
        room_bytes: u64,
    ) -> Result<Self, KvmError> {
        let kvm = super::device()?;
        let caps = Capabilities::probe(kvm)?;
        let fd = Arc::new(create_vm(kvm)?);
        // On Intel, KVM needs one page for its identity map and three for a TSS.
        let own_pages = layout::kvm_pages(ram.memory());
        fd.set_identity_map_address(own_pages).map_err(call("set the identity map"))?;
        fd.set_tss_address(own_pages as usize + 0x1000).map_err(call("set the TSS address"))?;
        // Map the memory first. Once the VM has an in-kernel device, adding a memory slot waits for an SRCU grace
        // period, which lasts several kernel timer ticks.
        let slots = Arc::new(Slots::map(&fd, ram, 0, room_bytes)?);
        let _shared = shared.map(|shared| Slots::map(&fd, shared, slots.count(), 0)).transpose()?;
        fd.create_irq_chip().map_err(call("create the interrupt controllers"))?;
        let pit = kvm_pit_config { flags: KVM_PIT_SPEAKER_DUMMY, ..Default::default() };
        fd.create_pit2(pit).map_err(call("create the PIT"))?;
        disable_pit_reinjection(Arc::clone(&fd));
        let irq = Arc::new(IrqRouter::new(Arc::clone(&fd)));
        Ok(Self { kvm, fd, caps, irq, slots, _shared, is_logged: Arc::default() })
    }

    pub fn add_memory(&self, bytes: u64) -> Result<(), KvmError> {
        self.slots.add(bytes)
    }

    /// Maps video RAM into the guest at `address`, or unmaps it if `address` is `None`. Video RAM is also unmapped if
    /// the address is unaligned, or if the mapping would cover other memory or the chipset.
    pub fn map_video(&self, address: Option<u64>) -> Result<(), KvmError> {
        let fits = |start: &u64| {
            start.is_multiple_of(layout::VIDEO_RAM_BYTES)
                && *start <= layout::PCI_WINDOW_END - layout::VIDEO_RAM_BYTES
        };
        self.slots.place(layout::VIDEO_RAM, address.filter(fits))
    }

    /// Maps or unmaps the flash with the UEFI variables. The guest's writes to the flash always exit to the VMM. While
    /// the flash is unmapped, its reads exit too.
    pub fn map_variables(&self, is_mapped: bool) -> Result<(), KvmError> {
        self.slots.place(layout::FLASH, is_mapped.then_some(layout::FLASH))
    }

    /// Creates the vCPU with this index, which is also its APIC id.
    pub fn create_vcpu(&self, id: u8) -> Result<Vcpu, KvmError> {
        let fd = self.fd.create_vcpu(u64::from(id)).map_err(call("create a vCPU"))?;
        Vcpu::new(id, fd, self.caps.xsave_bytes)
    }

    /// Registers `event` as an ioeventfd for guest writes to `address`, of any width and value.
    pub fn add_ioevent(&self, event: &EventFd, address: u64) -> Result<(), KvmError> {
        let address = IoEventAddress::Mmio(address);
        self.fd.register_ioevent(event, &address, NoDatamatch).map_err(call("add an ioeventfd"))
    }

    /// Undoes [`Self::add_ioevent`].
    pub fn remove_ioevent(&self, event: &EventFd, address: u64) -> Result<(), KvmError> {
        let address = IoEventAddress::Mmio(address);
        self.fd
            .unregister_ioevent(event, &address, NoDatamatch)
            .map_err(call("remove an ioeventfd"))
    }
}

/// Disables the reinjection of missed PIT ticks. Reinjection would keep AMD's interrupt virtualization (AVIC) off for
/// the whole VM. Guests do not need it, because they keep time by kvm-clock or the TSC. The ioctl can wait for two SRCU
/// grace periods, so it runs on its own thread.
fn disable_pit_reinjection(fd: Arc<VmFd>) {
    let warn = |error: std::io::Error| {
        tracing::warn!(%error, "PIT reinjection stays on, which slows interrupts on AMD hosts");
    };
    let disable = move || ioctl::disable_pit_reinjection(&fd).unwrap_or_else(warn);
    std::thread::Builder::new().name("pit".into()).spawn(disable).map_or_else(warn, drop);
}

/// Creates a KVM VM, retrying on EINTR. The call is interrupted when the kernel has pending work for this thread,
/// such as the completion of another thread's disk request.
pub(super) fn create_vm(kvm: &Kvm) -> Result<VmFd, KvmError> {
    loop {
        match kvm.create_vm() {
            Err(error) if error.errno() == libc::EINTR => {}
            made => return made.map_err(call("create a VM")),
        }
    }
}
