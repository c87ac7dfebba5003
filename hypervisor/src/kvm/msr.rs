//! Model-specific registers: which ones to save, and reading and writing them in chunks.
//!
//! The kernel stops at the first register that it cannot handle and returns the number processed. Both loops check
//! that count, so that no register is lost silently.

use std::ops::RangeInclusive;

use kvm_bindings::{Msrs, kvm_cpuid_entry2, kvm_msr_entry};
use kvm_ioctls::VcpuFd;

use super::cpuid::PERFORMANCE;
use super::{KvmError, Vm, allow_list, call, hyperv};

pub const MSR_IA32_TSC: u32 = 0x10;
pub const MSR_ARCH_CAPABILITIES: u32 = 0x10a;
pub const MSR_IA32_MISC_ENABLE: u32 = 0x1a0;
pub const MSR_IA32_TSC_DEADLINE: u32 = 0x6e0;
pub const MSR_MTRR_DEF_TYPE: u32 = 0x2ff;

/// MSRs that KVM emulates but does not list: the MTRRs (variable, fixed and default) and the machine check banks. The
/// range covers the most banks that any host has. MSRs that this host lacks are skipped when they are read.
const UNLISTED: [RangeInclusive<u32>; 6] = [
    0x200..=0x20f,
    0x250..=0x250,
    0x258..=0x259,
    0x268..=0x26f,
    MSR_MTRR_DEF_TYPE..=MSR_MTRR_DEF_TYPE,
    0x400..=0x47f,
];

/// MSRs that hold the address of a page shared between host and guest: wall clock, system time, asynchronous page
/// faults, steal time and PV EOI (Linux, Documentation/virt/kvm/x86/msr.rst).
const SHARED: [RangeInclusive<u32>; 2] = [0x11..=0x12, 0x4b56_4d00..=0x4b56_4d04];

/// The guest addresses that KVM itself may touch when these registers are written.
pub fn shared_pages(msrs: &[kvm_msr_entry]) -> impl Iterator<Item = u64> {
    const PAGE: u64 = !0xfff;
    let is_shared = |msr: &&kvm_msr_entry| SHARED.iter().any(|range| range.contains(&msr.index));
    msrs.iter().filter(is_shared).map(|msr| msr.data & PAGE).filter(|address| *address != 0)
}

/// The maximum number of MSRs per ioctl.
const CHUNK: usize = 256;

impl Vm {
    /// The MSRs of a complete vCPU state. The TSC deadline is last, because restoring it depends on the TSC.
    pub fn msrs_to_save(&self) -> Result<Vec<u32>, KvmError> {
        let list = self.kvm.get_msr_index_list().map_err(call("read the list of MSRs"))?;
        let mut indices = list.as_slice().to_vec();
        indices.extend(UNLISTED.into_iter().flatten());
        indices.sort_unstable();
        indices.dedup();
        indices.sort_by_key(|&index| (index == MSR_IA32_TSC_DEADLINE, index != MSR_IA32_TSC));
        Ok(indices)
    }
}

/// Whether an MSR exists for a guest with this CPUID. KVM keeps some MSRs for every guest, with host-specific
/// values that another host may reject.
pub fn is_shown(index: u32, cpuid: &[kvm_cpuid_entry2]) -> bool {
    let leaf = |function| cpuid.iter().find(|leaf| leaf.function == function);
    let has = |name| allow_list::is_set(name, cpuid);
    match index {
        0xe1 => has("waitpkg"),
        MSR_ARCH_CAPABILITIES => has("arch_capabilities"),
        0x1c4..=0x1c5 => has("xfd"),
        0x480..=0x493 => has("vmx"),
        0x560..=0x587 => has("intel_pt"),
        0x6a0..=0x6a8 => has("user_shstk") || has("ibt"),
        0xd90 => has("mpx"),
        // Intel's performance counters, their capabilities and global control, and PEBS.
        0xc1..=0xc8
        | 0x186..=0x18d
        | 0x309..=0x30b
        | 0x345
        | 0x38d..=0x390
        | 0x3f1..=0x3f2
        | 0x600 => leaf(PERFORMANCE).is_some(),
        // For a guest with Hyper-V enlightenments, these are saved in a separate section.
        _ if hyperv::MSRS.contains(&index) => !hyperv::is_shown(cpuid),
        // TSC_RATIO and VM_HSAVE_PA.
        0xc000_0104 | 0xc001_0117 => has("svm"),
        // The global control of AMD's counters (PerfMonV2), which is not zero at reset.
        0xc000_0300..=0xc000_0303 => leaf(0x8000_0022).is_some_and(|leaf| leaf.eax & 1 != 0),
        0xc001_0200..=0xc001_020b => has("perfctr_core"),
        // Assume that every other MSR exists, because it may hold guest state. AMD's four legacy counters, for example,
        // have no CPUID bit.
        _ => true,
    }
}

fn table(entries: &[kvm_msr_entry]) -> Result<Msrs, KvmError> {
    Msrs::from_entries(entries)
        .map_err(|_| KvmError::TooMany { what: "MSRs", count: entries.len() })
}

/// Reads the MSRs in `indices`, skipping those that this vCPU does not have.
pub fn read(fd: &VcpuFd, vcpu: u8, indices: &[u32]) -> Result<Vec<kvm_msr_entry>, KvmError> {
    let wanted: Vec<_> =
        indices.iter().map(|&index| kvm_msr_entry { index, ..Default::default() }).collect();
    let mut values = Vec::with_capacity(wanted.len());
    let mut rest = &wanted[..];
    while !rest.is_empty() {
        let chunk = &rest[..rest.len().min(CHUNK)];
        let mut msrs = table(chunk)?;
        let done = fd.get_msrs(&mut msrs).map_err(|source| KvmError::Vcpu {
            vcpu,
            operation: "read MSRs",
            source: source.into(),
        })?;
        values.extend_from_slice(&msrs.as_slice()[..done]);
        if let Some(refused) = chunk.get(done) {
            tracing::debug!(vcpu, msr = format!("{:#x}", refused.index), "MSR is not readable");
        }
        rest = &rest[(done + usize::from(done < chunk.len()))..];
    }
    Ok(values)
}

/// Writes all of `values`. Hosts differ in their MSRs, so a rejected write is tolerated in two cases: the MSR already
/// has the wanted value, or this host lacks the MSR and the saved value is 0.
pub fn write(fd: &VcpuFd, vcpu: u8, values: &[kvm_msr_entry]) -> Result<(), KvmError> {
    let mut rest = values;
    while !rest.is_empty() {
        let chunk = &rest[..rest.len().min(CHUNK)];
        let done = fd.set_msrs(&table(chunk)?).map_err(|source| KvmError::Vcpu {
            vcpu,
            operation: "write MSRs",
            source: source.into(),
        })?;
        if let Some(refused) = chunk.get(done) {
            expect_value(fd, vcpu, refused)?;
        }
        rest = &rest[(done + usize::from(done < chunk.len()))..];
    }
    Ok(())
}

fn expect_value(fd: &VcpuFd, vcpu: u8, wanted: &kvm_msr_entry) -> Result<(), KvmError> {
    let present = read(fd, vcpu, &[wanted.index])?;
    match present.first() {
        Some(present) if present.data == wanted.data => Ok(()),
        None if wanted.data == 0 => Ok(()),
        _ => Err(KvmError::Msr { vcpu, msr: wanted.index, value: wanted.data }),
    }
}

#[cfg(test)]
mod tests {
    use super::super::cpuid::LEAF1_ECX_VMX;
    use super::*;

    #[test]
    fn msrs_of_hidden_features_are_not_saved() {
        let leaf =
            |function, ecx, edx| kvm_cpuid_entry2 { function, ecx, edx, ..Default::default() };
        let all = [leaf(0x1, LEAF1_ECX_VMX, 0), leaf(0x7, 0, 1 << 29), leaf(0xa, 0, 0)];
        let none = [leaf(0x1, !LEAF1_ECX_VMX, !0), leaf(0x7, !0, !(1 << 29))];
        for index in [0x10a, 0x345, 0x480, 0x493] {
            assert!(is_shown(index, &all), "{index:#x}");
            assert!(!is_shown(index, &none), "{index:#x}");
        }
        assert!(is_shown(MSR_IA32_TSC, &none));
    }
}
