//! Checks that the API is linearizable, by comparing the replies to callers with the order of the log.
//!
//! An operation must take effect at one instant between its call and its return: its *linearization point*. For a write
//! that is its log entry; for a read it is the last entry applied to the state that was read. An entry is *visible*
//! once any caller has been told of it. At every event, one rule is checked for each kind of outcome:
//!
//! ```text
//!   acknowledged   its entry is at the reported index, exists once, and follows every entry that was
//!                  visible before the call
//!   refused with
//!   nothing done   it never has an entry, before or after
//!   unknown        if it has an entry, that follows every entry that was visible before the call
//!   read           it returns the VM as the log leaves it at that entry, which is no older than any
//!                  entry that was visible before the call
//! ```
//!
//! Every linearization point follows the entries that were visible before the call, and is known when the call returns.
//! So the log is a single order that agrees with real time: the API is linearizable (Herlihy and Wing 1990). A request
//! that the network duplicates belongs to no operation.

use std::collections::BTreeMap;

use bellwether_core::Vm;
use bellwether_types::VmId;

/// One client operation, tracked from its call.
struct Operation {
    /// The index of the newest log entry that any caller had been told of when this operation was called.
    floor: u64,
    entry: Option<u64>,
    /// Whether the caller was told that the operation had no effect.
    undone: bool,
}

/// The linearizability checker; see the module documentation. A failed check describes the violation.
#[derive(Default)]
pub struct Linearizability {
    operations: BTreeMap<u64, Operation>,
    last_visible: u64,
    last: u64,
    /// The versions of each VM, with the log index at which each took effect.
    history: BTreeMap<VmId, Vec<(u64, Option<Vm>)>>,
    pub reads: u64,
}

/// A reply or a log entry that no order of the operations explains.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("the API reported that nothing was done, but entry {index} does it")]
    CommittedAfterRefusal { index: u64 },
    #[error("one operation has two entries, {before} and {index}")]
    TwoEntries { before: u64, index: u64 },
    #[error("entry {index} was reported to the caller of entry {entry}")]
    WrongCaller { index: u64, entry: u64 },
    #[error("entry {index} was acknowledged, but is not committed for that operation")]
    NotCommitted { index: u64 },
    #[error("the API reported that nothing was done, but entry {entry} did it")]
    RefusedAfterCommit { entry: u64 },
    #[error("a read of VM {id} differs from its state at entry {index}")]
    WrongRead { id: VmId, index: u64 },
    #[error("a stale read: it saw entry {index}, but entry {floor} was visible before the call")]
    StaleRead { index: u64, floor: u64 },
    #[error("entry {index} belongs to an operation that was called after {floor}")]
    OutOfOrder { index: u64, floor: u64 },
    #[error("a read saw entry {index}, but the last entry is {last}")]
    ReadAhead { index: u64, last: u64 },
}

pub type Checked = Result<(), Violation>;

impl Linearizability {
    /// Records the start of an operation, and returns its number.
    pub fn called(&mut self) -> u64 {
        let number = self.operations.len() as u64 + 1;
        let operation = Operation { floor: self.last_visible, entry: None, undone: false };
        self.operations.insert(number, operation);
        number
    }

    /// Records that an entry was committed on behalf of operation `by`.
    pub fn entered(&mut self, index: u64, by: Option<u64>) -> Checked {
        self.last = index;
        let Some(operation) = by.and_then(|by| self.operations.get_mut(&by)) else { return Ok(()) };
        let (floor, before) = (operation.floor, operation.entry.replace(index));
        if operation.undone {
            return Err(Violation::CommittedAfterRefusal { index });
        }
        if let Some(before) = before {
            return Err(Violation::TwoEntries { before, index });
        }
        check_order(index, floor)
    }

    /// All VMs that have ever existed.
    pub fn known(&self) -> impl Iterator<Item = VmId> {
        self.history.keys().copied()
    }

    /// Records a VM's state as of the log entry at `index`.
    pub fn changed(&mut self, index: u64, vm: VmId, now: Option<&Vm>) {
        let known = self.history.entry(vm).or_default();
        if known.last().and_then(|(_, vm)| vm.as_ref()) != now {
            known.push((index, now.cloned()));
        }
    }

    /// Records that the caller of an operation was told the outcome of the log entry at `index`. Checks that this entry
    /// was committed for that operation, and in the right order.
    pub fn acknowledged(&mut self, operation: u64, index: u64) -> Checked {
        self.last_visible = self.last_visible.max(index);
        let Some(operation) = self.operations.get(&operation) else { return Ok(()) };
        match operation.entry {
            Some(entry) if entry == index => check_order(index, operation.floor),
            Some(entry) => Err(Violation::WrongCaller { index, entry }),
            None => Err(Violation::NotCommitted { index }),
        }
    }

    /// Records that the API told its caller that `operation` had no effect. Fails if a log entry has carried it out.
    pub fn undone(&mut self, operation: u64) -> Checked {
        let Some(operation) = self.operations.get_mut(&operation) else { return Ok(()) };
        operation.undone = true;
        match operation.entry {
            None => Ok(()),
            Some(entry) => Err(Violation::RefusedAfterCommit { entry }),
        }
    }

    /// Checks a read of a VM from a state that had applied the log up to `index`.
    pub fn read(&mut self, operation: u64, index: u64, id: VmId, vm: Option<&Vm>) -> Checked {
        self.reads += 1;
        self.last_visible = self.last_visible.max(index);
        let floor = self.operations.get(&operation).map_or(0, |operation| operation.floor);
        if index > self.last {
            return Err(Violation::ReadAhead { index, last: self.last });
        }
        let history = self.history.get(&id).map(Vec::as_slice).unwrap_or_default();
        let then = history.iter().rev().find(|(since, _)| *since <= index);
        if then.and_then(|(_, vm)| vm.as_ref()) != vm {
            return Err(Violation::WrongRead { id, index });
        }
        if index < floor {
            return Err(Violation::StaleRead { index, floor });
        }
        Ok(())
    }
}

fn check_order(index: u64, floor: u64) -> Checked {
    if index > floor { Ok(()) } else { Err(Violation::OutOfOrder { index, floor }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_calls_must_see_acknowledged_writes() {
        let mut order = Linearizability::default();
        let write = order.called();
        order.entered(1, Some(write)).unwrap();
        let beside = order.called();
        order.acknowledged(write, 1).unwrap();
        let id = VmId::MIN;
        // The read started before the write was acknowledged, so either result is valid.
        order.read(beside, 0, id, None).unwrap();
        let later = order.called();
        assert!(order.read(later, 0, id, None).unwrap_err().to_string().contains("stale read"));
        assert!(order.read(later, 9, id, None).is_err());
        order.read(later, 1, id, None).unwrap();
    }

    #[test]
    fn refused_operation_must_never_be_committed() {
        let mut order = Linearizability::default();
        let (refused, unknown, lost) = (order.called(), order.called(), order.called());
        order.undone(refused).unwrap();
        assert!(
            order.entered(1, Some(refused)).unwrap_err().to_string().contains("nothing was done")
        );
        order.entered(2, Some(unknown)).unwrap();
        assert!(order.entered(3, Some(unknown)).unwrap_err().to_string().contains("two entries"));
        assert!(order.undone(unknown).is_err());
        assert!(order.acknowledged(lost, 4).unwrap_err().to_string().contains("not committed"));
    }
}
