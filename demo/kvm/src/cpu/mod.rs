//! A vCPU, and its run loop.

mod access;
pub mod apic;
mod interpret;
mod msr;
pub mod registers;
mod run_page;
mod system;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use kvm_bindings::{
    KVM_MP_STATE_HALTED, KVM_MP_STATE_RUNNABLE, KVM_MP_STATE_UNINITIALIZED, kvm_cpuid_entry2,
    kvm_debugregs, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs,
};

use self::apic::Apic;
pub use self::msr::{SAVED_MSRS, TSC_KHZ};
use self::registers::{INTERRUPT_FLAG, Registers};
pub use self::run_page::RUN_PAGE_BYTES;
use self::run_page::{Exit, RunPage};
use crate::error::{Errno, Unsupported};
use crate::guest;
use crate::memory::Memory;
use crate::mutex::Mutex;
use crate::sys::{BlockedSignals, now_ns};
use crate::translate::{Kind, Stop, Translator};
use crate::vm::{Clock, Vm};

/// KVM_RUN returns when its process is stopped, so the VMM checks its lease before the guest continues. A stop cannot
/// be seen from here, so the guest is interrupted this often, even if it leaves for I/O in between.
pub const RUN_NS_MAX: u64 = 50_000_000;
/// How long a guest runs before the timer and the irqfds are checked.
const POLL_INTERVAL_NS: u64 = 100_000;
/// How many turns of the run loop pass before the clock is read.
const TURNS_PER_SLICE: u32 = 256;

/// An instruction either completes, or ends `KVM_RUN`.
type Outcome = Result<(), Exit>;

impl From<Unsupported> for Exit {
    fn from(_: Unsupported) -> Self {
        Self::Unsupported
    }
}

/// State that the VMM saves and restores, but that has no effect here.
pub struct Stored {
    pub xsave: [u8; 4096],
    pub xcrs: kvm_xcrs,
    pub debug: kvm_debugregs,
    pub events: kvm_vcpu_events,
}

/// An XSAVE area whose header says that it holds the XMM registers, since a real KVM would otherwise discard them.
fn xsave_at_reset() -> [u8; 4096] {
    const X87_CONTROL: usize = 0;
    const MXCSR: usize = 24;
    const COMPONENTS: usize = 512;
    let mut area = [0; 4096];
    area[X87_CONTROL..][..2].copy_from_slice(&0x37f_u16.to_le_bytes());
    area[MXCSR..][..2].copy_from_slice(&0x1f80_u16.to_le_bytes());
    area[COMPONENTS] = 0b11;
    area
}

pub struct Cpu {
    pub registers: Registers,
    pub sregs: kvm_sregs,
    pub mp_state: u32,
    pub apic: Apic,
    pub cpuid: Vec<kvm_cpuid_entry2>,
    pub stored: Stored,
    msrs: BTreeMap<u32, u64>,
    tsc: Clock,
    /// The VM's clock as the guest's kvm-clock page describes it, unless that page is out of date.
    published_clock: Option<Clock>,
    /// Whether the last instruction was `sti`, which takes effect after the next one.
    is_after_sti: bool,
    polled_at_ns: u64,
    /// When the guest must next be interrupted.
    deadline_ns: Option<u64>,
    is_first: bool,
    vm: Arc<Mutex<Vm>>,
    memory: Arc<Memory>,
    run_page: RunPage,
    /// Only the first vCPU has one. `run` takes it out while it lasts.
    translator: Option<Box<Translator>>,
}

impl Cpu {
    pub fn new(vm: Arc<Mutex<Vm>>, id: u32, run_page: &File) -> Result<Self, Errno> {
        const APIC_ENABLED: u64 = 1 << 11;
        let is_first = id == 0;
        let apic_base = apic::BASE | APIC_ENABLED | u64::from(is_first) << 8;
        let mut xcrs = kvm_xcrs { nr_xcrs: 1, ..Default::default() };
        xcrs.xcrs[0].value = 1;
        let tsc = vm.lock().clock;
        Ok(Self {
            registers: Registers { rip: 0xfff0, flags: 2, ..Default::default() },
            sregs: kvm_sregs { cr0: 0x6000_0010, apic_base, ..Default::default() },
            mp_state: if is_first { KVM_MP_STATE_RUNNABLE } else { KVM_MP_STATE_UNINITIALIZED },
            apic: Apic::new(id),
            cpuid: Vec::new(),
            stored: Stored {
                xsave: xsave_at_reset(),
                xcrs,
                debug: Default::default(),
                events: Default::default(),
            },
            msrs: BTreeMap::new(),
            tsc,
            published_clock: None,
            is_after_sti: false,
            polled_at_ns: 0,
            deadline_ns: None,
            is_first,
            vm,
            memory: Arc::default(),
            run_page: RunPage::map(run_page)?,
            translator: if is_first { Some(Box::new(Translator::new()?)) } else { None },
        })
    }

    /// Fails unless these are the registers of the test guest. The VMM sets the special registers first.
    pub fn set_registers(&mut self, regs: &kvm_regs) -> Result<(), Errno> {
        if let Some(translator) = &mut self.translator {
            let mut vm = self.vm.lock();
            guest::check_kernel(&vm.memory, &self.sregs, regs.rip)?;
            vm.has_guest = true;
            translator.forget();
        }
        self.registers.set_from_kvm(regs);
        self.run_page.take_answer();
        Ok(())
    }

    /// Hands the MSIs and the timer's interrupt to the APIC.
    pub fn collect_interrupts(&mut self) {
        if self.is_first {
            for vector in self.vm.lock().events.take_raised() {
                self.apic.request(vector);
            }
        }
        self.apic.update_timer();
        self.polled_at_ns = now_ns();
    }

    /// `KVM_RUN`.
    pub fn run(&mut self) -> Result<(), Errno> {
        let signals = BlockedSignals::new();
        let mut exit = Exit::Interrupted;
        if let Some(mut translator) = self.translator.take() {
            if let Err(reason) = self.run_guest(&mut translator, &signals) {
                exit = reason;
            }
            self.translator = Some(translator);
        } else if !self.run_page.is_exit_requested() {
            signals.wait(&mut [], u64::MAX);
        }
        self.run_page.report(exit);
        if matches!(exit, Exit::Interrupted) {
            self.deadline_ns = None;
            return Err(Errno(libc::EINTR));
        }
        Ok(())
    }

    fn run_guest(&mut self, translator: &mut Translator, signals: &BlockedSignals) -> Outcome {
        let deadline_ns = *self.deadline_ns.get_or_insert(now_ns() + RUN_NS_MAX);
        self.memory = Arc::clone(&self.vm.lock().memory);
        translator.set_memory(&self.memory);
        if let Some(answer) = self.run_page.take_answer() {
            self.step(translator, signals, Some(answer))?;
        }
        if self.run_page.is_exit_requested() {
            return Ok(());
        }
        self.publish_clock()?;
        loop {
            let now = now_ns();
            if now >= deadline_ns || self.run_page.is_exit_requested() {
                return Ok(());
            }
            if now >= self.polled_at_ns + POLL_INTERVAL_NS {
                self.collect_interrupts();
            }
            self.run_slice(translator, signals)?;
            if self.mp_state == KVM_MP_STATE_HALTED {
                self.sleep(signals, deadline_ns)?;
            }
        }
    }

    /// Runs the guest for some microseconds, or until it halts with no interrupt to take.
    fn run_slice(&mut self, translator: &mut Translator, signals: &BlockedSignals) -> Outcome {
        translator.refill_budget();
        for _ in 0..TURNS_PER_SLICE {
            self.take_interrupt()?;
            if self.mp_state == KVM_MP_STATE_HALTED {
                return Ok(());
            }
            translator.set_bitness(self.bitness());
            if translator.run(&mut self.registers, signals)? == Stop::BudgetSpent {
                return Ok(());
            }
            self.step(translator, signals, None)?;
            // The test guest follows `sti` with `hlt`, and nothing may come between the two.
            if std::mem::take(&mut self.is_after_sti) {
                self.step(translator, signals, None)?;
            }
        }
        self.take_interrupt()
    }

    fn take_interrupt(&mut self) -> Outcome {
        if self.registers.flags & INTERRUPT_FLAG != 0
            && let Some(vector) = self.apic.accept()
        {
            self.mp_state = KVM_MP_STATE_RUNNABLE;
            self.enter_handler(vector)?;
        }
        Ok(())
    }

    fn sleep(&mut self, signals: &BlockedSignals, deadline_ns: u64) -> Outcome {
        let until_ns = self.apic.timer_due_ns().unwrap_or(deadline_ns).min(deadline_ns);
        let mut events = self.vm.lock().events.poll_set();
        if !signals.wait(&mut events, until_ns.saturating_sub(now_ns())) {
            return Err(Exit::Interrupted);
        }
        self.collect_interrupts();
        Ok(())
    }

    /// Executes one instruction that a translation does not. `answer` is the VMM's answer to its read.
    fn step(
        &mut self,
        translator: &mut Translator,
        signals: &BlockedSignals,
        answer: Option<u64>,
    ) -> Outcome {
        let decoded = translator.decoded(self.registers.rip)?;
        let outcome = match decoded.kind {
            Kind::Access(access) => {
                self.access(translator, signals, &decoded.instruction, access, answer)
            }
            _ => self.interpret(&decoded.instruction, answer),
        };
        if matches!(outcome, Err(Exit::Unsupported)) {
            self.registers.rip = decoded.instruction.ip();
        }
        outcome
    }

    fn bitness(&self) -> u32 {
        if self.sregs.cs.l == 1 { 64 } else { 32 }
    }
}
