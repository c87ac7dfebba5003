//! KVM's dirty log, enabled for the duration of a pre-copy or a dirty rate sample.
//!
//! With `KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2`, reading the log clears nothing. The copier clears and write-protects
//! pages just before it copies them. All pages start as dirty, so enabling the log costs nothing. Without the
//! capability, enabling the log write-protects all memory, and reading it clears and protects every page that it
//! returns.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_memory::{DirtyLog, DirtyWords};
use kvm_bindings::{
    KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_DIRTY_LOG_INITIALLY_SET,
    KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE, kvm_enable_cap,
};
use parking_lot::Mutex;

use super::slots::Slots;
use super::vm::Vm;
use super::{KvmError, call};

/// How the log is cleared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// The thread that copies memory clears each page's bit explicitly.
    Manual,
    /// KVM clears the log whenever it is read.
    OnRead,
}

/// The VM's dirty log, which is enabled until this is dropped. Only one instance can exist, because a second user would
/// miss the pages that the first has cleared.
pub struct KvmDirtyLog {
    slots: Arc<Slots>,
    protection: Protection,
    /// The buffer into which KVM copies the dirty log of one memory slot.
    copy: Mutex<Vec<u64>>,
    is_on: Arc<AtomicBool>,
}

impl Vm {
    /// Enables the dirty log, with manual protection if the host supports that.
    pub fn start_dirty_log(&self) -> Result<KvmDirtyLog, KvmError> {
        let offered = self.kvm.check_extension_raw(KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2.into());
        let offered = u32::try_from(offered).unwrap_or(0);
        let wanted = KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE | KVM_DIRTY_LOG_INITIALLY_SET;
        let manual = offered & KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE != 0;
        self.start_dirty_log_with(if manual { offered & wanted } else { 0 })
    }

    /// Enables the dirty log in the mode in which reading it also clears it, as on a host without
    /// `KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2`.
    pub fn start_dirty_log_on_read(&self) -> Result<KvmDirtyLog, KvmError> {
        self.start_dirty_log_with(0)
    }

    /// Whether a dirty log is enabled.
    pub fn is_logged(&self) -> bool {
        self.is_logged.load(Ordering::SeqCst)
    }

    fn start_dirty_log_with(&self, manual: u32) -> Result<KvmDirtyLog, KvmError> {
        if self.is_logged.swap(true, Ordering::SeqCst) {
            return Err(KvmError::LogInUse);
        }
        // From here on, dropping `log` disables logging, even if it was enabled for only some slots.
        let mut log = KvmDirtyLog {
            slots: Arc::clone(&self.slots),
            protection: Protection::OnRead,
            copy: Mutex::default(),
            is_on: Arc::clone(&self.is_logged),
        };
        let cap = kvm_enable_cap {
            cap: KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2,
            args: [u64::from(manual), 0, 0, 0],
            ..Default::default()
        };
        let set = self.fd.enable_cap(&cap).map_err(call("set the protection of the dirty log"));
        // If KVM lacks manual protection, `enable_cap` may fail. That is harmless: KVM then write-protects pages when
        // the log is read.
        if manual != 0 {
            set?;
            log.protection = Protection::Manual;
        }
        log.slots.set_logged(true)?;
        Ok(log)
    }
}

impl KvmDirtyLog {
    pub fn protection(&self) -> Protection {
        self.protection
    }
}

impl DirtyLog for KvmDirtyLog {
    fn collect(&self, region: usize) -> io::Result<DirtyWords> {
        let mut copy = self.copy.lock();
        self.slots.collect(region, &mut copy)
    }

    fn clear(&self, region: usize, first: usize, words: &[u64]) -> io::Result<()> {
        if self.protection == Protection::OnRead {
            return Ok(());
        }
        self.slots.clear(region, first, words)
    }
}

impl Drop for KvmDirtyLog {
    fn drop(&mut self) {
        if let Err(error) = self.slots.set_logged(false) {
            tracing::warn!(%error, "cannot disable the dirty log");
        }
        self.is_on.store(false, Ordering::SeqCst);
    }
}
