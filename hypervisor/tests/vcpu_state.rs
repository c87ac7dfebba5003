//! vCPU state: restored values read back unchanged, and errors name the registers that the host rejects.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_memory::GuestRam;
use bellwether_test_support::wait::eventually;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::kvm::msr::{MSR_IA32_TSC, MSR_IA32_TSC_DEADLINE};
use bellwether_vmm::kvm::vcpu_state::{VcpuStateV1, align_counters};
use bellwether_vmm::kvm::{GuestBus, GuestEnd, Vcpu, Vm, kick};
use bellwether_vmm::machine::vcpus::Vcpus;
use kvm_bindings::{KVM_MP_STATE_HALTED, kvm_msr_entry};
use vm_memory::{Bytes, GuestAddress};

const VCPUS: u8 = 2;
/// The end of the x87 and SSE registers in an XSAVE area.
const XMM_END: usize = 416;

struct Cpus {
    vm: Vm,
    vcpus: Vec<Vcpu>,
    msrs: Vec<u32>,
}

impl Cpus {
    fn new() -> Self {
        Self::with(&Arc::new(GuestRam::new(2 << 20).unwrap()))
    }

    fn with(ram: &Arc<GuestRam>) -> Self {
        let vm = Vm::new(ram).unwrap();
        let vcpu = |id| {
            let mut vcpu = vm.create_vcpu(id).unwrap();
            vcpu.set_cpuid(vm.guest_cpuid(id, VCPUS).unwrap()).unwrap();
            vcpu
        };
        let vcpus = (0..VCPUS).map(vcpu).collect();
        let msrs = vm.msrs_to_save().unwrap();
        Self { vm, vcpus, msrs }
    }

    fn save(&self) -> Vec<VcpuStateV1> {
        self.vcpus.iter().map(|vcpu| vcpu.save(&self.vm.caps, &self.msrs).unwrap()).collect()
    }

    fn restore(&mut self, states: &[VcpuStateV1]) -> Result<(), String> {
        let caps = &self.vm.caps;
        let mut both = self.vcpus.iter_mut().zip(states);
        both.try_for_each(|(vcpu, state)| vcpu.restore(state, caps).map_err(|e| e.to_string()))
    }
}

/// Two Hyper-V MSRs: the vCPU's run time, and the time since the guest started. The second follows the guest's clock.
const HV_X64_MSR_VP_RUNTIME: u32 = 0x4000_0010;
const HV_X64_MSR_TIME_REF_COUNT: u32 = 0x4000_0020;

/// Returns false for the counter MSRs and the TSC deadline, whose values change by themselves.
fn stands(msr: &&kvm_msr_entry) -> bool {
    let counters = [MSR_IA32_TSC, HV_X64_MSR_VP_RUNTIME, HV_X64_MSR_TIME_REF_COUNT];
    !counters.contains(&msr.index) && msr.index != MSR_IA32_TSC_DEADLINE
}

#[test]
#[ignore = "needs a real KVM"]
fn saved_registers_read_back_unchanged_after_a_restore() {
    let mut states = Cpus::new().save();
    states[0].regs.rbx = 0x1234_5678_9abc_def0;
    states[0].debug.db[0] = 0x1000;
    states[0].sregs.cr2 = 0x7000;
    // Set XMM0, and mark the x87 and SSE state as present (Intel SDM 1, 13.4).
    states[0].xsave[160..168].copy_from_slice(&[1, 2, 3, 4, 5, 6, 7, 8]);
    states[0].xsave[512] |= 3;
    // The second vCPU is halted, as on an idle system.
    states[1].mp_state.mp_state = KVM_MP_STATE_HALTED;
    let mut other = Cpus::new();
    other.restore(&states).unwrap();
    for (before, after) in states.iter().zip(other.save()) {
        assert_eq!(after.regs, before.regs);
        assert_eq!(after.sregs, before.sregs);
        assert_eq!(after.mp_state, before.mp_state);
        assert_eq!(after.debug.db, before.debug.db);
        assert_eq!(after.xcrs.nr_xcrs, before.xcrs.nr_xcrs);
        // The rest of the XSAVE area depends on the host.
        assert_eq!(after.xsave[..XMM_END], before.xsave[..XMM_END]);
        assert!(after.lapic == before.lapic, "vCPU {}: LAPIC differs", before.id);
        let msrs = |state: &VcpuStateV1| {
            let msrs = state.msrs.iter().filter(stands);
            msrs.map(|msr| (msr.index, msr.data)).collect::<Vec<_>>()
        };
        assert_eq!(msrs(&after), msrs(before));
        assert!(msrs(before).len() > 30);
    }
}

#[test]
#[ignore = "needs a real KVM"]
fn a_rejected_register_is_named_with_its_value() {
    let mut good = Cpus::new().save();
    // Add an MSR that this host does not know. Its value is zero, as if the guest had never used it.
    good[1].msrs.insert(5, kvm_msr_entry { index: 0x1234_5678, ..Default::default() });
    let refused = |change: &dyn Fn(&mut VcpuStateV1), words: &[&str]| {
        let mut states = good.clone();
        change(&mut states[1]);
        let error = Cpus::new().restore(&states).unwrap_err();
        for word in [&["vCPU 1"], words].concat() {
            assert!(error.contains(word), "`{word}` is not in: {error}");
        }
    };
    refused(
        &|state| {
            let (index, data) = (0x1234_5678, 0x77);
            state.msrs.insert(5, kvm_msr_entry { index, data, ..Default::default() });
        },
        &["MSR 0x12345678", "0x77"],
    );
    refused(&|state| state.sregs.cr4 |= 1 << 40, &["CR4 0x10000000", "CR0 ", "EFER "]);
    refused(&|state| state.mp_state.mp_state = 77, &["MP_STATE 77"]);
    refused(
        &|state| {
            state.xcrs.nr_xcrs = 1;
            state.xcrs.xcrs[0].value = 1 << 62;
        },
        &["XCR0 0x4000000000000000"],
    );
    Cpus::new().restore(&good).unwrap();
}

#[test]
#[ignore = "needs a real KVM"]
fn a_host_without_sregs2_restores_a_guest_with_pae() {
    const CR0_PE_PG: u64 = 1 | 1 << 31;
    const CR4_PAE: u64 = 1 << 5;
    let mut states = Cpus::new().save();
    states[0].sregs.cr0 |= CR0_PE_PG;
    states[0].sregs.cr4 |= CR4_PAE;
    states[0].sregs.cr3 = 0x1020;
    states[0].pdptrs = Some([0; 4]);
    assert_eq!(states[0].touched_pages().collect::<Vec<_>>(), [0x1000]);
    let restore = |states: &[VcpuStateV1], sregs2| {
        let mut host = Cpus::new();
        host.vm.caps.sregs2 = sregs2;
        host.restore(states)
    };
    restore(&states, false).unwrap();
    // `KVM_SET_SREGS2` rejects PDPTRs without PAE, so the error shows whether the restore uses that ioctl.
    states[0].sregs.cr4 &= !CR4_PAE;
    restore(&states, true).unwrap_err();
    restore(&states, false).unwrap();
}

#[test]
#[ignore = "needs a real KVM"]
fn without_tsc_scaling_the_host_frequency_must_be_near_the_boot_one() {
    let mut guest = Cpus::new();
    guest.vm.caps.tsc_control = false;
    let host = guest.vm.processor(&guest.vcpus[0]).unwrap();
    let mut states = guest.save();
    states[0].tsc_khz = Some(host.tsc_khz / 100 * 110);
    assert!(host.refusal(&states[0].processor()).unwrap().contains("cannot scale"));
    assert!(guest.restore(&states).unwrap_err().contains("cannot scale"));
    states[0].tsc_khz = Some(host.tsc_khz / 100 * 104);
    assert_eq!(host.refusal(&states[0].processor()), None);
    guest.restore(&states).unwrap();
    // A new save records the TSC frequency that the guest booted with, not this host's. So the destination of the next
    // migration checks the same frequency that the cluster used to choose that destination.
    assert_eq!(guest.save()[0].tsc_khz, states[0].tsc_khz);
}

#[test]
fn synchronised_tscs_are_aligned_to_the_latest_value() {
    const LATEST: u64 = 1 << 40;
    let saved = Cpus::new().save().remove(0);
    let mut states = [LATEST - 9_000, LATEST, 7].map(|data| {
        let msrs = vec![kvm_msr_entry { index: MSR_IA32_TSC, data, ..Default::default() }];
        VcpuStateV1 { msrs, ..saved.clone() }
    });
    align_counters(&mut states);
    assert_eq!(states.map(|state| state.msr(MSR_IA32_TSC).unwrap()), [LATEST, LATEST, 7]);
}

#[test]
#[ignore = "needs a real KVM"]
fn a_timer_that_an_earlier_save_lost_fires_after_the_restore() {
    const VECTOR: u8 = 0xec;
    /// `ISR` and `IRR` are the offsets of the bytes that hold `VECTOR`'s bit in the local APIC's in-service and
    /// interrupt request registers.
    const ISR: usize = 0x171;
    const IRR: usize = 0x271;
    const BIT: u8 = 1 << 4;
    const DEADLINE_MODE: u8 = 0b100;
    const MASKED: u8 = 1;
    let fires = |mode: u8, in_service: u8| {
        let mut states = Cpus::new().save();
        // The APIC is enabled in software, and its timer has no deadline.
        for (offset, byte) in [(0xf1, 1), (0x320, VECTOR), (0x322, mode), (ISR, in_service)] {
            states[0].lapic.regs[offset] = byte as _;
        }
        let mut restored = Cpus::new();
        restored.restore(&states).unwrap();
        let after = restored.save().remove(0);
        after.msr(MSR_IA32_TSC_DEADLINE).unwrap() != 0 || after.lapic.regs[IRR] as u8 & BIT != 0
    };
    assert!(fires(DEADLINE_MODE, 0));
    assert!(!fires(DEADLINE_MODE, BIT), "its handler is running, and sets the next deadline");
    assert!(!fires(DEADLINE_MODE | MASKED, 0));
}

/// Tick reinjection must be off. With it, KVM would hold each PIT tick back until the guest had acknowledged the
/// previous one.
#[test]
#[ignore = "needs a real KVM"]
fn the_pit_ticks_without_acknowledgements() {
    let mut guest = Cpus::new();
    let mut states = guest.save();
    // Enable the local APIC, and set its LINT0 to turn each PIT tick into an NMI, which stays pending.
    (states[0].lapic.regs[0xf1], states[0].lapic.regs[0x351]) = (1, 4);
    guest.restore(&states).unwrap();
    let mut platform = guest.vm.save_platform().unwrap();
    // A rate generator at 1 kHz.
    (platform.pit.channels[0].mode, platform.pit.channels[0].count) = (2, 1_193);
    guest.vm.restore_platform(&platform).unwrap();
    for _ in 0..3 {
        eventually("the next tick does not come", || guest.save()[0].events.nmi.pending != 0);
        guest.restore(&states).unwrap();
    }
}

/// A bus without devices.
struct Bus;

impl GuestBus for Bus {
    fn port_read(&self, _: u16, _: &mut [u8]) {}

    fn port_write(&self, _: u16, _: &[u8]) -> Option<GuestEnd> {
        None
    }

    fn memory_read(&self, _: u64, _: &mut [u8]) {}

    fn memory_write(&self, _: u64, _: &[u8]) {}
}

#[test]
fn vcpus_are_processed_in_parallel_and_results_stay_in_order() {
    let vm = Vm::new(&Arc::new(GuestRam::new(2 << 20).unwrap())).unwrap();
    let vcpus = (0..8).map(|id| vm.create_vcpu(id).unwrap()).collect();
    let (gate, bus) = (Arc::new(Gate::new()), Arc::new(Bus) as _);
    let vcpus = Vcpus::start(vcpus, &gate, &bus, &(Arc::new(|_| {}) as _)).unwrap();
    let has_help = std::thread::available_parallelism().unwrap().get() > 1;
    let is_at_last = AtomicBool::new(false);
    let ids = vcpus.map_stopped(|vcpu| {
        is_at_last.fetch_or(vcpu.id == 7, Ordering::SeqCst);
        if has_help && vcpu.id == 1 {
            eventually("the others wait for this one", || is_at_last.load(Ordering::SeqCst));
        }
        Ok(vcpu.id)
    });
    assert_eq!(ids.unwrap(), [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[test]
#[ignore = "needs a real KVM"]
fn kvmclock_reports_every_kind_of_pause_to_the_guest() {
    const LONG: Duration = Duration::from_secs(30);
    const CODE: u32 = 0x1000;
    const CLOCK: u64 = 0x2000;
    /// `MSR_KVM_SYSTEM_TIME_NEW`. `FLAGS` is the address of `pvclock_vcpu_time_info.flags`, and `STOPPED` is its bit
    /// `PVCLOCK_GUEST_STOPPED`.
    const MSR_CLOCK: u32 = 0x4b56_4d01;
    const FLAGS: GuestAddress = GuestAddress(CLOCK + 29);
    const STOPPED: u8 = 1 << 1;
    kick::install_handler().unwrap();
    let ram = Arc::new(GuestRam::new(2 << 20).unwrap());
    let memory = ram.memory();
    // `jmp $`: an endless loop.
    memory.write_slice(&[0xeb, 0xfe], GuestAddress(CODE.into())).unwrap();
    let mut guest = Cpus::with(&ram);
    let mut states = guest.save();
    let clock = states[0].msrs.iter_mut().find(|msr| msr.index == MSR_CLOCK).unwrap();
    clock.data = CLOCK | 1;
    guest.restore(&states).unwrap();
    let vcpu = guest.vcpus.remove(0);
    vcpu.set_pvh_entry(CODE, 0).unwrap();
    let (gate, bus) = (Arc::new(Gate::new()), Arc::new(Bus) as _);
    let _vcpus = Vcpus::start(vec![vcpu], &gate, &bus, &(Arc::new(|_| {}) as _)).unwrap();
    for hold in [Hold::NotStarted, Hold::DiskError, Hold::Claim] {
        gate.hold(hold);
        assert!(gate.wait_vcpus_out(LONG));
        // Clear the `STOPPED` flag, as the guest does when it has seen it.
        memory.write_obj(0u8, FLAGS).unwrap();
        gate.release(hold);
        eventually(&format!("{hold:?}: its clock does not say so"), || {
            memory.read_obj::<u8>(FLAGS).unwrap() & STOPPED != 0
        });
    }
    gate.hold(Hold::Ended);
    assert!(gate.wait_vcpus_out(LONG));
}
