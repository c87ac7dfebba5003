//! The guest's CPUID. Apart from asking KVM, each step is a pure function.
//!
//! ```text
//! KVM_GET_SUPPORTED_CPUID
//!   | `adapt`: our topology; no nested virtualization, SGX, MONITOR or invariant TSC
//!   v
//! what the host can show: reported to the cluster, and compared with a guest that is restored
//!   | `for_boot`: the VM's CPU model, then the allow-list
//!   v
//! what a guest that boots sees
//! ```

use bellwether_types::Processor;
use bellwether_types::feature::{LATER_WORDS, WORDS, Word};
use kvm_bindings::{
    CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2,
};
use kvm_ioctls::Kvm;

use super::{Capabilities, KvmError, Vm, allow_list, call, cpu_model};

/// Performance counters.
pub(super) const PERFORMANCE: u32 = 0xa;
const TOPOLOGY: u32 = 0xb;
const INTEL_CACHES: u32 = 0x4;
const AMD_CACHES: u32 = 0x8000_001d;
const BRAND_STRING: std::ops::RangeInclusive<u32> = 0x8000_0002..=0x8000_0004;
const LEAF1_ECX_MONITOR: u32 = 1 << 3;
pub(super) const LEAF1_ECX_VMX: u32 = 1 << 5;
const LEAF1_ECX_TSC_DEADLINE: u32 = 1 << 24;
const LEAF1_ECX_OSXSAVE: u32 = 1 << 27;
const LEAF1_ECX_HYPERVISOR: u32 = 1 << 31;
pub(super) const LEAF1_EDX_HTT: u32 = 1 << 28;
const EXT_ECX_SVM: u32 = 1 << 2;
const POWER_EDX_INVARIANT_TSC: u32 = 1 << 8;
const LEAF7_EBX_SGX: u32 = 1 << 2;
const LEAF7_ECX_OSPKE: u32 = 1 << 4;

impl Vm {
    /// All CPUID features that this host can expose to vCPU `id` in a VM with `count` vCPUs. See [`for_boot`].
    pub fn guest_cpuid(&self, id: u8, count: u8) -> Result<Vec<kvm_cpuid_entry2>, KvmError> {
        offered(self.kvm, &self.caps, id, count)
    }
}

/// Like `Vm::guest_cpuid`, for callers without a VM.
pub(super) fn offered(
    kvm: &Kvm,
    caps: &Capabilities,
    id: u8,
    count: u8,
) -> Result<Vec<kvm_cpuid_entry2>, KvmError> {
    let supported = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES);
    let supported = supported.map_err(call("read the supported CPUID"))?;
    let mut entries = supported.as_slice().to_vec();
    // KVM leaves the brand string empty.
    for entry in entries.iter_mut().filter(|entry| BRAND_STRING.contains(&entry.function)) {
        let host = std::arch::x86_64::__cpuid(entry.function);
        entry.eax = host.eax;
        entry.ebx = host.ebx;
        entry.ecx = host.ecx;
        entry.edx = host.edx;
    }
    Ok(adapt(entries, id, count, caps.tsc_deadline_timer))
}

/// Turns the CPUID entries that KVM supports into the CPUID table for vCPU `id` of a VM with `count` vCPUs.
///
/// Do not hide a feature here: nodes would stop reporting it, and running guests that have it could no longer migrate.
/// Instead, take it off the allow-list of the features that a booting guest sees.
pub(super) fn adapt(
    mut entries: Vec<kvm_cpuid_entry2>,
    id: u8,
    count: u8,
    tsc_deadline: bool,
) -> Vec<kvm_cpuid_entry2> {
    let has_topology = entries.first().is_some_and(|leaf0| leaf0.eax >= TOPOLOGY);
    entries.retain(|entry| is_offered(entry.function));
    for entry in &mut entries {
        filter(entry, id, count, tsc_deadline);
    }
    if has_topology {
        entries.extend((0..3).map(|level| topology(level, id, count)));
    }
    entries
}

/// The CPUID of a booting guest: the host's table, limited to the VM's CPU model and to the allow-list.
pub fn for_boot(mut entries: Vec<kvm_cpuid_entry2>, model: &Processor) -> Vec<kvm_cpuid_entry2> {
    limit(&mut entries, model);
    let limited = cpu_model::shown(&entries, 0);
    let allowed = Processor { features: allow_list::features(&limited), ..limited };
    limit(&mut entries, &allowed);
    allow_list::leaves(&mut entries, &allowed);
    entries
}

/// Masks a host's CPUID to the features in `shown`.
pub fn limit(entries: &mut Vec<kvm_cpuid_entry2>, shown: &Processor) {
    let words = WORDS.iter().zip(&shown.features.0).filter_map(|((word, place), allowed)| {
        let own = if *word == Word::Leaf1Edx { LEAF1_EDX_HTT } else { 0 };
        Some(((*place)?, allowed | own))
    });
    // If one of the VM's possible owners does not report a later word, the guest gets none of its features.
    let later = (WORDS.len()..).zip(LATER_WORDS);
    let later =
        later.map(|(at, (place, _))| (*place, shown.features.0.get(at).map_or(0, |it| *it)));
    for ((function, index, register), allowed) in words.chain(later) {
        for entry in entries.iter_mut().filter(|it| (it.function, it.index) == (function, index)) {
            let registers = [&mut entry.eax, &mut entry.ebx, &mut entry.ecx, &mut entry.edx];
            registers.into_iter().nth(register).into_iter().for_each(|it| *it &= allowed);
        }
    }
    for entry in entries.iter_mut().filter(|entry| entry.function == 0x8000_0008) {
        entry.eax = entry.eax & !0xff | shown.address_bits & 0xff;
    }
    limit_xsave(entries, shown.features.word(Word::Xcr0), shown.features.word(Word::Xss));
}

/// Limits the XSAVE area's components and size to the features that the guest sees (Intel SDM 1, 13.2).
fn limit_xsave(entries: &mut Vec<kvm_cpuid_entry2>, user: u32, supervisor: u32) {
    /// The minimum size of the XSAVE area: the legacy region and the header.
    const LEAST: u32 = 576;
    const LEAF: u32 = 0xd;
    let is_part = |entry: &kvm_cpuid_entry2, of: u32| {
        entry.function == LEAF && (2..32).contains(&entry.index) && of & 1 << entry.index != 0
    };
    let is_seen = |entry: &kvm_cpuid_entry2| {
        entry.function != LEAF || entry.index < 2 || is_part(entry, user | supervisor)
    };
    entries.retain(is_seen);
    let ends = entries.iter().filter(|entry| is_part(entry, user)).map(|it| it.ebx + it.eax);
    let size = ends.max().unwrap_or(LEAST).max(LEAST);
    for entry in entries.iter_mut().filter(|it| (it.function, it.index) == (LEAF, 0)) {
        entry.ebx = entry.ebx.min(size);
        entry.ecx = size;
    }
}

/// Whether a CPUID leaf is passed on to the guest. Leaves that describe the host's package or performance counters are
/// hidden. The guest gets a topology of its own.
fn is_offered(function: u32) -> bool {
    !matches!(
        function,
        0x5 | PERFORMANCE | TOPOLOGY | 0x12 | 0x14 | 0x17 | 0x18 | 0x1f | 0x8000_000a
    )
}

fn filter(entry: &mut kvm_cpuid_entry2, id: u8, count: u8, tsc_deadline: bool) {
    match (entry.function, entry.index) {
        (0x1, _) => filter_leaf1(entry, id, count, tsc_deadline),
        (INTEL_CACHES | AMD_CACHES, _) => filter_cache(entry, count),
        (0x7, 0) => {
            entry.ebx &= !LEAF7_EBX_SGX;
            entry.ecx &= !LEAF7_ECX_OSPKE;
        }
        (0x8000_0001, _) => entry.ecx &= !EXT_ECX_SVM,
        // Hide the invariant TSC, because a guest would then prefer the TSC to kvm-clock. The TSC does not count a
        // migration's downtime (ADR 0011), and may run at another rate on the next host.
        (0x8000_0007, _) => entry.edx &= !POWER_EDX_INVARIANT_TSC,
        // The guest has one core for each vCPU, and one thread per core.
        (0x8000_0008, _) => {
            entry.ecx =
                (entry.ecx & !0xf0ff) | (u32::from(count) - 1) | (topology_shift(count) << 12);
        }
        (0x8000_001e, _) => {
            entry.eax = u32::from(id);
            entry.ebx = u32::from(id);
            entry.ecx = 0;
        }
        _ => {}
    }
}

fn filter_leaf1(entry: &mut kvm_cpuid_entry2, id: u8, count: u8, tsc_deadline: bool) {
    entry.ebx = (entry.ebx & 0xff00) | (u32::from(id) << 24) | (u32::from(count) << 16);
    entry.ecx &= !(LEAF1_ECX_MONITOR | LEAF1_ECX_VMX | LEAF1_ECX_OSXSAVE);
    entry.ecx |= LEAF1_ECX_HYPERVISOR;
    if tsc_deadline {
        entry.ecx |= LEAF1_ECX_TSC_DEADLINE;
    }
    if count > 1 {
        entry.edx |= LEAF1_EDX_HTT;
    } else {
        entry.edx &= !LEAF1_EDX_HTT;
    }
}

/// Describes each vCPU as having its own L1 and L2, and all vCPUs as sharing the L3, regardless of the host's layout.
/// The shared L3 matters because Linux looks for an idle CPU only among those that share a cache.
fn filter_cache(entry: &mut kvm_cpuid_entry2, count: u8) {
    let (kind, level) = (entry.eax & 0x1f, entry.eax >> 5 & 0x7);
    entry.eax &= 0x3fff;
    // The subleaf that ends the list.
    if kind == 0 {
        return;
    }
    let others = u32::from(count) - 1;
    if level >= 3 {
        entry.eax |= others << 14;
    }
    if entry.function == INTEL_CACHES {
        // The number of cores in the package, minus one.
        entry.eax |= others.min(0x3f) << 26;
    }
}

fn topology_shift(count: u8) -> u32 {
    u32::from(count).next_power_of_two().trailing_zeros()
}

/// Leaf 0xb: level 0 is threads (one), level 1 is cores (all vCPUs), level 2 ends the list.
fn topology(level: u32, id: u8, count: u8) -> kvm_cpuid_entry2 {
    let (eax, ebx, ecx) = match level {
        0 => (0, 1, 0x100),
        1 => (topology_shift(count), u32::from(count), 0x201),
        _ => (0, 0, level),
    };
    kvm_cpuid_entry2 {
        function: TOPOLOGY,
        index: level,
        flags: KVM_CPUID_FLAG_SIGNIFCANT_INDEX,
        eax,
        ebx,
        ecx,
        edx: u32::from(id),
        ..Default::default()
    }
}

/// The table in the form that the ioctl takes.
pub(super) fn to_table(entries: &[kvm_cpuid_entry2]) -> Result<CpuId, KvmError> {
    CpuId::from_entries(entries)
        .map_err(|_| KvmError::TooMany { what: "CPUID entries", count: entries.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(function: u32, ecx: u32) -> kvm_cpuid_entry2 {
        kvm_cpuid_entry2 { function, ecx, ..Default::default() }
    }

    #[test]
    fn guest_cpuid_is_limited_to_the_cpu_model() {
        let part = |index, eax, ebx| kvm_cpuid_entry2 { index, eax, ebx, ..leaf(0xd, 0) };
        let mut host = vec![
            kvm_cpuid_entry2 { edx: LEAF1_EDX_HTT | 1, ..leaf(1, 1 << 28 | 1 << 25) },
            part(0, 0xe7, 2_696),
            part(1, 0xf, 0),
            part(2, 256, 576),
            part(5, 64, 1_088),
            kvm_cpuid_entry2 { eax: 0x3034, ..leaf(0x8000_0008, 0) },
        ];
        let mut shown = crate::kvm::cpu_model::shown(&host, 0);
        shown.address_bits = 46;
        shown.features.0[Word::Leaf1Ecx as usize] = 1 << 25;
        shown.features.0[Word::Xcr0 as usize] = 0x7;
        limit(&mut host, &shown);
        assert_eq!((host[0].ecx, host[0].edx), (1 << 25, LEAF1_EDX_HTT | 1));
        assert_eq!((host[1].eax, host[1].ecx), (0x7, 832));
        assert_eq!(
            host.iter().filter(|entry| entry.function == 0xd).count(),
            3,
            "no AVX-512 state"
        );
        assert_eq!(host.last().unwrap().eax, 0x302e);
    }

    #[test]
    fn invariant_tsc_is_hidden_from_the_guest() {
        let mut entry = kvm_cpuid_entry2 { edx: 1 << 8 | 1 << 3, ..leaf(0x8000_0007, 0) };
        filter(&mut entry, 0, 1, true);
        assert_eq!(entry.edx, 1 << 3);
    }

    #[test]
    fn topology_gives_each_vcpu_its_own_id() {
        let mut entry = leaf(1, 0);
        filter(&mut entry, 3, 4, true);
        assert_eq!(entry.ebx >> 24, 3);
        assert_eq!(entry.ebx >> 16 & 0xff, 4);
        assert_ne!(entry.ecx & LEAF1_ECX_HYPERVISOR, 0);
        let cores = topology(1, 3, 4);
        assert_eq!((cores.eax, cores.ebx, cores.edx), (2, 4, 3));
    }
}
