//! MSI-X (PCI 3.0, 6.8.2): the vector table, masking, pending bits, and the KVM interrupt route of each vector.

use std::sync::Arc;

use parking_lot::Mutex;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::{MsixEntryV1, read_image};
use crate::devices::StateError;
use crate::devices::to_number;
use crate::kvm::{IrqRouter, KvmError, MsiMessage};

pub const ENTRY_BYTES: u64 = 16;
pub(super) const CONTROL_ENABLE: u16 = 1 << 15;
const CONTROL_MASK_ALL: u16 = 1 << 14;

struct Vector {
    entry: MsixEntryV1,
    event: EventFd,
    gsi: u32,
}

struct Table {
    control: u16,
    vectors: Vec<Vector>,
    pending: u64,
}

/// The MSI-X state of one PCI function, with at most 64 vectors.
pub struct Msix {
    table: Mutex<Table>,
    router: Arc<IrqRouter>,
}

impl Msix {
    /// A table of masked vectors, each with its irqfd.
    pub fn new(router: Arc<IrqRouter>, vectors: usize) -> Result<Self, KvmError> {
        debug_assert!(vectors <= 64);
        let vector = |_| {
            let event = EventFd::new(EFD_NONBLOCK).map_err(|source| KvmError::Call {
                operation: "create an eventfd for an interrupt",
                source,
            })?;
            let gsi = router.add_msi(&event)?;
            Ok(Vector { entry: MsixEntryV1 { masked: true, ..Default::default() }, event, gsi })
        };
        let vectors = (0..vectors).map(vector).collect::<Result<_, KvmError>>()?;
        Ok(Self { table: Mutex::new(Table { control: 0, vectors, pending: 0 }), router })
    }

    /// Interrupts the guest, or sets the pending bit if the vector is masked.
    pub fn trigger(&self, vector: u16) {
        let mut table = self.table.lock();
        let index = usize::from(vector);
        if table.control & CONTROL_ENABLE == 0 || index >= table.vectors.len() {
            return;
        }
        if table.is_live(index) { table.inject(index) } else { table.pending |= 1 << index }
    }

    /// Handles a write to the message control register.
    pub fn set_control(&self, control: u16) {
        let mut table = self.table.lock();
        if table.control != control {
            table.control = control;
            self.apply(&mut table);
        }
    }

    pub fn read_table(&self, offset: u64, data: &mut [u8]) {
        let table = self.table.lock();
        data.fill(0);
        let Some(vector) = table.vectors.get((offset / ENTRY_BYTES) as usize) else { return };
        let image = image_of(&vector.entry);
        read_image(&image, offset % ENTRY_BYTES, data);
    }

    /// Handles a write to the vector table. As the specification allows, only aligned dwords and quadwords are
    /// accepted.
    pub fn write_table(&self, offset: u64, data: &[u8]) {
        if !matches!(data.len(), 4 | 8) || !offset.is_multiple_of(data.len() as u64) {
            return;
        }
        let mut table = self.table.lock();
        let index = (offset / ENTRY_BYTES) as usize;
        let Some(vector) = table.vectors.get_mut(index) else { return };
        for (at, dword) in ((offset % ENTRY_BYTES)..).step_by(4).zip(data.chunks(4)) {
            write_dword(&mut vector.entry, at, to_number(dword) as u32);
        }
        self.apply(&mut table);
    }

    pub fn read_pending(&self, offset: u64, data: &mut [u8]) {
        let image = self.table.lock().pending.to_le_bytes();
        read_image(&image, offset, data);
    }

    pub fn save(&self) -> (u16, Vec<MsixEntryV1>, u64) {
        let table = self.table.lock();
        (table.control, table.vectors.iter().map(|vector| vector.entry).collect(), table.pending)
    }

    /// Makes the table smaller.
    pub fn truncate(&self, vectors: usize) {
        let mut table = self.table.lock();
        let len = table.vectors.len().min(vectors);
        for vector in table.vectors.drain(len..) {
            self.router.remove_msi(&vector.event, vector.gsi);
        }
    }

    /// Restores the table and stages its interrupt routes. They take effect later, when the routes of all devices are
    /// committed at once.
    pub fn restore(
        &self,
        control: u16,
        entries: &[MsixEntryV1],
        pending: u64,
    ) -> Result<(), StateError> {
        let mut table = self.table.lock();
        if entries.len() != table.vectors.len() {
            return Err(StateError::VectorCount {
                saved: entries.len(),
                actual: table.vectors.len(),
            });
        }
        for (vector, entry) in table.vectors.iter_mut().zip(entries) {
            vector.entry = *entry;
        }
        table.control = control;
        table.pending = pending;
        table.stage(&self.router);
        Ok(())
    }

    /// Commits the routes of the unmasked vectors, and delivers their pending interrupts.
    fn apply(&self, table: &mut Table) {
        table.stage(&self.router);
        if let Err(error) = self.router.commit() {
            tracing::error!(%error, "an interrupt route cannot be set");
        }
        for index in 0..table.vectors.len() {
            if table.pending & (1 << index) != 0 && table.is_live(index) {
                table.pending &= !(1 << index);
                table.inject(index);
            }
        }
    }
}

impl Drop for Msix {
    fn drop(&mut self) {
        for vector in &self.table.lock().vectors {
            self.router.remove_msi(&vector.event, vector.gsi);
        }
    }
}

impl Table {
    fn is_live(&self, index: usize) -> bool {
        let enabled = self.control & (CONTROL_ENABLE | CONTROL_MASK_ALL) == CONTROL_ENABLE;
        enabled && !self.vectors[index].entry.masked
    }

    fn inject(&self, index: usize) {
        // The write fails only if the counter is full, and then the interrupt is already pending.
        let _raised = self.vectors[index].event.write(1);
    }

    fn stage(&self, router: &IrqRouter) {
        for (index, vector) in self.vectors.iter().enumerate() {
            if self.is_live(index) {
                let MsixEntryV1 { address, data, .. } = vector.entry;
                router.stage(vector.gsi, Some(MsiMessage { address, data }));
            }
        }
    }
}

fn image_of(entry: &MsixEntryV1) -> [u8; ENTRY_BYTES as usize] {
    let mut image = [0; ENTRY_BYTES as usize];
    image[..8].copy_from_slice(&entry.address.to_le_bytes());
    image[8..12].copy_from_slice(&entry.data.to_le_bytes());
    image[12] = u8::from(entry.masked);
    image
}

fn write_dword(entry: &mut MsixEntryV1, at: u64, value: u32) {
    match at {
        0 => entry.address = entry.address & !0xffff_ffff | u64::from(value),
        4 => entry.address = entry.address & 0xffff_ffff | u64::from(value) << 32,
        8 => entry.data = value,
        _ => entry.masked = value & 1 != 0,
    }
}
