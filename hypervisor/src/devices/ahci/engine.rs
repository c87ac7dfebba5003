//! Executes the commands of a port, and reports their results (AHCI 1.3, 5.3 and 6.2).
//!
//! ```text
//! issued --+-- the device answers by itself ------------------------------+--> complete
//!          +-- running in the disk's worker, alone -----------------------+
//!          +-- NCQ: queued, and running in the worker beside others ------+--> failed: the port halts
//! ```
//!
//! Everything here touches guest memory, so it runs only on a thread that has entered the vCPU gate, such as a vCPU or
//! the disk's worker.

use std::sync::atomic::{Ordering, fence};

use vm_memory::{Bytes, GuestAddress};

use super::command::{ABORTED, Action, Command, Failure, UNCORRECTABLE, header_of};
use super::port::{BUSY, Port, READY, RECEIVE, START};
use super::saved::{DeviceV1, QueueErrorV1};
use super::{ata, atapi};
use crate::GuestMemory;
use crate::devices::block::{Request, RequestKind};

/// Bits of PxIS.
const REGISTER_FIS: u32 = 1;
const PIO_SETUP_FIS: u32 = 1 << 1;
const DEVICE_BITS_FIS: u32 = 1 << 3;
const HOST_BUS_ERROR: u32 = 1 << 29;
const TASK_FILE_ERROR: u32 = 1 << 30;

/// A kind of FIS.
struct FisKind {
    /// Its offset in the received FIS area.
    offset: u64,
    type_code: u8,
}

const PIO_SETUP: FisKind = FisKind { offset: 0x20, type_code: 0x5f };
const REGISTER: FisKind = FisKind { offset: 0x40, type_code: 0x34 };
const DEVICE_BITS: FisKind = FisKind { offset: 0x58, type_code: 0xa1 };
const FIS_INTERRUPT: u8 = 0x40;
const FIS_TO_HOST: u8 = 0x20;

const FAILED: u8 = READY | 1;
const DATA_REQUEST: u8 = 0x08;
const SOFT_RESET: u8 = 0x04;
/// A port starts no new command while its running commands have this many PRDs (scatter list entries) in total. That
/// bounds the VMM's memory use.
const PRDS_MAX: usize = 1 << 16;

/// The data about a running command that is needed to report its completion.
#[derive(Clone, Copy, Default)]
pub struct Running {
    is_queued: bool,
    is_pio_in: bool,
    lba: u64,
    /// The value of the ATA count register that is reported to the driver when the command completes.
    count: u8,
    bytes: u32,
    prds: usize,
    /// The number of this command's disk requests that have not completed.
    requests: usize,
    is_read: bool,
    has_failed: bool,
}

impl Port {
    /// Whether a non-NCQ command is running.
    pub fn is_busy(&self) -> bool {
        self.running.values().any(|running| !running.is_queued)
    }

    /// Starts all commands that are ready. Slots are tried in order, beginning at the current command slot (PxCMD.CCS)
    /// and wrapping around.
    pub fn run(&mut self, memory: &GuestMemory) {
        self.send_signature(memory);
        let first = self.registers.current_slot;
        for slot in (first..32).chain(0..first) {
            let waits = (self.registers.issued | self.registers.queued) & 1 << slot != 0;
            if waits && !self.running.contains_key(&slot) && !self.start(memory, slot) {
                break;
            }
        }
    }

    fn may_start(&self) -> bool {
        let prds: usize = self.running.values().map(|running| running.prds).sum();
        self.registers.command & START != 0
            && self.is_link_up()
            && !self.registers.is_halted
            && self.draining == 0
            && !self.is_busy()
            && prds < PRDS_MAX
    }

    /// Starts the command in `slot`. Returns false if it has to wait.
    fn start(&mut self, memory: &GuestMemory, slot: u8) -> bool {
        if !self.may_start() {
            return false;
        }
        let Ok(command) = Command::read(memory, header_of(self.registers.command_list, slot))
        else {
            self.registers.current_slot = slot;
            self.halt(HOST_BUS_ERROR);
            return false;
        };
        let is_queued = self.is_queued(&command, slot);
        if !is_queued && !self.running.is_empty() {
            return false;
        }
        self.registers.current_slot = slot;
        if let Some(control) = command.control()
            && command.is_register_fis()
        {
            self.control(memory, slot, control);
            return true;
        }
        if is_queued {
            self.accept(memory, slot);
        }
        let is_pio_in = ata::is_pio_in(command.opcode());
        let count = if matches!(self.device, DeviceV1::Cd(_)) { atapi::REASON_STATUS } else { 0 };
        let running =
            Running { is_queued, is_pio_in, lba: command.lba(), count, ..Running::default() };
        let ended = match self.execute(&command, is_queued) {
            Ok(Action::Submit(requests)) if !requests.is_empty() => {
                self.submit(slot, running, requests);
                return true;
            }
            Ok(Action::Submit(_)) => Ok(running),
            Ok(Action::Done(count)) => Ok(Running { count, ..running }),
            Ok(Action::Reply(data)) => {
                command.scatter(&data).map(|bytes| Running { bytes, ..running })
            }
            Err(failure) => Err(failure),
        };
        match ended {
            Ok(running) => self.succeed(memory, slot, running),
            Err(Failure::Device(error)) => self.fail(memory, slot, running, error),
            Err(Failure::Memory) => self.halt(HOST_BUS_ERROR),
        }
        true
    }

    /// Whether this is a well-formed NCQ command: its tag equals its slot, and is set in PxSACT.
    fn is_queued(&self, command: &Command<'_>, slot: u8) -> bool {
        matches!(self.device, DeviceV1::Disk(_))
            && command.is_register_fis()
            && command.control().is_none()
            && ata::is_queued(command.opcode())
            && command.count() as u8 >> 3 == slot
            && self.registers.active & 1 << slot != 0
    }

    fn execute(&mut self, command: &Command<'_>, is_queued: bool) -> Result<Action, Failure> {
        let is_valid = command.is_register_fis() && ata::is_queued(command.opcode()) == is_queued;
        let disk = self.disk.as_ref().map(|block| block.disk());
        match (&mut self.device, disk) {
            (DeviceV1::Disk(settings), Some(disk)) if is_valid => settings.execute(command, disk),
            (DeviceV1::Cd(drive), image) if is_valid => drive.execute(command, image),
            _ => Err(Failure::Device(ABORTED)),
        }
    }

    /// Handles a write to the device control register. A soft reset is two such FISes: one sets SRST, the next clears
    /// it.
    fn control(&mut self, memory: &GuestMemory, slot: u8, control: u8) {
        self.retire(slot);
        if control & SOFT_RESET != 0 {
            self.registers.status = BUSY;
        } else if self.registers.status & BUSY != 0 {
            self.reset_device();
            self.send_signature(memory);
        }
    }

    /// Accepts an NCQ command into the device's queue, without an interrupt.
    fn accept(&mut self, memory: &GuestMemory, slot: u8) {
        self.registers.issued &= !(1 << slot);
        self.registers.queued |= 1 << slot;
        self.registers.status = READY;
        self.registers.error = 0;
        self.receive(memory, REGISTER, &self.task_file(0, 0, 0));
    }

    fn submit(&mut self, slot: u8, mut running: Running, requests: Vec<Request>) {
        let Some(disk) = &self.disk else { return };
        for request in requests {
            running.requests += 1;
            running.prds += request.data.len();
            running.bytes += request.data.iter().map(|piece| piece.len).sum::<u32>();
            running.is_read = matches!(request.kind, RequestKind::Read { .. });
            disk.submit(u32::from_le_bytes([slot, self.number, 0, 0]), request);
        }
        self.running.insert(slot, running);
    }

    /// Handles the completion of one disk request of the command in `slot`. If the port has halted, nothing is
    /// reported, because the guest's driver will repeat the command.
    pub fn complete(&mut self, memory: &GuestMemory, slot: u8, is_ok: bool) {
        let Some(running) = self.running.get_mut(&slot) else { return };
        running.requests -= 1;
        running.has_failed |= !is_ok;
        let running = *running;
        if running.requests > 0 {
            return;
        }
        self.running.remove(&slot);
        if self.registers.is_halted {
            return;
        }
        let error = match &mut self.device {
            _ if !running.has_failed => return self.succeed(memory, slot, running),
            DeviceV1::Cd(drive) => drive.fail_read(),
            DeviceV1::Disk(_) if running.is_read => UNCORRECTABLE,
            DeviceV1::Disk(_) => ABORTED,
        };
        self.fail(memory, slot, running, error);
    }

    fn succeed(&mut self, memory: &GuestMemory, slot: u8, running: Running) {
        self.registers.status = READY;
        self.registers.error = 0;
        self.retire(slot);
        // Write the byte count into the command's header. If the driver has moved the command list since the command
        // started, the count goes to the wrong address.
        let transferred = GuestAddress(header_of(self.registers.command_list, slot) + 4);
        let _written = memory.write_obj(running.bytes, transferred);
        if running.is_queued {
            self.registers.active &= !(1 << slot);
            return self.send_device_bits(memory, 1 << slot);
        }
        if running.is_pio_in {
            let mut fis = self.task_file(FIS_INTERRUPT | FIS_TO_HOST, running.lba, running.count);
            // Set three fields of the PIO Setup FIS: the device's status before the last block of data, its status
            // after that block, and the block's length.
            (fis[1], fis[14]) = (READY | DATA_REQUEST, READY);
            fis[15..17].copy_from_slice(&512u16.to_le_bytes());
            self.receive(memory, PIO_SETUP, &fis);
            self.registers.interrupt_status |= PIO_SETUP_FIS;
        }
        self.send_registers(memory, running);
    }

    /// Fails a command. Its bit stays set in PxCI or PxSACT, which tells the driver that the command is incomplete.
    fn fail(&mut self, memory: &GuestMemory, slot: u8, running: Running, error: u8) {
        self.registers.status = FAILED;
        self.registers.error = error;
        match &mut self.device {
            DeviceV1::Disk(settings) if running.is_queued => {
                settings.queue_error = Some(QueueErrorV1 { tag: slot, error, lba: running.lba });
                self.send_device_bits(memory, 0);
            }
            _ => self.send_registers(memory, running),
        }
        self.halt(TASK_FILE_ERROR);
    }

    fn retire(&mut self, slot: u8) {
        self.registers.issued &= !(1 << slot);
        self.registers.queued &= !(1 << slot);
    }

    fn halt(&mut self, cause: u32) {
        self.registers.is_halted = true;
        self.registers.interrupt_status |= cause;
    }

    fn send_signature(&mut self, memory: &GuestMemory) {
        if self.registers.owes_signature && self.registers.command & RECEIVE != 0 {
            self.registers.owes_signature = false;
            let signature = self.signature();
            let fis = self.task_file(0, (signature >> 8).into(), signature as u8);
            self.receive(memory, REGISTER, &fis);
        }
    }

    fn send_registers(&mut self, memory: &GuestMemory, running: Running) {
        self.receive(memory, REGISTER, &self.task_file(FIS_INTERRUPT, running.lba, running.count));
        self.registers.interrupt_status |= REGISTER_FIS;
    }

    fn send_device_bits(&mut self, memory: &GuestMemory, completed: u32) {
        let [a, b, c, d] = completed.to_le_bytes();
        let fis = [FIS_INTERRUPT, self.registers.status, self.registers.error, a, b, c, d];
        self.receive(memory, DEVICE_BITS, &fis);
        self.registers.interrupt_status |= DEVICE_BITS_FIS;
    }

    /// Builds a register FIS or a PIO setup FIS, without the leading type byte.
    fn task_file(&self, flags: u8, lba: u64, count: u8) -> [u8; 19] {
        let [a, b, c, d, e, f, ..] = lba.to_le_bytes();
        let (status, error) = (self.registers.status, self.registers.error);
        [flags, status, error, a, b, c, 0, d, e, f, 0, count, 0, 0, 0, 0, 0, 0, 0]
    }

    /// Stores a FIS in guest memory. The type goes last, because some firmware polls it.
    fn receive(&self, memory: &GuestMemory, kind: FisKind, rest: &[u8]) {
        let FisKind { offset, type_code: kind } = kind;
        let place = self.registers.received_fis + offset;
        if self.registers.command & RECEIVE != 0
            && memory.write_slice(rest, GuestAddress(place + 1)).is_ok()
        {
            fence(Ordering::Release);
            let _written = memory.write_obj(kind, GuestAddress(place));
        }
    }
}
