//! The complete state of one vCPU, in the order in which it is saved and restored.
//!
//! The order of restore matters: CPUID before MSRs; special before general registers; the local
//! APIC after the special registers and before the TSC deadline; the TSC before its deadline;
//! events last, after everything that could raise or clear them.
//!
//! So does the order of a save: MP_STATE first, because reading it handles a pending INIT or SIPI, and the MSRs before
//! the local APIC. With APICv, any vCPU ioctl can turn an expired TSC deadline into a pending interrupt and clear the
//! MSR. With this order, the timer is saved either as a deadline in the MSR or as a pending interrupt in the APIC.

use std::io;

use bellwether_types::Processor;
use kvm_bindings::{
    KVM_SREGS2_FLAGS_PDPTRS_VALID, Xsave, kvm_cpuid_entry2, kvm_debugregs, kvm_lapic_state,
    kvm_mp_state, kvm_msr_entry, kvm_regs, kvm_sregs, kvm_sregs2, kvm_vcpu_events, kvm_xcrs,
    kvm_xsave,
};
use serde::{Deserialize, Serialize};

use super::{Capabilities, KvmError, Vcpu, allow_list, cpu_model, cpuid, ioctl, msr};

/// One vCPU, stopped. Saved as kind `vcpu`, version 1.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VcpuStateV1 {
    pub id: u8,
    pub cpuid: Vec<kvm_cpuid_entry2>,
    pub mp_state: kvm_mp_state,
    pub regs: kvm_regs,
    pub sregs: kvm_sregs,
    /// The PAE page-directory pointers. `None` unless the host reports them and the guest uses them.
    pub pdptrs: Option<[u64; 4]>,
    #[serde(with = "serde_bytes")]
    pub xsave: Vec<u8>,
    pub xcrs: kvm_xcrs,
    pub debug: kvm_debugregs,
    pub lapic: kvm_lapic_state,
    pub tsc_khz: Option<u32>,
    pub msrs: Vec<kvm_msr_entry>,
    pub events: kvm_vcpu_events,
}

impl VcpuStateV1 {
    /// The CPU that the saved guest has seen.
    pub fn processor(&self) -> Processor {
        let promises = self.msr(msr::MSR_ARCH_CAPABILITIES).unwrap_or(0);
        Processor { tsc_khz: self.tsc_khz.unwrap_or(0), ..cpu_model::shown(&self.cpuid, promises) }
    }

    /// The guest addresses that KVM itself may read or write when this is restored.
    pub fn touched_pages(&self) -> impl Iterator<Item = u64> {
        const CR0_PG: u64 = 1 << 31;
        const CR4_PAE: u64 = 1 << 5;
        const EFER_LMA: u64 = 1 << 10;
        let kvm_sregs { cr0, cr3, cr4, efer, .. } = self.sregs;
        // The page-directory pointers of PAE paging (Intel SDM 3, 4.4.1).
        let has_pointers = cr0 & CR0_PG != 0 && cr4 & CR4_PAE != 0 && efer & EFER_LMA == 0;
        msr::shared_pages(&self.msrs).chain(has_pointers.then_some(cr3 & 0xffff_f000))
    }

    /// Whether the APIC timer is in TSC-deadline mode, but has neither a deadline nor a pending interrupt.
    ///
    /// Older VMM versions saved the APIC before the MSRs. If the timer expired between those two reads, the state file
    /// has neither the deadline nor the interrupt, and the guest would wait for the timer forever. The restore
    /// therefore fires the timer; an extra interrupt is harmless.
    fn may_have_lost_its_timer(&self) -> bool {
        // Offsets of APIC registers, and the mask and mode bits of the timer (Intel SDM 3, 12.5).
        const ISR: usize = 0x100;
        const IRR: usize = 0x200;
        const LVT_TIMER: usize = 0x320;
        const UNMASKED_DEADLINE_MODE: u8 = 0b100;
        let byte = |offset: usize| self.lapic.regs[offset] as u8;
        let vector = usize::from(byte(LVT_TIMER));
        let has_vector =
            |base: usize| byte(base + vector / 32 * 16 + vector % 32 / 8) & 1 << (vector % 8) != 0;
        byte(LVT_TIMER + 2) & 0b111 == UNMASKED_DEADLINE_MODE
            && self.msr(msr::MSR_IA32_TSC_DEADLINE) == Some(0)
            && !has_vector(IRR)
            && !has_vector(ISR)
    }

    /// The value of a model-specific register, if it was saved.
    pub fn msr(&self, index: u32) -> Option<u64> {
        self.msrs.iter().find(|msr| msr.index == index).map(|msr| msr.data)
    }
}

/// Sets the saved TSCs of all vCPUs to the highest of their values. They differ because they were read at slightly
/// different times.
///
/// KVM treats TSC values within one second of each other as the same counter, and uses the value of the vCPU that is
/// restored first. With equal values, no TSC goes backwards, whatever the order. If the guest has offset a TSC by more
/// than a second, that TSC is left unchanged.
pub fn align_counters(states: &mut [VcpuStateV1]) {
    let latest = states.iter().filter_map(|state| state.msr(msr::MSR_IA32_TSC)).max().unwrap_or(0);
    for state in states {
        let second = u64::from(state.tsc_khz.unwrap_or(0)) * 1_000;
        if let Some(tsc) = state.msrs.iter_mut().find(|it| it.index == msr::MSR_IA32_TSC)
            && latest - tsc.data < second
        {
            tsc.data = latest;
        }
    }
}

impl Vcpu {
    fn named(&self, operation: &'static str) -> impl Fn(kvm_ioctls::Error) -> KvmError {
        let vcpu = self.id;
        move |source| KvmError::Vcpu { vcpu, operation, source: source.into() }
    }

    fn named_io(&self, operation: &'static str) -> impl Fn(io::Error) -> KvmError {
        let vcpu = self.id;
        move |source| KvmError::Vcpu { vcpu, operation, source }
    }

    /// Builds an error that includes the register values. For registers whose values a host may reject.
    fn refused<'a>(
        &self,
        registers: impl Fn() -> String + 'a,
    ) -> impl Fn(io::Error) -> KvmError + 'a {
        let vcpu = self.id;
        move |source| KvmError::Registers { vcpu, registers: registers(), source }
    }

    /// Reads the vCPU's whole state. The vCPU must be outside `KVM_RUN`, with no I/O access pending.
    pub fn save(&self, caps: &Capabilities, msrs: &[u32]) -> Result<VcpuStateV1, KvmError> {
        let fd = &self.fd;
        let shown = msrs.iter().copied().filter(|&index| msr::is_shown(index, &self.cpuid));
        let host_khz = if caps.get_tsc_khz { fd.get_tsc_khz().ok() } else { None };
        Ok(VcpuStateV1 {
            id: self.id,
            cpuid: self.cpuid.clone(),
            mp_state: fd.get_mp_state().map_err(self.named("read MP_STATE"))?,
            regs: fd.get_regs().map_err(self.named("read REGS"))?,
            sregs: fd.get_sregs().map_err(self.named("read SREGS"))?,
            pdptrs: self.read_pdptrs(caps)?,
            xsave: self.read_xsave(caps)?,
            xcrs: fd.get_xcrs().map_err(self.named("read XCRS"))?,
            debug: fd.get_debug_regs().map_err(self.named("read DEBUGREGS"))?,
            tsc_khz: self.tsc_khz.or(host_khz),
            // Read the MSRs before the LAPIC, so that a deadline timer that fires in between shows as a pending
            // interrupt.
            msrs: msr::read(fd, self.id, &shown.collect::<Vec<_>>())?,
            lapic: fd.get_lapic().map_err(self.named("read LAPIC"))?,
            events: fd.get_vcpu_events().map_err(self.named("read VCPU_EVENTS"))?,
        })
    }

    /// Sets the whole state on a vCPU that has not run.
    pub fn restore(&mut self, state: &VcpuStateV1, caps: &Capabilities) -> Result<(), KvmError> {
        self.set_cpuid(state.cpuid.clone())?;
        if self.id == 0 && allow_list::is_set("user_shstk", &state.cpuid) {
            tracing::warn!(
                "the guest booted with CET shadow stacks, whose pointer is not saved, so processes \
                 that use them may crash; stop and start the VM to hide the feature"
            );
        }
        self.set_tsc_khz(state.tsc_khz, caps)?;
        let fd = &self.fd;
        let mp_state = state.mp_state.mp_state;
        let refused = self.refused(|| format!("MP_STATE {mp_state}"));
        fd.set_mp_state(state.mp_state).map_err(|error| refused(error.into()))?;
        self.write_sregs(state, caps)?;
        fd.set_regs(&state.regs).map_err(self.named("set REGS"))?;
        // A host without XSAVE has no XCRs, and rejects even an empty set.
        if state.xcrs.nr_xcrs > 0 {
            let refused = self.refused(|| name_xcrs(&state.xcrs));
            fd.set_xcrs(&state.xcrs).map_err(|error| refused(error.into()))?;
        }
        self.write_xsave(&state.xsave)?;
        fd.set_debug_regs(&state.debug).map_err(self.named("set DEBUGREGS"))?;
        fd.set_lapic(&state.lapic).map_err(self.named("set LAPIC"))?;
        // Restore only the MSRs that exist for the guest's CPUID. `save` applies the same filter, but state files of
        // older builds contain all MSRs.
        let shown = state.msrs.iter().filter(|msr| msr::is_shown(msr.index, &state.cpuid));
        let mut msrs: Vec<_> = shown.copied().collect();
        if state.may_have_lost_its_timer() {
            let deadline = msrs.iter_mut().find(|it| it.index == msr::MSR_IA32_TSC_DEADLINE);
            // Set a deadline in the past, so that the timer fires at once and the guest programs the next one.
            deadline.into_iter().for_each(|deadline| deadline.data = 1);
        }
        msr::write(fd, self.id, &msrs)?;
        fd.set_vcpu_events(&state.events).map_err(self.named("set VCPU_EVENTS"))
    }

    /// Sets the vCPU's CPUID. Call it before setting any MSR.
    ///
    /// The entries are kept for the saved state. KVM_GET_CPUID2 would add bits derived from other registers and, on
    /// some hosts, features that the guest sees without going through KVM.
    pub fn set_cpuid(&mut self, entries: Vec<kvm_cpuid_entry2>) -> Result<(), KvmError> {
        self.fd.set_cpuid2(&cpuid::to_table(&entries)?).map_err(self.named("set CPUID"))?;
        self.cpuid = entries;
        Ok(())
    }

    fn read_pdptrs(&self, caps: &Capabilities) -> Result<Option<[u64; 4]>, KvmError> {
        if !caps.sregs2 {
            return Ok(None);
        }
        let sregs = ioctl::get_sregs2(&self.fd).map_err(self.named_io("read SREGS2"))?;
        let valid = sregs.flags & u64::from(KVM_SREGS2_FLAGS_PDPTRS_VALID) != 0;
        Ok(valid.then_some(sregs.pdptrs))
    }

    /// Restores the special registers. A host without KVM_SET_SREGS2 (before Linux 5.14) reads the page-directory
    /// pointers from the guest's memory, as the CPU does whenever CR3 is loaded.
    fn write_sregs(&self, state: &VcpuStateV1, caps: &Capabilities) -> Result<(), KvmError> {
        let refused = self.refused(|| name_sregs(&state.sregs));
        let sregs = sregs_to_restore(state);
        let pdptrs = if caps.sregs2 { state.pdptrs } else { None };
        let Some(pdptrs) = pdptrs else {
            return self.fd.set_sregs(&sregs).map_err(|error| refused(error.into()));
        };
        // Unlike SREGS, SREGS2 has no field for a pending interrupt. KVM_SET_VCPU_EVENTS restores that interrupt.
        let sregs = with_pdptrs(&sregs, pdptrs);
        ioctl::set_sregs2(&self.fd, &sregs).map_err(refused)
    }

    fn read_xsave(&self, caps: &Capabilities) -> Result<Vec<u8>, KvmError> {
        let plain = size_of::<kvm_xsave>();
        let extra = (caps.xsave_bytes as usize).saturating_sub(plain).div_ceil(4);
        let mut xsave = Xsave::new(extra)
            .map_err(|_| KvmError::TooMany { what: "XSAVE words", count: extra })?;
        if extra == 0 {
            let state = self.fd.get_xsave().map_err(self.named("read XSAVE"))?;
            return Ok(words_to_bytes(&state.region));
        }
        // SAFETY: the buffer has as many bytes as KVM_CAP_XSAVE2 says that the kernel writes.
        unsafe { self.fd.get_xsave2(&mut xsave) }.map_err(self.named("read XSAVE2"))?;
        let mut bytes = words_to_bytes(&xsave.as_fam_struct_ref().xsave.region);
        bytes.extend(words_to_bytes(xsave.as_slice()));
        Ok(bytes)
    }

    fn write_xsave(&self, bytes: &[u8]) -> Result<(), KvmError> {
        let words: Vec<u32> = bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
        // The kernel reads a whole XSAVE area of *this* host's size, so the buffer must be at least that large.
        let host = self.fd_xsave_words();
        let plain = size_of::<kvm_xsave>() / 4;
        let extra = words.len().max(host).saturating_sub(plain);
        let mut xsave = Xsave::new(extra)
            .map_err(|_| KvmError::TooMany { what: "XSAVE words", count: extra })?;
        let head = words.len().min(plain);
        // SAFETY: only the register area is written; the length field stays as `new` set it.
        unsafe { xsave.as_mut_fam_struct() }.xsave.region[..head].copy_from_slice(&words[..head]);
        if let Some(tail) = words.get(plain..) {
            xsave.as_mut_slice()[..tail.len()].copy_from_slice(tail);
        }
        let refused = self.refused(|| name_xsave(&words));
        // SAFETY: the buffer is at least as large as this host's XSAVE area.
        unsafe { self.fd.set_xsave2(&xsave) }.map_err(|error| refused(error.into()))
    }

    /// Sets the saved TSC frequency if the host supports scaling. Otherwise the host's frequency must be close to
    /// it, and the guest's kvm-clock adapts to the difference.
    fn set_tsc_khz(&mut self, saved: Option<u32>, caps: &Capabilities) -> Result<(), KvmError> {
        self.tsc_khz = saved.filter(|&khz| khz != 0);
        let Some(guest_khz) = self.tsc_khz else { return Ok(()) };
        let Ok(host_khz) = self.fd.get_tsc_khz() else { return Ok(()) };
        if host_khz == guest_khz || (caps.tsc_control && self.fd.set_tsc_khz(guest_khz).is_ok()) {
            return Ok(());
        }
        let vcpu = self.id;
        if Processor::is_other_pace(host_khz, guest_khz) {
            return Err(KvmError::Tsc { vcpu, host_khz, guest_khz });
        }
        tracing::warn!(vcpu, guest_khz, host_khz, "TSC frequency differs and cannot be scaled");
        Ok(())
    }
}

/// Returns the special registers to restore. For a 32-bit guest with paging on AMD, clears the TSS busy flag.
///
/// AMD-V keeps no such flag, but KVM adds one when the task register is read. On a host whose AMD-V is itself emulated,
/// the emulation aborts if the flag is restored for a 32-bit guest. Intel's VMX requires the flag, but clearing it on
/// AMD is safe, because a guest never migrates to a CPU of another vendor.
fn sregs_to_restore(state: &VcpuStateV1) -> kvm_sregs {
    const TSS_BUSY: u8 = 2;
    const CR0_PAGING: u64 = 1 << 31;
    const EFER_LMA: u64 = 1 << 10;
    let mut sregs = state.sregs;
    let is_amd = |leaf: &kvm_cpuid_entry2| leaf.function == 0 && leaf.ebx.to_le_bytes() == *b"Auth";
    if sregs.cr0 & CR0_PAGING != 0 && sregs.efer & EFER_LMA == 0 && state.cpuid.iter().any(is_amd) {
        tracing::debug!("clearing the busy flag of the task register");
        sregs.tr.type_ &= !TSS_BUSY;
    }
    sregs
}

fn name_sregs(sregs: &kvm_sregs) -> String {
    let kvm_sregs { cr0, cr3, cr4, efer, apic_base, .. } = sregs;
    format!("CR0 {cr0:#x}, CR3 {cr3:#x}, CR4 {cr4:#x}, EFER {efer:#x}, APIC base {apic_base:#x}")
}

fn name_xcrs(xcrs: &kvm_xcrs) -> String {
    let named = xcrs.xcrs.iter().take(xcrs.nr_xcrs as usize);
    let named = named.map(|register| format!("XCR{} {:#x}", register.xcr, register.value));
    named.collect::<Vec<_>>().join(", ")
}

/// Describes an XSAVE area for an error message: MXCSR, and the components that it contains (Intel SDM 1, 13.4).
fn name_xsave(words: &[u32]) -> String {
    let word = |index: usize| words.get(index).copied().unwrap_or(0);
    let components = u64::from(word(129)) << 32 | u64::from(word(128));
    format!("XSAVE with MXCSR {:#x} and components {components:#x}", word(6))
}

fn words_to_bytes(words: &[u32]) -> Vec<u8> {
    Vec::from_iter(words.iter().map(|word| word.to_le_bytes())).into_flattened()
}

fn with_pdptrs(sregs: &kvm_sregs, pdptrs: [u64; 4]) -> kvm_sregs2 {
    kvm_sregs2 {
        cs: sregs.cs,
        ds: sregs.ds,
        es: sregs.es,
        fs: sregs.fs,
        gs: sregs.gs,
        ss: sregs.ss,
        tr: sregs.tr,
        ldt: sregs.ldt,
        gdt: sregs.gdt,
        idt: sregs.idt,
        cr0: sregs.cr0,
        cr2: sregs.cr2,
        cr3: sregs.cr3,
        cr4: sregs.cr4,
        cr8: sregs.cr8,
        efer: sregs.efer,
        apic_base: sregs.apic_base,
        flags: u64::from(KVM_SREGS2_FLAGS_PDPTRS_VALID),
        pdptrs,
    }
}
