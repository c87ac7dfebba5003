//! Describes the CPU that this host's KVM can offer, and the CPU that a guest was given, in the form that the
//! cluster compares.

use kvm_bindings::{Msrs, kvm_cpuid_entry2, kvm_msr_entry};
use kvm_ioctls::{Kvm, VcpuFd};

use bellwether_types::feature::{LATER_WORDS, Source, WORDS, Word};
use bellwether_types::{Features, Processor};

use super::cpuid::{LEAF1_EDX_HTT, offered};
use super::msr::MSR_ARCH_CAPABILITIES;
use super::vm::create_vm;
use super::{Capabilities, KvmError, Vcpu, Vm, call};

/// The physical address width to assume if CPUID does not report one.
const ADDRESS_BITS: u32 = 36;

/// Probes the host's CPU by creating a temporary VM. For callers that have no VM.
pub fn probe() -> Result<Processor, KvmError> {
    let kvm = super::device()?;
    let caps = Capabilities::probe(kvm)?;
    let vm = create_vm(kvm)?;
    let vcpu = vm.create_vcpu(0).map_err(call("create a vCPU"))?;
    of_host(kvm, &caps, &vcpu)
}

/// Describes the host's CPU. This needs a vCPU, because KVM reports the TSC frequency only through a vCPU.
fn of_host(kvm: &Kvm, caps: &Capabilities, vcpu: &VcpuFd) -> Result<Processor, KvmError> {
    let tsc_khz = if caps.get_tsc_khz { vcpu.get_tsc_khz().unwrap_or(0) } else { 0 };
    // Do not apply the allow-list here. A guest that resumes on this host is checked against this description, and may
    // have more CPU features than the list gives to a new guest.
    let shown = shown(&offered(kvm, caps, 0, 1)?, promises(kvm));
    Ok(Processor { tsc_khz, scales_tsc: caps.tsc_control, ..shown })
}

/// The host's IA32_ARCH_CAPABILITIES, which lists the vulnerabilities that the CPU is immune to. 0 if KVM does not
/// report it.
fn promises(kvm: &Kvm) -> u64 {
    let wanted = kvm_msr_entry { index: MSR_ARCH_CAPABILITIES, ..Default::default() };
    let Ok(mut msrs) = Msrs::from_entries(&[wanted]) else { return 0 };
    match kvm.get_msrs(&mut msrs) {
        Ok(1) => msrs.as_slice().first().map_or(0, |msr| msr.data),
        _ => 0,
    }
}

impl Vm {
    /// Like `probe`, but uses a vCPU of this VM. No saved state may have been restored into that vCPU.
    pub fn processor(&self, fresh: &Vcpu) -> Result<Processor, KvmError> {
        of_host(self.kvm, &self.caps, &fresh.fd)
    }
}

/// Describes the CPU that a guest sees, from its CPUID and its IA32_ARCH_CAPABILITIES (`promises`).
pub fn shown(cpuid: &[kvm_cpuid_entry2], promises: u64) -> Processor {
    let leaf = |function, index| {
        let found = cpuid.iter().find(|it| it.function == function && it.index == index);
        found.map_or([0; 4], |it| [it.eax, it.ebx, it.ecx, it.edx])
    };
    let word = |(word, place): (Word, Option<Source>)| match (word, place) {
        (Word::ArchCapabilitiesLow, _) => promises as u32,
        (Word::ArchCapabilitiesHigh, _) => (promises >> 32) as u32,
        // With Hyper-V enlightenments, KVM's feature leaf is replaced by Hyper-V's.
        (Word::KvmEax, _) if super::hyperv::is_shown(cpuid) => 0,
        // Ignore HTT, which only indicates that there are several vCPUs.
        (Word::Leaf1Edx, Some((function, index, register))) => {
            leaf(function, index)[register] & !LEAF1_EDX_HTT
        }
        (_, Some((function, index, register))) => leaf(function, index)[register],
        (_, None) => 0,
    };
    let later = |((function, index, register), bits): &(Source, u32)| {
        leaf(*function, *index)[*register] & bits
    };
    let [_, first, third, second] = leaf(0, 0);
    let vendor = [first, second, third].into_iter().flat_map(u32::to_le_bytes).collect::<Vec<_>>();
    let address_bits = Some(leaf(0x8000_0008, 0)[0] & 0xff).filter(|bits| *bits > 0);
    Processor {
        vendor: String::from_utf8_lossy(&vendor).trim_end_matches('\0').to_owned(),
        features: Features(
            WORDS.into_iter().map(word).chain(LATER_WORDS.iter().map(later)).collect(),
        ),
        address_bits: address_bits.unwrap_or(ADDRESS_BITS),
        tsc_khz: 0,
        scales_tsc: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_description_is_read_from_cpuid_leaves() {
        let leaf = |function, eax, ebx, ecx, edx| kvm_cpuid_entry2 {
            function,
            eax,
            ebx,
            ecx,
            edx,
            ..Default::default()
        };
        let cpuid = [
            leaf(0, 7, 0x756e_6547, 0x6c65_746e, 0x4965_6e69),
            leaf(1, 0, 0, 1 << 28, LEAF1_EDX_HTT | 1),
            leaf(0x8000_0008, 0x3027, 0, 0, 0),
        ];
        let processor = shown(&cpuid, 1 << 33 | 4);
        assert_eq!((processor.vendor.as_str(), processor.address_bits), ("GenuineIntel", 39));
        let word = |word| processor.features.word(word);
        assert_eq!((word(Word::Leaf1Ecx), word(Word::Leaf1Edx)), (1 << 28, 1));
        assert_eq!((word(Word::ArchCapabilitiesLow), word(Word::ArchCapabilitiesHigh)), (4, 2));
    }
}
