//! The names of CPU features, as in Linux's `/proc/cpuinfo`, and their locations in CPUID.

/// The 32-bit words of feature bits. Their discriminants are their indices in messages and records, so new ones
/// must be appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Word {
    Leaf1Ecx,
    Leaf1Edx,
    Leaf7Ebx,
    Leaf7Ecx,
    Leaf7Edx,
    Leaf7_1Eax,
    Leaf7_1Edx,
    Leaf7_2Edx,
    /// The register sets that XSAVE can save: bits 0 to 31 of XCR0.
    Xcr0,
    LeafD1Eax,
    /// The supervisor register sets that XSAVES can save.
    Xss,
    Ext1Ecx,
    Ext1Edx,
    Ext8Ebx,
    Ext21Eax,
    /// KVM's paravirtual features.
    KvmEax,
    /// The MSR IA32_ARCH_CAPABILITIES: the vulnerabilities that the CPU is not affected by.
    ArchCapabilitiesLow,
    ArchCapabilitiesHigh,
}

use Word::*;

/// The location of a word in CPUID: leaf, subleaf and register (0 for EAX to 3 for EDX).
pub type Source = (u32, u32, usize);

/// The location of each feature word in CPUID; `None` for a word that is not in CPUID.
pub const WORDS: [(Word, Option<Source>); 18] = [
    (Leaf1Ecx, Some((0x1, 0, 2))),
    (Leaf1Edx, Some((0x1, 0, 3))),
    (Leaf7Ebx, Some((0x7, 0, 1))),
    (Leaf7Ecx, Some((0x7, 0, 2))),
    (Leaf7Edx, Some((0x7, 0, 3))),
    (Leaf7_1Eax, Some((0x7, 1, 0))),
    (Leaf7_1Edx, Some((0x7, 1, 3))),
    (Leaf7_2Edx, Some((0x7, 2, 3))),
    (Xcr0, Some((0xd, 0, 0))),
    (LeafD1Eax, Some((0xd, 1, 0))),
    (Xss, Some((0xd, 1, 2))),
    (Ext1Ecx, Some((0x8000_0001, 0, 2))),
    (Ext1Edx, Some((0x8000_0001, 0, 3))),
    (Ext8Ebx, Some((0x8000_0008, 0, 1))),
    (Ext21Eax, Some((0x8000_0021, 0, 0))),
    (KvmEax, Some((0x4000_0001, 0, 0))),
    (ArchCapabilitiesLow, None),
    (ArchCapabilitiesHigh, None),
];

/// The bit of [`Word::Leaf7Edx`] which indicates that IA32_ARCH_CAPABILITIES exists.
pub const ARCH_CAPABILITIES: u32 = 1 << 29;

/// The bits of [`Word::ArchCapabilitiesLow`] that report a weakness instead of an immunity: RSBA and RRSBA.
pub(crate) const WEAKNESSES: u32 = 1 << 2 | 1 << 19;

/// The feature words that follow [`WORDS`] in a set of features: the location of each, and its bits that count. Hosts
/// with release 0.2 do not report them.
pub const LATER_WORDS: &[(Source, u32)] = &[
    // AMD's immunities to Transient Scheduler Attacks: TSA_SQ_NO and TSA_L1_NO.
    ((0x8000_0021, 0, 2), 0b110),
];

/// Whether the word with this index is part of IA32_ARCH_CAPABILITIES.
pub(crate) fn is_promise(index: usize) -> bool {
    index == ArchCapabilitiesLow as usize || index == ArchCapabilitiesHigh as usize
}

/// The names of the CPU features that are set in `bits`, the feature word at `index`. A bit without a name is described
/// by its position.
pub(crate) fn names(index: usize, bits: u32) -> impl Iterator<Item = String> {
    (0..32_u8).filter(move |bit| bits & 1 << bit != 0).map(move |bit| {
        let known = FEATURES.iter().find(|(word, at, _)| *word as usize == index && *at == bit);
        known.map_or_else(|| place(index, bit), |(_, _, name)| (*name).to_owned())
    })
}

fn place(index: usize, bit: u8) -> String {
    let later = LATER_WORDS.iter().map(|(place, _)| Some(*place));
    match WORDS.iter().map(|(_, place)| *place).chain(later).nth(index).flatten() {
        Some((leaf, subleaf, register)) => {
            let register = ["eax", "ebx", "ecx", "edx"][register];
            format!("bit {bit} of CPUID {leaf:#x}.{subleaf} {register}")
        }
        None => format!("bit {bit} of word {index}"),
    }
}

/// The named features: word, bit and name.
#[rustfmt::skip]
pub const FEATURES: &[(Word, u8, &str)] = &[
    (Leaf1Ecx, 0, "pni"), (Leaf1Ecx, 1, "pclmulqdq"), (Leaf1Ecx, 9, "ssse3"), (Leaf1Ecx, 12, "fma"),
    (Leaf1Ecx, 13, "cx16"), (Leaf1Ecx, 17, "pcid"), (Leaf1Ecx, 19, "sse4_1"), (Leaf1Ecx, 20, "sse4_2"),
    (Leaf1Ecx, 21, "x2apic"), (Leaf1Ecx, 22, "movbe"), (Leaf1Ecx, 23, "popcnt"),
    (Leaf1Ecx, 24, "tsc_deadline_timer"), (Leaf1Ecx, 25, "aes"), (Leaf1Ecx, 26, "xsave"),
    (Leaf1Ecx, 28, "avx"), (Leaf1Ecx, 29, "f16c"), (Leaf1Ecx, 30, "rdrand"), (Leaf1Ecx, 31, "hypervisor"),
    (Leaf1Edx, 0, "fpu"), (Leaf1Edx, 1, "vme"), (Leaf1Edx, 2, "de"), (Leaf1Edx, 3, "pse"),
    (Leaf1Edx, 4, "tsc"), (Leaf1Edx, 5, "msr"), (Leaf1Edx, 6, "pae"), (Leaf1Edx, 7, "mce"),
    (Leaf1Edx, 8, "cx8"), (Leaf1Edx, 9, "apic"), (Leaf1Edx, 11, "sep"), (Leaf1Edx, 12, "mtrr"),
    (Leaf1Edx, 13, "pge"), (Leaf1Edx, 14, "mca"), (Leaf1Edx, 15, "cmov"), (Leaf1Edx, 16, "pat"),
    (Leaf1Edx, 17, "pse36"), (Leaf1Edx, 19, "clflush"), (Leaf1Edx, 23, "mmx"), (Leaf1Edx, 24, "fxsr"),
    (Leaf1Edx, 25, "sse"), (Leaf1Edx, 26, "sse2"), (Leaf1Edx, 27, "ss"), (Leaf1Edx, 28, "ht"),
    (Leaf7Ebx, 0, "fsgsbase"), (Leaf7Ebx, 1, "tsc_adjust"), (Leaf7Ebx, 3, "bmi1"), (Leaf7Ebx, 4, "hle"),
    (Leaf7Ebx, 5, "avx2"), (Leaf7Ebx, 7, "smep"), (Leaf7Ebx, 8, "bmi2"), (Leaf7Ebx, 9, "erms"),
    (Leaf7Ebx, 10, "invpcid"), (Leaf7Ebx, 11, "rtm"), (Leaf7Ebx, 14, "mpx"), (Leaf7Ebx, 16, "avx512f"),
    (Leaf7Ebx, 17, "avx512dq"), (Leaf7Ebx, 18, "rdseed"), (Leaf7Ebx, 19, "adx"), (Leaf7Ebx, 20, "smap"),
    (Leaf7Ebx, 21, "avx512ifma"), (Leaf7Ebx, 23, "clflushopt"), (Leaf7Ebx, 24, "clwb"),
    (Leaf7Ebx, 26, "avx512pf"), (Leaf7Ebx, 27, "avx512er"), (Leaf7Ebx, 28, "avx512cd"),
    (Leaf7Ebx, 29, "sha_ni"), (Leaf7Ebx, 30, "avx512bw"), (Leaf7Ebx, 31, "avx512vl"),
    (Leaf7Ecx, 1, "avx512vbmi"), (Leaf7Ecx, 2, "umip"), (Leaf7Ecx, 3, "pku"), (Leaf7Ecx, 5, "waitpkg"),
    (Leaf7Ecx, 6, "avx512_vbmi2"), (Leaf7Ecx, 7, "user_shstk"), (Leaf7Ecx, 8, "gfni"), (Leaf7Ecx, 9, "vaes"),
    (Leaf7Ecx, 10, "vpclmulqdq"), (Leaf7Ecx, 11, "avx512_vnni"), (Leaf7Ecx, 12, "avx512_bitalg"),
    (Leaf7Ecx, 14, "avx512_vpopcntdq"), (Leaf7Ecx, 16, "la57"), (Leaf7Ecx, 22, "rdpid"),
    (Leaf7Ecx, 24, "bus_lock_detect"), (Leaf7Ecx, 25, "cldemote"), (Leaf7Ecx, 27, "movdiri"),
    (Leaf7Ecx, 28, "movdir64b"),
    (Leaf7Edx, 2, "avx512_4vnniw"), (Leaf7Edx, 3, "avx512_4fmaps"), (Leaf7Edx, 4, "fsrm"),
    (Leaf7Edx, 8, "avx512_vp2intersect"), (Leaf7Edx, 10, "md_clear"), (Leaf7Edx, 14, "serialize"),
    (Leaf7Edx, 16, "tsxldtrk"), (Leaf7Edx, 20, "ibt"), (Leaf7Edx, 22, "amx_bf16"),
    (Leaf7Edx, 23, "avx512_fp16"), (Leaf7Edx, 24, "amx_tile"), (Leaf7Edx, 25, "amx_int8"),
    (Leaf7Edx, 26, "spec_ctrl"), (Leaf7Edx, 27, "intel_stibp"), (Leaf7Edx, 28, "flush_l1d"),
    (Leaf7Edx, 29, "arch_capabilities"), (Leaf7Edx, 31, "spec_ctrl_ssbd"),
    (Leaf7_1Eax, 4, "avx_vnni"), (Leaf7_1Eax, 5, "avx512_bf16"), (Leaf7_1Eax, 10, "fzrm"),
    (Leaf7_1Eax, 11, "fsrs"), (Leaf7_1Eax, 12, "fsrc"), (Leaf7_1Eax, 21, "amx_fp16"),
    (Leaf7_1Eax, 23, "avx_ifma"), (Leaf7_1Eax, 26, "lam"),
    (Leaf7_1Edx, 4, "avx_vnni_int8"), (Leaf7_1Edx, 5, "avx_ne_convert"), (Leaf7_1Edx, 8, "amx_complex"),
    (Leaf7_1Edx, 14, "prefetchiti"), (Leaf7_1Edx, 19, "avx10"),
    (Leaf7_2Edx, 0, "intel_psfd"), (Leaf7_2Edx, 1, "ipred_ctrl"), (Leaf7_2Edx, 2, "rrsba_ctrl"),
    (Leaf7_2Edx, 3, "ddpd_u"), (Leaf7_2Edx, 4, "bhi_ctrl"), (Leaf7_2Edx, 5, "mcdt_no"),
    (Xcr0, 0, "xcr0_x87"), (Xcr0, 1, "xcr0_sse"), (Xcr0, 2, "xcr0_avx"), (Xcr0, 3, "xcr0_bndregs"),
    (Xcr0, 4, "xcr0_bndcsr"), (Xcr0, 5, "xcr0_opmask"), (Xcr0, 6, "xcr0_zmm_hi256"),
    (Xcr0, 7, "xcr0_hi16_zmm"), (Xcr0, 9, "xcr0_pkru"), (Xcr0, 17, "xcr0_xtilecfg"),
    (Xcr0, 18, "xcr0_xtiledata"),
    (LeafD1Eax, 0, "xsaveopt"), (LeafD1Eax, 1, "xsavec"), (LeafD1Eax, 2, "xgetbv1"), (LeafD1Eax, 3, "xsaves"),
    (LeafD1Eax, 4, "xfd"),
    (Ext1Ecx, 0, "lahf_lm"), (Ext1Ecx, 1, "cmp_legacy"), (Ext1Ecx, 4, "cr8_legacy"), (Ext1Ecx, 5, "abm"),
    (Ext1Ecx, 6, "sse4a"), (Ext1Ecx, 7, "misalignsse"), (Ext1Ecx, 8, "3dnowprefetch"), (Ext1Ecx, 9, "osvw"),
    (Ext1Ecx, 11, "xop"), (Ext1Ecx, 16, "fma4"), (Ext1Ecx, 21, "tbm"), (Ext1Ecx, 22, "topoext"),
    (Ext1Ecx, 23, "perfctr_core"),
    (Ext1Edx, 11, "syscall"), (Ext1Edx, 20, "nx"), (Ext1Edx, 22, "mmxext"), (Ext1Edx, 25, "fxsr_opt"),
    (Ext1Edx, 26, "pdpe1gb"), (Ext1Edx, 27, "rdtscp"), (Ext1Edx, 29, "lm"),
    (Ext8Ebx, 0, "clzero"), (Ext8Ebx, 2, "xsaveerptr"), (Ext8Ebx, 9, "wbnoinvd"), (Ext8Ebx, 12, "ibpb"),
    (Ext8Ebx, 14, "ibrs"), (Ext8Ebx, 15, "stibp"), (Ext8Ebx, 24, "ssbd"), (Ext8Ebx, 25, "virt_ssbd"),
    (Ext8Ebx, 26, "ssb_no"), (Ext8Ebx, 28, "amd_psfd"),
    (Ext21Eax, 0, "no_nested_data_bp"), (Ext21Eax, 2, "lfence_rdtsc"), (Ext21Eax, 6, "null_sel_clr_base"),
    (Ext21Eax, 8, "auto_ibrs"),
    (KvmEax, 0, "kvmclock"), (KvmEax, 3, "kvmclock2"), (KvmEax, 4, "kvm_async_pf"), (KvmEax, 5, "kvm_steal_time"),
    (KvmEax, 6, "kvm_pv_eoi"), (KvmEax, 7, "kvm_pv_unhalt"), (KvmEax, 9, "kvm_pv_tlb_flush"),
    (KvmEax, 10, "kvm_async_pf_vmexit"), (KvmEax, 11, "kvm_pv_ipi"), (KvmEax, 12, "kvm_poll_control"),
    (KvmEax, 13, "kvm_pv_sched_yield"), (KvmEax, 14, "kvm_async_pf_int"), (KvmEax, 15, "kvm_msi_ext_dest_id"),
    (KvmEax, 16, "kvm_hc_map_gpa_range"), (KvmEax, 17, "kvm_migration_control"), (KvmEax, 24, "kvmclock_stable"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_words_are_in_discriminant_order_and_feature_names_are_unique() {
        assert!(WORDS.iter().enumerate().all(|(index, (word, _))| *word as usize == index));
        let mut names: Vec<_> = FEATURES.iter().map(|(_, _, name)| name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), FEATURES.len());
    }

    #[test]
    fn an_unnamed_bit_is_described_by_its_position() {
        let bits: Vec<_> = names(Leaf7Ebx as usize, 1 << 5 | 1 << 6).collect();
        assert_eq!(bits, ["avx2", "bit 6 of CPUID 0x7.0 ebx"]);
    }
}
