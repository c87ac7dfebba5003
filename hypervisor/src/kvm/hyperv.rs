//! The Hyper-V enlightenments, which KVM implements (Microsoft's Hypervisor Top-Level Functional Specification).
//!
//! Each machine revision has a fixed set, so that a guest can migrate to any host that [`check`] accepts. Hyper-V's
//! CPUID leaves replace KVM's, because Linux prefers KVM's interface wherever it finds that.
//!
//! KVM derives the reference time and the TSC page from its own clock, which the section `platform` restores. It
//! rewrites that page, and starts the restored timers, when a vCPU next runs. All its writes to the guest's pages are in
//! the dirty log.

use std::ops::RangeInclusive;

use bellwether_types::vm::Revision;
use kvm_bindings::{
    KVM_CAP_HYPERV, KVM_CAP_HYPERV_CPUID, KVM_CAP_HYPERV_SYNIC, KVM_CAP_HYPERV_TIME,
    KVM_CAP_HYPERV_VAPIC, KVM_CAP_HYPERV_VP_INDEX, KVM_EXIT_HYPERV_HCALL, kvm_cpuid_entry2,
    kvm_enable_cap, kvm_msr_entry,
};
use serde::{Deserialize, Serialize};

use super::{KvmError, Vcpu, call, msr};

/// The required KVM capabilities. The direct mode of the synthetic timers is required too, but no capability reports
/// it. `KVM_CAP_HYPERV_CPUID` stands in for it: that capability shows that the kernel is Linux 5.0 or later.
const REQUIRED: [(u32, &str); 6] = [
    (KVM_CAP_HYPERV, "KVM_CAP_HYPERV"),
    (KVM_CAP_HYPERV_VAPIC, "KVM_CAP_HYPERV_VAPIC"),
    (KVM_CAP_HYPERV_TIME, "KVM_CAP_HYPERV_TIME"),
    (KVM_CAP_HYPERV_SYNIC, "KVM_CAP_HYPERV_SYNIC"),
    (KVM_CAP_HYPERV_VP_INDEX, "KVM_CAP_HYPERV_VP_INDEX"),
    (KVM_CAP_HYPERV_CPUID, "KVM_CAP_HYPERV_CPUID"),
];

const LEAVES: RangeInclusive<u32> = 0x4000_0000..=0x4000_00ff;
const INTERFACE_LEAF: u32 = 0x4000_0001;
const INTERFACE: u32 = u32::from_le_bytes(*b"Hv#1");

// Leaf 0x40000003, EAX: the MSRs that the guest may use.
const ACCESS_REFERENCE_COUNTER: u32 = 1 << 1;
const ACCESS_SYNIC: u32 = 1 << 2;
const ACCESS_TIMERS: u32 = 1 << 3;
const ACCESS_APIC: u32 = 1 << 4;
const ACCESS_HYPERCALLS: u32 = 1 << 5;
const ACCESS_VP_INDEX: u32 = 1 << 6;
const ACCESS_TSC_PAGE: u32 = 1 << 9;
const ACCESS_FREQUENCIES: u32 = 1 << 11;
// Leaf 0x40000003, EDX.
/// From machine revision 3 on. Without it, Windows ignores added vCPUs.
const HAS_DYNAMIC_PARTITIONING: u32 = 1 << 3;
const HAS_FREQUENCIES: u32 = 1 << 8;
const HAS_DIRECT_TIMERS: u32 = 1 << 19;
// Leaf 0x40000004, EAX. A guest that uses AutoEOI makes KVM turn the hardware's APIC virtualization off.
const USE_RELAXED_TIMING: u32 = 1 << 5;
const AVOID_AUTO_EOI: u32 = 1 << 9;
// Machine revision 2 recommends these too. KVM has had their hypercalls since Linux 4.20.
const USE_REMOTE_TLB_FLUSH: u32 = 1 << 2;
const USE_CLUSTER_IPI: u32 = 1 << 10;
const USE_PROCESSOR_SETS: u32 = 1 << 11;
/// How often a guest tries a spinlock before it yields its vCPU.
const SPINLOCK_RETRIES: u32 = 0xfff;

/// The range of Hyper-V MSRs. They are not saved in the state file's `vcpu` section.
pub(super) const MSRS: RangeInclusive<u32> = 0x4000_0000..=0x4000_01ff;
const GUEST_OS_ID: u32 = 0x4000_0000;
const HYPERCALL_PAGE: u32 = 0x4000_0001;
const REFERENCE_COUNTER: u32 = 0x4000_0020;
const TSC_PAGE: u32 = 0x4000_0021;
const ASSIST_PAGE: u32 = 0x4000_0073;
const SYNIC_CONTROL: u32 = 0x4000_0080;
const EVENT_PAGE: u32 = 0x4000_0082;
const MESSAGE_PAGE: u32 = 0x4000_0083;
const FIRST_SINT: u32 = 0x4000_0090;
/// The first MSR of the synthetic timers. Each timer has a configuration MSR followed by a count MSR.
const FIRST_TIMER: u32 = 0x4000_00b0;

const REFERENCE_TICK_NS: u64 = 100;
const STATUS_INVALID_HYPERCALL_CODE: u64 = 2;

/// Refuses a host whose KVM lacks one of the enlightenments.
pub fn check() -> Result<(), KvmError> {
    let kvm = super::device()?;
    let lacking = REQUIRED.iter().find(|(cap, _)| kvm.check_extension_raw((*cap).into()) <= 0);
    lacking.map_or(Ok(()), |(_, name)| Err(KvmError::NoHyperv(name)))
}

/// Replaces KVM's leaves with Hyper-V's.
pub fn show(cpuid: &mut Vec<kvm_cpuid_entry2>) {
    let [micr, osof, t_hv] = [*b"Micr", *b"osof", *b"t Hv"].map(u32::from_le_bytes);
    let access = ACCESS_REFERENCE_COUNTER
        | ACCESS_SYNIC
        | ACCESS_TIMERS
        | ACCESS_APIC
        | ACCESS_HYPERCALLS
        | ACCESS_VP_INDEX
        | ACCESS_TSC_PAGE
        | ACCESS_FREQUENCIES;
    let leaves = [
        [LEAVES.start() + 5, micr, osof, t_hv],
        [INTERFACE, 0, 0, 0],
        // Version 10.0, build 14393: Windows Server 2016.
        [14393, 10 << 16, 0, 0],
        [access, 0, 0, HAS_FREQUENCIES | HAS_DIRECT_TIMERS],
        // The spinlock retry count `u32::MAX` tells the guest never to report long waits for a spinlock.
        [USE_RELAXED_TIMING | AVOID_AUTO_EOI, u32::MAX, 0, 0],
        // No limits are reported.
        [0; 4],
    ];
    cpuid.retain(|entry| !LEAVES.contains(&entry.function));
    cpuid.extend(LEAVES.zip(leaves).map(|(function, [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
        function,
        eax,
        ebx,
        ecx,
        edx,
        ..Default::default()
    }));
}

/// Adds the enlightenments of a machine revision to the leaves of [`show`], which are those of revision 1.
pub fn revise(cpuid: &mut [kvm_cpuid_entry2], revision: Revision) {
    for leaf in cpuid {
        if revision >= Revision::Second && leaf.function == LEAVES.start() + 4 {
            leaf.eax |= USE_REMOTE_TLB_FLUSH | USE_CLUSTER_IPI | USE_PROCESSOR_SETS;
            leaf.ebx = SPINLOCK_RETRIES;
        }
        if revision >= Revision::Third && leaf.function == LEAVES.start() + 3 {
            leaf.edx |= HAS_DYNAMIC_PARTITIONING;
        }
    }
}

/// Whether a guest with this CPUID has the enlightenments.
pub fn is_shown(cpuid: &[kvm_cpuid_entry2]) -> bool {
    cpuid.iter().any(|leaf| (leaf.function, leaf.eax) == (INTERFACE_LEAF, INTERFACE))
}

/// The Hyper-V MSRs as one vCPU sees them. Saved as kind `hyperv`, version 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HypervV1 {
    /// The reference time in units of 100 ns. This field and the next three are the same for all vCPUs.
    pub reference_time: u64,
    pub guest_os_id: u64,
    pub hypercall_page: u64,
    pub tsc_page: u64,
    pub assist_page: u64,
    pub synic_control: u64,
    pub event_page: u64,
    pub message_page: u64,
    pub sints: [u64; 16],
    pub timer_counts: [u64; 4],
    pub timer_configs: [u64; 4],
}

impl HypervV1 {
    /// The MSRs in the order in which they are restored. The OS ID comes before the hypercall page, because KVM ignores
    /// that page without an OS ID. A timer's count comes before its configuration, because writing the count can enable
    /// the timer.
    fn registers(&mut self) -> Vec<(u32, &mut u64)> {
        let mut registers = vec![
            (GUEST_OS_ID, &mut self.guest_os_id),
            (HYPERCALL_PAGE, &mut self.hypercall_page),
            (TSC_PAGE, &mut self.tsc_page),
            (ASSIST_PAGE, &mut self.assist_page),
            (SYNIC_CONTROL, &mut self.synic_control),
            (EVENT_PAGE, &mut self.event_page),
            (MESSAGE_PAGE, &mut self.message_page),
        ];
        registers.extend((FIRST_SINT..).zip(&mut self.sints));
        registers.extend((FIRST_TIMER + 1..).step_by(2).zip(&mut self.timer_counts));
        registers.extend((FIRST_TIMER..).step_by(2).zip(&mut self.timer_configs));
        registers
    }

    /// The guest addresses that KVM itself reads or writes during the restore, or before the first instruction.
    pub fn touched_pages(&self) -> impl Iterator<Item = u64> + use<> {
        const ENABLED: u64 = 1;
        let pages = [self.hypercall_page, self.tsc_page, self.assist_page, self.message_page];
        pages.into_iter().filter(|msr| msr & ENABLED != 0).map(|msr| msr & !0xfff)
    }

    /// The minimum value for KVM's clock after a restore. The time in the TSC page is rounded, so the guest may have
    /// seen a time slightly ahead of KVM's clock.
    pub fn clock_ns(&self) -> u64 {
        self.reference_time.saturating_mul(REFERENCE_TICK_NS)
    }
}

impl Vcpu {
    /// Enables the synthetic interrupt controller (SynIC). This uses `KVM_CAP_HYPERV_SYNIC` and not
    /// `KVM_CAP_HYPERV_SYNIC2`, so that KVM clears the message and event pages when the guest enables them, as Hyper-V
    /// does. KVM does not clear them in a restore.
    pub fn enable_synic(&self) -> Result<(), KvmError> {
        let cap = kvm_enable_cap { cap: KVM_CAP_HYPERV_SYNIC, ..Default::default() };
        self.fd.enable_cap(&cap).map_err(call("enable Hyper-V's interrupt controller"))
    }

    pub fn save_hyperv(&self) -> Result<HypervV1, KvmError> {
        let (mut state, mut reference_time) = (HypervV1::default(), 0);
        let mut registers = state.registers();
        registers.push((REFERENCE_COUNTER, &mut reference_time));
        let indices: Vec<u32> = registers.iter().map(|(index, _)| *index).collect();
        let values = msr::read(&self.fd, self.id, &indices)?;
        if values.len() != indices.len() {
            return Err(KvmError::Missing("one of Hyper-V's MSRs"));
        }
        registers.into_iter().zip(values).for_each(|((_, field), msr)| *field = msr.data);
        Ok(HypervV1 { reference_time, ..state })
    }

    /// Restores the Hyper-V MSRs. Call it after [`Self::restore`], because the assist page and KVM's own EOI page share
    /// their state in the kernel.
    pub fn restore_hyperv(&self, state: &HypervV1) -> Result<(), KvmError> {
        let entry =
            |(index, data): (u32, &mut u64)| kvm_msr_entry { index, data: *data, reserved: 0 };
        let entries: Vec<_> = state.clone().registers().into_iter().map(entry).collect();
        msr::write(&self.fd, self.id, &entries)
    }

    /// Serves `KVM_EXIT_HYPERV`. A change to the SynIC needs nothing, because its pages are guest memory. The
    /// hypercalls that KVM passes on belong to VMBus, which this machine does not have.
    pub(super) fn serve_hyperv_exit(&mut self) {
        let exit = &mut self.fd.get_kvm_run().__bindgen_anon_1;
        // SAFETY: the union is initialized memory that holds only integers.
        if unsafe { exit.hyperv.type_ } == KVM_EXIT_HYPERV_HCALL {
            exit.hyperv.u.hcall.result = STATUS_INVALID_HYPERCALL_CODE;
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::feature::Word;

    use super::*;
    use crate::devices::saved::{decode, encode};
    use crate::kvm::cpu_model;

    fn example() -> HypervV1 {
        let mut state = HypervV1 { reference_time: 1 << 40, ..HypervV1::default() };
        for (index, field) in state.registers() {
            *field = u64::from(index & 0xff) << 12 | u64::from(index != TSC_PAGE);
        }
        state
    }

    #[test]
    fn hyperv_replaces_kvms_leaves_features_and_msrs() {
        let leaf = |function, eax| kvm_cpuid_entry2 { function, eax, ..Default::default() };
        let mut cpuid = vec![leaf(1, 7), leaf(0x4000_0000, 0x4000_0001), leaf(0x4000_0001, 0xfb)];
        assert!(!is_shown(&cpuid) && msr::is_shown(TSC_PAGE, &cpuid));
        show(&mut cpuid);
        assert!(is_shown(&cpuid) && !msr::is_shown(TSC_PAGE, &cpuid));
        assert_eq!(cpu_model::shown(&cpuid, 0).features.word(Word::KvmEax), 0);

        // These leaves must never change for a released machine type.
        let leaves: Vec<_> =
            cpuid.iter().map(|it| [it.function, it.eax, it.ebx, it.ecx, it.edx]).collect();
        let expected = [
            [1, 7, 0, 0, 0],
            [0x4000_0000, 0x4000_0005, 0x7263_694d, 0x666f_736f, 0x7648_2074],
            [0x4000_0001, 0x3123_7648, 0, 0, 0],
            [0x4000_0002, 0x3839, 0xa_0000, 0, 0],
            [0x4000_0003, 0xa7e, 0, 0, 0x8_0100],
            [0x4000_0004, 0x220, u32::MAX, 0, 0],
            [0x4000_0005, 0, 0, 0, 0],
        ];
        assert_eq!(leaves, expected);
    }

    #[test]
    fn only_revision_3_announces_added_vcpus() {
        for (revision, expected) in [
            (Revision::First, [0x8_0100, 0x220, u32::MAX]),
            (Revision::Second, [0x8_0100, 0xe24, 0xfff]),
            (Revision::Third, [0x8_0108, 0xe24, 0xfff]),
        ] {
            let mut cpuid = Vec::new();
            show(&mut cpuid);
            revise(&mut cpuid, revision);
            assert_eq!([cpuid[3].edx, cpuid[4].eax, cpuid[4].ebx], expected, "{revision:?}");
        }
    }

    #[test]
    fn touched_pages_lists_only_enabled_hyperv_pages() {
        assert_eq!(example().touched_pages().collect::<Vec<_>>(), [0x1000, 0x7_3000, 0x8_3000]);
    }

    #[test]
    fn the_golden_state_decodes() {
        let mut section = encode(Some(0), &HypervV1::default()).unwrap();
        section.bytes = include_bytes!("../../tests/golden/devices/hyperv.v1").to_vec();
        assert_eq!(decode::<HypervV1>(&section).unwrap(), example());
    }
}
