//! One vCPU, and one iteration of its run loop.

use std::sync::Arc;

use kvm_bindings::kvm_cpuid_entry2;
use kvm_ioctls::{VcpuExit, VcpuFd};

use super::KvmError;
use super::kick::RunPage;

/// Handles a guest's port I/O and MMIO accesses.
pub trait GuestBus: Send + Sync {
    fn port_read(&self, port: u16, data: &mut [u8]);
    /// Returns the reason if the write ends the VM, as a reset or power-off does.
    fn port_write(&self, port: u16, data: &[u8]) -> Option<GuestEnd>;
    fn memory_read(&self, address: u64, data: &mut [u8]);
    fn memory_write(&self, address: u64, data: &[u8]);
}

/// A callback that reports how the guest ended.
pub type EndSink = Arc<dyn Fn(GuestEnd) + Send + Sync>;

/// Why a guest has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestEnd {
    Shutdown,
    Reset,
    TripleFault,
    /// The guest's kernel reported a panic.
    Panic,
    /// The guest's watchdog expired.
    Watchdog,
    /// KVM cannot continue with this vCPU; the text names the suberror and the instruction.
    Internal(String),
}

/// The result of one `KVM_RUN`.
#[derive(Debug)]
pub enum RunOutcome {
    /// An access was served; run again.
    Continue,
    /// Interrupted by a signal or `immediate_exit`. The kernel completes any pending port or MMIO access first, so
    /// the vCPU's state is consistent.
    Interrupted,
    Ended(GuestEnd),
}

/// One vCPU with its own mapping of the page that it shares with the kernel.
pub struct Vcpu {
    pub id: u8,
    pub(super) fd: VcpuFd,
    /// The CPUID that the guest sees.
    pub(super) cpuid: Vec<kvm_cpuid_entry2>,
    /// The TSC frequency that a restored guest booted with. This host may only approximate it.
    pub(super) tsc_khz: Option<u32>,
    run_page: Arc<RunPage>,
    xsave_words: usize,
}

impl Vcpu {
    pub(super) fn new(id: u8, fd: VcpuFd, xsave_bytes: u32) -> Result<Self, KvmError> {
        let run_page = RunPage::map(&fd).map_err(|source| KvmError::Vcpu {
            vcpu: id,
            operation: "map its run page",
            source,
        })?;
        let xsave_words = (xsave_bytes as usize).div_ceil(4);
        Ok(Self { id, fd, cpuid: vec![], tsc_khz: None, run_page: Arc::new(run_page), xsave_words })
    }

    /// The CPUID that the guest sees.
    pub fn cpuid(&self) -> &[kvm_cpuid_entry2] {
        &self.cpuid
    }

    /// The shared page through which another thread kicks this vCPU.
    pub fn run_page(&self) -> Arc<RunPage> {
        Arc::clone(&self.run_page)
    }

    pub(super) fn fd_xsave_words(&self) -> usize {
        self.xsave_words
    }

    /// Tells a kvm-clock guest that it was paused on purpose. The call fails with EINVAL for guests without kvm-clock.
    pub fn note_paused(&self) {
        if let Err(error) = self.fd.kvmclock_ctrl() {
            tracing::debug!(vcpu = self.id, %error, "cannot notify kvm-clock of the pause");
        }
    }

    /// Makes a vCPU that has never run forget the INIT and startup IPIs that the firmware broadcast.
    pub fn await_init(&self) -> Result<(), KvmError> {
        // Reading the state makes KVM consume the pending IPIs.
        let mut state = self.fd.get_mp_state().map_err(super::call("read a vCPU's state"))?;
        state.mp_state = kvm_bindings::KVM_MP_STATE_UNINITIALIZED;
        self.fd.set_mp_state(state).map_err(super::call("reset a vCPU"))
    }

    /// Runs the guest until its next VM exit, and handles that exit.
    pub fn run(&mut self, bus: &dyn GuestBus) -> Result<RunOutcome, KvmError> {
        let exit = match self.fd.run() {
            Ok(exit) => exit,
            Err(error) => return self.run_error(error),
        };
        let ended = match exit {
            VcpuExit::IoIn(port, data) => {
                let size = self.run_page.io_element_size();
                data.chunks_mut(size).for_each(|element| bus.port_read(port, element));
                None
            }
            VcpuExit::IoOut(port, data) => {
                let size = self.run_page.io_element_size();
                data.chunks(size).find_map(|element| bus.port_write(port, element))
            }
            VcpuExit::MmioRead(address, data) => {
                bus.memory_read(address, data);
                None
            }
            VcpuExit::MmioWrite(address, data) => {
                bus.memory_write(address, data);
                None
            }
            VcpuExit::Hyperv => {
                self.serve_hyperv_exit();
                None
            }
            VcpuExit::Intr => return Ok(RunOutcome::Interrupted),
            VcpuExit::IrqWindowOpen | VcpuExit::Hlt => None,
            VcpuExit::Shutdown => Some(GuestEnd::TripleFault),
            VcpuExit::InternalError => Some(self.internal_error()),
            VcpuExit::FailEntry(reason, cpu) => Some(GuestEnd::Internal(format!(
                "VM entry failed, reason {reason:#x}, host CPU {cpu}"
            ))),
            other => Some(GuestEnd::Internal(format!("exit {other:?} is not supported"))),
        };
        Ok(ended.map_or(RunOutcome::Continue, RunOutcome::Ended))
    }

    fn run_error(&self, error: kvm_ioctls::Error) -> Result<RunOutcome, KvmError> {
        match error.errno() {
            libc::EINTR | libc::EAGAIN => Ok(RunOutcome::Interrupted),
            _ => Err(KvmError::Vcpu { vcpu: self.id, operation: "run", source: error.into() }),
        }
    }

    fn internal_error(&self) -> GuestEnd {
        let suberror = self.run_page.internal_suberror();
        let name = match suberror {
            1 => "emulation failed",
            2 => "simultaneous exceptions",
            3 => "delivery of an event failed",
            4 => "unexpected exit reason",
            _ => "unknown",
        };
        let rip = self.fd.get_regs().map_or(0, |regs| regs.rip);
        let at = match suberror {
            1 => format!(" at {:02x?}", self.run_page.failed_instruction()),
            _ => String::new(),
        };
        let id = self.id;
        GuestEnd::Internal(format!("suberror {suberror} ({name}), rip {rip:#x}{at}, vCPU {id}"))
    }
}
