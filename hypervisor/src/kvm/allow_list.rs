//! The CPU features and CPUID leaves that a guest may see when it boots.
//!
//! A feature is listed only if it has no state of its own, or if all of its state is in what
//! `vcpu_state.rs` saves: the registers, the XSAVE area, and the MSRs that KVM lists. Whatever a newer
//! CPU or kernel adds is hidden until it is listed here. Left out on purpose:
//!
//! | feature | why |
//! |---|---|
//! | AMX, XFD | the tile data needs `ARCH_REQ_XCOMP_GUEST_PERM`, which the VMM does not request |
//! | CET (shadow stacks, IBT) | the shadow stack pointer is neither an MSR nor in the XSAVE area |
//! | performance counters, debug store, processor trace | their number and events depend on the host |
//! | bus lock detection | it is enabled in IA32_DEBUGCTL, which older kernels do not list for saving |
//! | SGX, SEV, nested virtualization | their state cannot be read, or is not saved |
//! | MPX | no current CPU or operating system has it |
//! | IA32_ARCH_CAPABILITIES on AMD | no AMD CPU has it, and Windows build 26100.4351 crashes on KVM's emulation of it |
//! | feature bits outside [`WORDS`] and `LATER_WORDS` | hosts are not compared by them, so a migration could lose them |

use std::sync::LazyLock;

use bellwether_types::feature::Word::*;
use bellwether_types::feature::{ARCH_CAPABILITIES, FEATURES, WORDS, Word};
use bellwether_types::{Features, Processor};
use kvm_bindings::kvm_cpuid_entry2;

/// The allowed features, named as in [`FEATURES`] and [`MORE_FEATURES`], and grouped by the features that they require.
/// A group comes after the groups of its prerequisites.
#[rustfmt::skip]
const ALLOWED: &[Group] = &[
    Group { needs: "", features: "
        fpu vme de pse tsc msr pae mce cx8 apic sep mtrr pge mca cmov pat pse36 clflush mmx fxsr sse sse2 ss
        pni pclmulqdq ssse3 cx16 pcid sse4_1 sse4_2 x2apic movbe popcnt tsc_deadline_timer aes xsave rdrand
        hypervisor fsgsbase tsc_adjust bmi1 hle fdp_excptn_only smep bmi2 erms invpcid rtm zero_fcs_fds
        rdseed adx smap clflushopt clwb sha_ni umip waitpkg gfni la57 rdpid cldemote movdiri movdir64b
        serialize tsxldtrk cmpccxadd fzrm fsrs fsrc wrmsrns lam prefetchiti
        lahf_lm cmp_legacy cr8_legacy abm sse4a misalignsse 3dnowprefetch osvw tbm topoext
        syscall nx mmxext fxsr_opt pdpe1gb rdtscp lm clzero xsaveerptr wbnoinvd efer_lmsle_mbz
        no_nested_data_bp wrmsr_xx_base_ns lfence_rdtsc null_sel_clr_base no_smm_ctl_msr" },
    // Mitigations of speculative execution. Their state is in IA32_SPEC_CTRL, VIRT_SPEC_CTRL and EFER.
    Group { needs: "", features: "
        md_clear spec_ctrl intel_stibp flush_l1d arch_capabilities spec_ctrl_ssbd intel_psfd ipred_ctrl
        rrsba_ctrl ddpd_u bhi_ctrl mcdt_no ibpb ibrs stibp stibp_always_on ibrs_same_mode ssbd virt_ssbd
        ssb_no amd_psfd ibpb_ret verw_clear auto_ibrs sbpb ibpb_brtype srso_no srso_user_kernel_no" },
    Group { needs: "", features: "
        kvmclock kvm_nop_io_delay kvmclock2 kvm_async_pf kvm_steal_time kvm_pv_eoi kvm_pv_unhalt
        kvm_pv_tlb_flush kvm_pv_ipi kvm_poll_control kvm_pv_sched_yield kvm_async_pf_int kvmclock_stable" },
    // Linux's memmove relies on ERMS wherever it finds FSRM.
    Group { needs: "erms", features: "fsrm" },
    Group { needs: "xsave", features: "xcr0_x87 xcr0_sse xsaveopt xsavec xgetbv1 xsaves" },
    Group { needs: "xsave pku xcr0_pkru", features: "pku xcr0_pkru" },
    Group { needs: "xsave avx xcr0_avx", features: "
        avx xcr0_avx avx2 fma f16c vaes vpclmulqdq avx_vnni avx_ifma avx_vnni_int8 avx_vnni_int16
        avx_ne_convert sha512 sm3 sm4 xop fma4" },
    Group { needs: "avx avx512f xcr0_opmask xcr0_zmm_hi256 xcr0_hi16_zmm", features: "
        avx512f xcr0_opmask xcr0_zmm_hi256 xcr0_hi16_zmm avx512dq avx512ifma avx512cd avx512bw avx512vl
        avx512vbmi avx512_vbmi2 avx512_vnni avx512_bitalg avx512_vpopcntdq avx512_vp2intersect
        avx512_fp16 avx512_bf16 avx10" },
];

struct Group {
    needs: &'static str,
    features: &'static str,
}

/// CPUID feature bits that [`FEATURES`] does not name. They are listed separately because the replicated state machine
/// chooses a guest's CPU features from [`FEATURES`], so extending that list could change its decisions.
#[rustfmt::skip]
const MORE_FEATURES: &[(Word, u8, &str)] = &[
    (Leaf1Ecx, 5, "vmx"), (Leaf7Ebx, 6, "fdp_excptn_only"), (Leaf7Ebx, 13, "zero_fcs_fds"),
    (Leaf7Ebx, 25, "intel_pt"), (Leaf7_1Eax, 0, "sha512"), (Leaf7_1Eax, 1, "sm3"), (Leaf7_1Eax, 2, "sm4"),
    (Leaf7_1Eax, 7, "cmpccxadd"), (Leaf7_1Eax, 19, "wrmsrns"), (Leaf7_1Edx, 10, "avx_vnni_int16"),
    (Ext1Ecx, 2, "svm"), (Ext8Ebx, 17, "stibp_always_on"), (Ext8Ebx, 19, "ibrs_same_mode"),
    (Ext8Ebx, 20, "efer_lmsle_mbz"), (Ext8Ebx, 30, "ibpb_ret"), (Ext21Eax, 1, "wrmsr_xx_base_ns"),
    (Ext21Eax, 5, "verw_clear"), (Ext21Eax, 9, "no_smm_ctl_msr"), (Ext21Eax, 27, "sbpb"),
    (Ext21Eax, 28, "ibpb_brtype"), (Ext21Eax, 29, "srso_no"), (Ext21Eax, 30, "srso_user_kernel_no"),
    (KvmEax, 1, "kvm_nop_io_delay"),
];

/// AMD repeats these bits of leaf 1 EDX in leaf 0x80000001 EDX.
const AMD_ALIASES: u32 = 0x0183_f3ff;

type Masks = [u32; WORDS.len()];

/// For each feature group in `ALLOWED`, the bit masks of its prerequisites and of its features.
static GROUPS: LazyLock<Vec<(Masks, Masks)>> = LazyLock::new(|| {
    ALLOWED.iter().map(|group| (masks(group.needs), masks(group.features))).collect()
});

fn find(name: &str) -> Option<(Word, u8)> {
    let found = FEATURES.iter().chain(MORE_FEATURES).find(|(_, _, known)| *known == name);
    found.map(|(word, bit, _)| (*word, *bit))
}

fn masks(names: &str) -> Masks {
    let mut masks = Masks::default();
    for (word, bit) in names.split_whitespace().filter_map(find) {
        masks[word as usize] |= 1 << bit;
    }
    masks
}

/// Whether a CPUID table has the feature of this name.
pub(super) fn is_set(name: &str, cpuid: &[kvm_cpuid_entry2]) -> bool {
    debug_assert!(find(name).is_some(), "no feature is called {name}");
    let Some((word, bit)) = find(name) else { return false };
    let Some((function, index, register)) = WORDS[word as usize].1 else { return false };
    let leaf = cpuid.iter().find(|leaf| (leaf.function, leaf.index) == (function, index));
    leaf.is_some_and(|leaf| [leaf.eax, leaf.ebx, leaf.ecx, leaf.edx][register] & 1 << bit != 0)
}

/// The features of `cpu` that are allowed, and whose prerequisites it has and are allowed too.
pub(super) fn features(cpu: &Processor) -> Features {
    let available = WORDS.map(|(word, _)| cpu.features.word(word));
    let mut allowed = Masks::default();
    for (needs, features) in GROUPS.iter() {
        let with_group: Masks =
            std::array::from_fn(|word| allowed[word] | available[word] & features[word]);
        if needs.iter().zip(with_group).all(|(needed, has)| needed & !has == 0) {
            allowed = with_group;
        }
    }
    let (standard, extended) = (Leaf1Edx as usize, Ext1Edx as usize);
    allowed[extended] |= available[extended] & allowed[standard] & AMD_ALIASES;
    if cpu.vendor == "AuthenticAMD" {
        allowed[Leaf7Edx as usize] &= !ARCH_CAPABILITIES;
    }
    Features(allowed.iter().chain(cpu.features.0.iter().skip(WORDS.len())).copied().collect())
}

/// Drops the CPUID leaves that are not allowed, and makes the other leaves consistent with `cpu`. The caller has
/// already limited the feature bits to those of `cpu`.
pub(super) fn leaves(entries: &mut Vec<kvm_cpuid_entry2>, cpu: &Processor) {
    let (has_avx10, has_la57) = (is_set("avx10", entries), is_set("la57", entries));
    entries.retain_mut(|entry| {
        let Some([eax, ebx, ecx, edx]) = register_masks(entry.function, entry.index) else {
            return false;
        };
        entry.eax &= eax;
        entry.ebx &= ebx;
        entry.ecx &= ecx;
        entry.edx &= edx;
        match (entry.function, entry.index) {
            // EAX holds the number of the highest subleaf. Limit it to 2.
            (0x7, 0) => entry.eax = entry.eax.min(2),
            // Always report AVX10 version 1, because the cluster does not compare versions between hosts. Every host
            // with AVX10 supports version 1.
            (0x24, _) => entry.ebx |= 1,
            (0x8000_0008, _) => {
                let linear_bits = if has_la57 { 57 } else { 48 };
                let mappable_bits = (entry.eax >> 16).min(cpu.address_bits);
                entry.eax = entry.eax & 0xff | linear_bits << 8 | mappable_bits << 16;
            }
            _ => {}
        }
        entry.function != 0x24 || has_avx10
    });
}

/// The masks of the EAX, EBX, ECX and EDX bits that a guest sees. `None` hides the leaf, which then reads as zeros.
fn register_masks(function: u32, index: u32) -> Option<[u32; 4]> {
    const ALL: u32 = u32::MAX;
    Some(match (function, index) {
        // Vendor, model, features, caches and topology.
        (0x0..=0x2 | 0x7, 0) | (0x4 | 0xb, _) => [ALL; 4],
        // ARAT: the APIC timer runs while the vCPU idles. KVM emulates it on every host.
        (0x6, 0) => [1 << 2, 0, 0, 0],
        (0x7, 1) => [ALL, 0, 0, ALL],
        (0x7, 2) => [0, 0, 0, ALL],
        // The XSAVE area, and the size and offset of each component.
        (0xd, 0..=1) => [ALL, ALL, ALL, 0],
        (0xd, 2..=31) => [ALL, ALL, 0b11, 0],
        // The vector lengths of AVX10.
        (0x24, 0) => [0, 0x7_0000, 0, 0],
        // KVM's signature and its paravirtual features.
        (0x4000_0000, 0) => [ALL; 4],
        (0x4000_0001, 0) => [ALL, 0, 0, 0],
        // Extended features, brand string, TLBs, caches and topology.
        (0x8000_0000..=0x8000_0006 | 0x8000_0019 | 0x8000_001a | 0x8000_001e, 0) => [ALL; 4],
        (0x8000_001d, _) => [ALL; 4],
        // Address sizes, features, and the number of cores.
        (0x8000_0008, 0) => [0xff_ffff, ALL, 0xf0ff, 0],
        (0x8000_0021, 0) => [ALL, 0, ALL, 0],
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
