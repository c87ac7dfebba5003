//! The ioctls of `/dev/kvm` itself.

use std::arch::x86_64::__cpuid_count;
use std::ffi::c_int;
use std::sync::Arc;

use kvm_bindings::{self as kvm, kvm_cpuid_entry2};

use super::{Object, Request, descriptors};
use crate::cpu::{RUN_PAGE_BYTES, SAVED_MSRS};
use crate::error::Errno;
use crate::mutex::Mutex;
use crate::vm::Vm;
use crate::{memory, sys};

const GET_API_VERSION: u8 = 0x00;
const CREATE_VM: u8 = 0x01;
const GET_MSR_INDEX_LIST: u8 = 0x02;
pub const CHECK_EXTENSION: u8 = 0x03;
const GET_VCPU_MMAP_SIZE: u8 = 0x04;
const GET_SUPPORTED_CPUID: u8 = 0x05;
pub const GET_MSRS: u8 = 0x88;

pub fn answer(request: &Request) -> Result<c_int, Errno> {
    match request.number {
        GET_API_VERSION => return Ok(kvm::KVM_API_VERSION as c_int),
        CHECK_EXTENSION => return Ok(extension(request.value()) as c_int),
        GET_VCPU_MMAP_SIZE => return Ok(RUN_PAGE_BYTES as c_int),
        CREATE_VM => {
            let vm = Arc::new(Mutex::new(Vm::new()?));
            return descriptors::add(sys::eventfd()?, Object::Vm(vm));
        }
        // SAFETY: the argument is a `kvm_msr_list`.
        GET_MSR_INDEX_LIST => unsafe { request.write_table(&SAVED_MSRS) }?,
        // SAFETY: the argument is a `kvm_cpuid2`.
        GET_SUPPORTED_CPUID => unsafe { request.write_table(&supported_cpuid()) }?,
        // There are no feature MSRs, so none is read.
        GET_MSRS => {}
        _ => return Err(Errno::UNKNOWN_IOCTL),
    }
    Ok(0)
}

fn extension(capability: u32) -> u32 {
    match capability {
        kvm::KVM_CAP_USER_MEMORY
        | kvm::KVM_CAP_IRQCHIP
        | kvm::KVM_CAP_PIT2
        | kvm::KVM_CAP_IRQFD
        | kvm::KVM_CAP_IOEVENTFD
        | kvm::KVM_CAP_IMMEDIATE_EXIT
        | kvm::KVM_CAP_MP_STATE
        | kvm::KVM_CAP_GET_TSC_KHZ
        | kvm::KVM_CAP_KVMCLOCK_CTRL
        | kvm::KVM_CAP_READONLY_MEM
        | kvm::KVM_CAP_XSAVE
        | kvm::KVM_CAP_XCRS
        | kvm::KVM_CAP_SIGNAL_MSI => 1,
        kvm::KVM_CAP_ADJUST_CLOCK => kvm::KVM_CLOCK_TSC_STABLE,
        kvm::KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2 => {
            kvm::KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE | kvm::KVM_DIRTY_LOG_INITIALLY_SET
        }
        kvm::KVM_CAP_NR_VCPUS | kvm::KVM_CAP_MAX_VCPUS => 255,
        kvm::KVM_CAP_NR_MEMSLOTS => memory::SLOTS_MAX,
        _ => 0,
    }
}

/// The host's features, so that the cluster's CPU models have something to work on. The test guest uses only SSE2.
fn supported_cpuid() -> Vec<kvm_cpuid_entry2> {
    const X2APIC_AND_TSC_DEADLINE: u32 = 1 << 21 | 1 << 24;
    const STABLE_KVM_CLOCK: u32 = 1 << 3 | 1 << 24;
    /// x87, SSE, AVX, AVX-512 and PKRU, which fit into the 4 KiB of `kvm_xsave`.
    const XSAVE_COMPONENTS: u32 = 0x2e7;

    let mut leaves = vec![kvm_cpuid_entry2 { eax: 0xd, ..host_leaf(0, 0) }];
    let features = host_leaf(1, 0);
    leaves.push(kvm_cpuid_entry2 { ecx: features.ecx & !X2APIC_AND_TSC_DEADLINE, ..features });
    leaves.push(kvm_cpuid_entry2 { eax: 0, ..host_leaf(7, 0) });

    let xsave = host_leaf(0xd, 0);
    let components = xsave.eax & XSAVE_COMPONENTS;
    leaves.push(kvm_cpuid_entry2 { eax: components, edx: 0, ..xsave });
    leaves.push(kvm_cpuid_entry2 { ecx: 0, edx: 0, ..host_leaf(0xd, 1) });
    for component in 2..32 {
        if components & 1 << component != 0 {
            leaves.push(host_leaf(0xd, component));
        }
    }

    let empty = kvm_cpuid_entry2::default();
    let [ebx, ecx, edx] = [*b"KVMK", *b"VMKV", *b"M\0\0\0"].map(u32::from_le_bytes);
    leaves.push(kvm_cpuid_entry2 {
        function: 0x4000_0000,
        eax: 0x4000_0001,
        ebx,
        ecx,
        edx,
        ..empty
    });
    leaves.push(kvm_cpuid_entry2 { function: 0x4000_0001, eax: STABLE_KVM_CLOCK, ..empty });

    leaves.push(kvm_cpuid_entry2 { eax: 0x8000_0008, ..host_leaf(0x8000_0000, 0) });
    for extended in [1, 2, 3, 4, 8] {
        leaves.push(host_leaf(0x8000_0000 + extended, 0));
    }
    leaves
}

fn host_leaf(function: u32, index: u32) -> kvm_cpuid_entry2 {
    let host = __cpuid_count(function, index);
    kvm_cpuid_entry2 {
        function,
        index,
        flags: if matches!(function, 7 | 0xd) { kvm::KVM_CPUID_FLAG_SIGNIFCANT_INDEX } else { 0 },
        eax: host.eax,
        ebx: host.ebx,
        ecx: host.ecx,
        edx: host.edx,
        ..Default::default()
    }
}
