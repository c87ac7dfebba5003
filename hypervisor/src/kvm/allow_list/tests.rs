//! Tests the CPUID and MSR policy against the CPUID tables of real servers.

use bellwether_types::CpuModel;

use super::*;
use crate::kvm::cpuid::{adapt, for_boot};
use crate::kvm::server_cpus::{ALL, GENOA, GRANITE_RAPIDS, ICE_LAKE, SAPPHIRE_RAPIDS, Server};
use crate::kvm::{cpu_model, msr};

type Table = Vec<kvm_cpuid_entry2>;

const VCPUS: u8 = 6;

/// All features that the host can expose. A guest has all of them if it booted under an older VMM without the
/// allow-list.
fn unfiltered(server: &Server) -> Table {
    adapt(server.supported(), 0, VCPUS, true)
}

fn cpu(table: &Table) -> Processor {
    cpu_model::shown(table, 0)
}

fn booted_from(host: Table, model: CpuModel) -> Table {
    let model = model.shown(&cpu(&host), std::iter::empty());
    for_boot(host, &model)
}

fn booted(server: &Server) -> Table {
    booted_from(unfiltered(server), CpuModel::Host)
}

fn leaf(table: &Table, function: u32, index: u32) -> [u32; 4] {
    let found = table.iter().find(|leaf| (leaf.function, leaf.index) == (function, index));
    found.map_or([0; 4], |leaf| [leaf.eax, leaf.ebx, leaf.ecx, leaf.edx])
}

#[test]
fn every_listed_name_is_one_known_bit() {
    for name in
        ALLOWED.iter().flat_map(|it| [it.needs, it.features]).flat_map(str::split_whitespace)
    {
        assert!(find(name).is_some(), "{name}");
    }
    for (word, bit, name) in MORE_FEATURES {
        let is_same = |it: &(Word, u8, &str)| (it.0, it.1) == (*word, *bit) || it.2 == *name;
        assert!(!FEATURES.iter().any(is_same), "{name}");
    }
}

#[test]
fn a_new_guest_loses_exactly_the_features_that_are_not_allowed() {
    // DTES64, PDCM, DS, and asynchronous page faults of nested guests.
    let (dtes64, pdcm) = ("bit 2 of CPUID 0x1.0 ecx", "bit 15 of CPUID 0x1.0 ecx");
    let (ds, nested) = ("bit 21 of CPUID 0x1.0 edx", "kvm_async_pf_vmexit");
    let (cet_user, cet_supervisor) = ("bit 11 of CPUID 0xd.1 ecx", "bit 12 of CPUID 0xd.1 ecx");
    #[rustfmt::skip]
    let hidden: [&[&str]; 5] = [
        &[dtes64, pdcm, ds, nested],
        &[pdcm, "bus_lock_detect", "amx_bf16", "amx_tile", "amx_int8", "xcr0_xtilecfg", "xfd", nested],
        &[
            dtes64, pdcm, ds, "user_shstk", "bus_lock_detect", "ibt", "amx_bf16", "amx_tile", "amx_int8",
            "amx_fp16", "xfd", cet_user, cet_supervisor, nested,
        ],
        &["arch_capabilities", "perfctr_core", nested],
        &["user_shstk", "arch_capabilities", cet_user, cet_supervisor, "perfctr_core", nested],
    ];
    for (server, hidden) in ALL.iter().zip(hidden) {
        let (host, guest) = (cpu(&unfiltered(server)), cpu(&booted(server)));
        assert_eq!(host.features.missing_in(&guest.features), hidden, "{}", server.name);
        assert_eq!((guest.level(), host.refusal(&guest)), (host.level(), None), "{}", server.name);
    }
}

#[test]
fn features_of_future_cpus_are_hidden() {
    let mut future = GRANITE_RAPIDS.supported();
    let ones = |function, index| {
        let (eax, ebx, ecx, edx) = (!0, !0, !0, !0);
        kvm_cpuid_entry2 { function, index, eax, ebx, ecx, edx, ..Default::default() }
    };
    future.retain(|leaf| !matches!(leaf.function, 0x6 | 0x7 | 0x24));
    let added = [(0x7, 3), (0x24, 1), (0x29, 0), (0x8000_001f, 0), (0x8000_0022, 0)];
    let grown = [(0x6, 0), (0x7, 0), (0x7, 1), (0x7, 2), (0x24, 0)];
    future.extend(added.into_iter().chain(grown).map(|(function, index)| ones(function, index)));
    let guest = booted_from(adapt(future, 0, 1, true), CpuModel::Host);
    for (function, index) in added {
        assert_eq!(leaf(&guest, function, index), [0; 4], "{function:#x}.{index}");
    }
    let [eax, ebx, ecx, edx] = leaf(&guest, 0x7, 1);
    let (fred, apx) = (eax >> 17 & 1, edx >> 21 & 1);
    assert_eq!([fred, ebx, ecx, apx], [0; 4]);
    assert_eq!(leaf(&guest, 0x7, 0)[0], 2);
    assert_eq!(leaf(&guest, 0x6, 0), [4, 0, 0, 0]);
    assert_eq!(leaf(&guest, 0x24, 0), [0, 0x7_0001, 0, 0], "AVX10.1");
}

#[test]
fn tsa_immunities_are_shown_only_if_every_possible_owner_reports_them() {
    let with = |ecx| {
        let mut table = unfiltered(&GENOA);
        table.iter_mut().filter(|it| it.function == 0x8000_0021).for_each(|it| it.ecx = ecx);
        table
    };
    let mut released = cpu(&with(!0));
    released.features.0.truncate(WORDS.len());
    for (other, ecx) in [(cpu(&with(!0)), 0b110), (cpu(&with(0b010)), 0b010), (released, 0)] {
        let model = CpuModel::Common.intersected(&cpu(&with(!0)), [&other].into_iter());
        assert_eq!(leaf(&for_boot(with(!0), &model), 0x8000_0021, 0)[2], ecx);
    }
    let refusal = cpu(&with(0)).refusal(&cpu(&with(0b100))).unwrap();
    assert!(refusal.ends_with("bit 2 of CPUID 0x80000021.0 ecx"), "{refusal}");
}

#[test]
fn the_xsave_leaf_describes_exactly_the_features() {
    for server in &ALL {
        for model in [CpuModel::Host, CpuModel::V3, CpuModel::V2] {
            let guest = booted_from(unfiltered(server), model);
            let bits = |name, bits: u32| if is_set(name, &guest) { bits } else { 0 };
            let xcr0 = 0x3 | bits("avx", 0x4) | bits("avx512f", 0xe0) | bits("pku", 0x200);
            let components = (2..32).filter(|index| xcr0 & 1 << index != 0);
            let parts: Vec<_> = components.map(|index| leaf(&guest, 0xd, index)).collect();
            let size = parts.iter().map(|[bytes, offset, ..]| bytes + offset).max().unwrap();
            let case = format!("{}, {model}", server.name);
            assert_eq!(leaf(&guest, 0xd, 0), [xcr0, size, size, 0], "{case}");
            assert_eq!(leaf(&guest, 0xd, 1)[2..], [0, 0], "{case}: supervisor state");
            let subleaves = guest.iter().filter(|leaf| leaf.function == 0xd).count();
            assert_eq!(subleaves, 2 + parts.len(), "{case}");
            assert!(guest.iter().all(|leaf| !matches!(leaf.function, 0x1d | 0x1e)), "{case}: AMX");
            assert_eq!(leaf(&guest, 0x24, 0) != [0; 4], is_set("avx10", &guest), "{case}");
        }
    }
}

#[test]
fn feature_is_hidden_without_its_prerequisite() {
    for (missing, dependents) in [
        ("erms", "fsrm"),
        ("xcr0_pkru", "pku"),
        ("xcr0_hi16_zmm", "avx512f avx512_fp16 avx10 xcr0_opmask"),
        ("avx", "avx2 fma vaes avx_vnni xcr0_avx avx512f xcr0_zmm_hi256"),
        ("xsave", "xsaves avx pku avx512vl"),
    ] {
        let host = unfiltered(&GRANITE_RAPIDS);
        let mut model = cpu(&host);
        let (word, bit) = find(missing).unwrap();
        model.features.0[word as usize] &= !(1 << bit);
        let guest = for_boot(host, &model);
        for name in dependents.split(' ') {
            assert!(is_set(name, &booted(&GRANITE_RAPIDS)), "{name}");
            assert!(!is_set(name, &guest), "{name} without {missing}");
        }
        assert!(is_set("sse4_2", &guest));
    }
}

#[test]
fn address_sizes_follow_the_cpu_model() {
    let (host, older) = (unfiltered(&GRANITE_RAPIDS), cpu(&unfiltered(&ICE_LAKE)));
    let mut model = CpuModel::Common.shown(&cpu(&host), [&older].into_iter());
    assert_eq!(leaf(&booted(&GRANITE_RAPIDS), 0x8000_0008, 0)[0], 52 << 16 | 57 << 8 | 52);
    model.features.0[Leaf7Ecx as usize] &= !(1 << 16);
    let guest = for_boot(host, &model);
    assert_eq!(leaf(&guest, 0x8000_0008, 0)[0], 46 << 16 | 48 << 8 | 46);
    assert_eq!(older.refusal(&cpu(&guest)), None);
}

#[test]
fn every_guest_has_arat_and_its_own_cache_topology() {
    for server in &ALL {
        let guest = booted(server);
        assert_eq!(leaf(&guest, 0x6, 0), [1 << 2, 0, 0, 0], "{}", server.name);
        let is_intel = cpu(&guest).vendor == "GenuineIntel";
        let caches = if is_intel { 0x4 } else { 0x8000_001d };
        let eax = [0, 1, 2, 3].map(|index| leaf(&guest, caches, index)[0]);
        assert_eq!(eax.map(|eax| (eax >> 14 & 0xfff) + 1), [1, 1, 1, 6], "{}", server.name);
        assert_eq!(eax.map(|eax| eax >> 26), [if is_intel { 5 } else { 0 }; 4], "{}", server.name);
    }
}

/// The test decides acceptance with `Processor::refusal`, because both the planner and a loading VMM call that method
/// on the CPU that a host reports.
#[test]
fn host_accepts_guests_that_booted_without_the_allow_list() {
    for (server, feature) in
        [(SAPPHIRE_RAPIDS, "amx_tile"), (GRANITE_RAPIDS, "ibt"), (GENOA, "perfctr_core")]
    {
        let earlier_guest = server.supported().into_iter().map(|mut leaf| {
            // Clear the VMX and SVM bits, because nested virtualization was hidden from guests even before the
            // allow-list existed.
            match leaf.function {
                0x1 => leaf.ecx &= !(1 << 5),
                0x8000_0001 => leaf.ecx &= !(1 << 2),
                _ => {}
            }
            leaf
        });
        let earlier_guest: Table = earlier_guest.collect();
        assert!(is_set(feature, &earlier_guest) && !is_set(feature, &booted(&server)), "{feature}");
        assert_eq!(cpu(&unfiltered(&server)).refusal(&cpu(&earlier_guest)), None, "{feature}");
    }
}

#[test]
fn msrs_are_saved_only_with_their_features() {
    // The MSRs of Granite Rapids belong to CET (two) and XFD. Those of Genoa are AMD's global counter control, a core
    // counter, and a CET register.
    for (server, msrs) in
        [(GRANITE_RAPIDS, [0x6a0, 0x6a7, 0x1c4]), (GENOA, [0xc000_0301, 0xc001_0200, 0x6a0])]
    {
        for index in msrs {
            assert!(msr::is_shown(index, &unfiltered(&server)), "{index:#x} of an earlier guest");
            assert!(!msr::is_shown(index, &booted(&server)), "{index:#x}");
        }
        // SPEC_CTRL, TSX_CTRL, MISC_ENABLE, TSC_DEADLINE, TSC_AUX, a legacy counter.
        for index in [0x48, 0x122, 0x1a0, 0x6e0, 0xc000_0103, 0xc001_0000] {
            assert!(msr::is_shown(index, &booted(&server)), "{index:#x}");
        }
    }
    let has_arch_capabilities = |server| msr::is_shown(0x10a, &booted(server));
    assert!(has_arch_capabilities(&GRANITE_RAPIDS) && !has_arch_capabilities(&GENOA));
    assert!(msr::is_shown(0xe1, &booted(&SAPPHIRE_RAPIDS)), "UMWAIT_CONTROL");
    assert!(!msr::is_shown(0xc000_0104, &booted(&GENOA)), "the TSC ratio of nested guests");
}
