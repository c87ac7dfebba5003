//! The ioctls of a VM.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::slice;
use std::sync::Arc;

use kvm_bindings::{
    self as kvm, kvm_clear_dirty_log, kvm_clock_data, kvm_dirty_log, kvm_enable_cap, kvm_ioeventfd,
    kvm_irq_routing_entry, kvm_irqchip, kvm_irqfd, kvm_msi,
};

use super::device::{self, CHECK_EXTENSION};
use super::{Object, Request, descriptors};
use crate::cpu::{Cpu, RUN_PAGE_BYTES};
use crate::error::Errno;
use crate::events::vector_of_msi;
use crate::mutex::Mutex;
use crate::vm::{Clock, Vm};
use crate::{guest, sys};

const CREATE_VCPU: u8 = 0x41;
const GET_DIRTY_LOG: u8 = 0x42;
const SET_USER_MEMORY_REGION: u8 = 0x46;
const SET_TSS_ADDR: u8 = 0x47;
const SET_IDENTITY_MAP_ADDR: u8 = 0x48;
const CREATE_IRQCHIP: u8 = 0x60;
const IRQ_LINE: u8 = 0x61;
const GET_IRQCHIP: u8 = 0x62;
const SET_IRQCHIP: u8 = 0x63;
const SET_GSI_ROUTING: u8 = 0x6a;
const REINJECT_CONTROL: u8 = 0x71;
const IRQFD: u8 = 0x76;
const CREATE_PIT2: u8 = 0x77;
const IOEVENTFD: u8 = 0x79;
const SET_CLOCK: u8 = 0x7b;
const GET_CLOCK: u8 = 0x7c;
const GET_PIT2: u8 = 0x9f;
const SET_PIT2: u8 = 0xa0;
const ENABLE_CAP: u8 = 0xa3;
const SIGNAL_MSI: u8 = 0xa5;
const CLEAR_DIRTY_LOG: u8 = 0xc0;

pub fn answer(shared: &Arc<Mutex<Vm>>, request: &Request) -> Result<c_int, Errno> {
    if request.number == CREATE_VCPU {
        let run_page = sys::memfd(RUN_PAGE_BYTES)?;
        let cpu = Cpu::new(Arc::clone(shared), request.value(), &run_page)?;
        return descriptors::add(run_page, Object::Vcpu(Arc::new(Mutex::new(cpu))));
    }
    let vm = &mut *shared.lock();
    match request.number {
        CHECK_EXTENSION => return device::answer(request),
        SET_TSS_ADDR
        | SET_IDENTITY_MAP_ADDR
        | CREATE_IRQCHIP
        | CREATE_PIT2
        | REINJECT_CONTROL
        | IRQ_LINE => {}
        ENABLE_CAP => enable(vm, request.read()?)?,
        SET_USER_MEMORY_REGION => {
            let log_begins_dirty = vm.dirty_log_flags & kvm::KVM_DIRTY_LOG_INITIALLY_SET != 0;
            // SAFETY: the VMM keeps a guest's memory mapped until its vCPUs have ended.
            unsafe { Arc::make_mut(&mut vm.memory).set_slot(request.read()?, log_begins_dirty) }?;
        }
        GET_DIRTY_LOG => get_dirty_log(vm, request)?,
        CLEAR_DIRTY_LOG => clear_dirty_log(vm, request)?,
        // SAFETY: the argument is a `kvm_irq_routing`.
        SET_GSI_ROUTING => vm.events.set_routes(routes(&unsafe { request.read_table() })),
        IRQFD => set_irqfd(vm, request.read()?)?,
        IOEVENTFD => set_doorbell(vm, request.read()?)?,
        SIGNAL_MSI => {
            let msi: kvm_msi = request.read()?;
            if let Some(vector) = vector_of_msi(msi.address_lo, msi.data) {
                vm.events.raise(vector);
                return Ok(1);
            }
        }
        GET_IRQCHIP => request.write(*irqchip(vm, request)?)?,
        SET_IRQCHIP => *irqchip(vm, request)? = request.read()?,
        GET_PIT2 => request.write(vm.pit)?,
        SET_PIT2 => vm.pit = request.read()?,
        GET_CLOCK => {
            request.write(kvm_clock_data { clock: vm.clock.now(), ..Default::default() })?
        }
        SET_CLOCK => vm.clock = Clock::starting_at(request.read::<kvm_clock_data>()?.clock),
        _ => return Err(Errno::UNKNOWN_IOCTL),
    }
    Ok(0)
}

fn enable(vm: &mut Vm, capability: kvm_enable_cap) -> Result<(), Errno> {
    if capability.cap != kvm::KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2 {
        return Err(Errno::INVALID);
    }
    vm.dirty_log_flags = capability.args[0] as u32;
    Ok(())
}

fn irqchip<'a>(vm: &'a mut Vm, request: &Request) -> Result<&'a mut kvm_irqchip, Errno> {
    let chip: kvm_irqchip = request.read()?;
    vm.irqchips.get_mut(chip.chip_id as usize).ok_or(Errno::INVALID)
}

fn get_dirty_log(vm: &Vm, request: &Request) -> Result<(), Errno> {
    let log: kvm_dirty_log = request.read()?;
    let slot = vm.memory.logged_slot(log.slot)?;
    let words = slot.marks().len().div_ceil(64);
    // SAFETY: the caller's bitmap has a bit for each page of the slot, in whole words.
    let bitmap =
        unsafe { slice::from_raw_parts_mut(log.__bindgen_anon_1.dirty_bitmap.cast(), words) };
    slot.read_log(bitmap);
    if vm.dirty_log_flags & kvm::KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE == 0 {
        slot.clear_log(0, bitmap);
    }
    Ok(())
}

fn clear_dirty_log(vm: &Vm, request: &Request) -> Result<(), Errno> {
    let log: kvm_clear_dirty_log = request.read()?;
    let slot = vm.memory.logged_slot(log.slot)?;
    let (first, count) = (log.first_page as usize, log.num_pages as usize);
    let rest = slot.marks().len().checked_sub(first).ok_or(Errno::INVALID)?;
    if !first.is_multiple_of(64) || count > rest || (count < rest && !count.is_multiple_of(64)) {
        return Err(Errno::INVALID);
    }
    // SAFETY: the caller's bitmap has `count` bits, in whole words.
    let bitmap = unsafe {
        slice::from_raw_parts(log.__bindgen_anon_1.dirty_bitmap.cast(), count.div_ceil(64))
    };
    slot.clear_log(first, bitmap);
    Ok(())
}

fn routes(entries: &[kvm_irq_routing_entry]) -> BTreeMap<u32, u8> {
    let mut routes = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.type_ == kvm::KVM_IRQ_ROUTING_MSI) {
        // SAFETY: the entry's type selects this member of the union.
        let msi = unsafe { entry.u.msi };
        if let Some(vector) = vector_of_msi(msi.address_lo, msi.data) {
            routes.insert(entry.gsi, vector);
        }
    }
    routes
}

fn set_irqfd(vm: &mut Vm, irqfd: kvm_irqfd) -> Result<(), Errno> {
    match irqfd.flags {
        0 => vm.events.add_irqfd(irqfd.gsi, irqfd.fd as c_int)?,
        kvm::KVM_IRQFD_FLAG_DEASSIGN => vm.events.remove_irqfd(irqfd.gsi),
        _ => return Err(Errno::INVALID),
    }
    Ok(())
}

fn set_doorbell(vm: &mut Vm, doorbell: kvm_ioeventfd) -> Result<(), Errno> {
    const DEASSIGN: u32 = 1 << kvm::kvm_ioeventfd_flag_nr_deassign;
    match doorbell.flags {
        0 => vm.events.add_doorbell(doorbell.addr, doorbell.fd),
        // Firmware starts from the registers of a reset, so the VMM sets none. But it unmaps its devices after it has
        // loaded the firmware, and that is the last call that can fail before the VM counts as running.
        DEASSIGN if !vm.has_guest && guest::has_firmware(&vm.memory) => Err(Errno::FIRMWARE),
        DEASSIGN => vm.events.remove_doorbell(doorbell.addr),
        _ => Err(Errno::INVALID),
    }
}
