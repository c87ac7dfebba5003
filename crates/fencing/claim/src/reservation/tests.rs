use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use uuid::Uuid;

use super::scsi::Kind;
use super::*;

mod multipath;
mod storage;

/// A model of a LUN that follows SPC-4, 5.13: the registered keys, and the holder of the reservation.
#[derive(Default)]
struct Lun {
    keys: BTreeMap<u32, ReservationKey>,
    holder: Option<u32>,
    kind: Option<Kind>,
}

/// One path from a host to the LUN.
struct Host<'a> {
    number: u32,
    lun: &'a RefCell<Lun>,
    kind: Kind,
    is_down: Cell<bool>,
    /// The number of commands to execute before the host stalls and `meanwhile` runs.
    until: Cell<usize>,
    meanwhile: &'a dyn Fn(),
}

impl<'a> Host<'a> {
    fn new(number: u32, lun: &'a RefCell<Lun>) -> Self {
        let (kind, is_down) = (Kind::WriteExclusive, Cell::new(false));
        Self { number, lun, kind, is_down, until: Cell::new(usize::MAX), meanwhile: &|| {} }
    }

    fn may_write(&self) -> bool {
        let lun = self.lun.borrow();
        lun.holder.is_none_or(|holder| holder == self.number)
            || lun.kind == Some(Kind::RegistrantsOnly) && lun.keys.contains_key(&self.number)
    }

    fn connect(&self) -> io::Result<()> {
        if self.is_down.get() { Err(io::ErrorKind::NotConnected.into()) } else { Ok(()) }
    }

    fn step(&self, what: impl FnOnce(&mut Lun) -> Answer) -> io::Result<Answer> {
        self.connect()?;
        let until = self.until.get();
        self.until.set(until.saturating_sub(1));
        if until == 0 {
            self.until.set(usize::MAX);
            (self.meanwhile)();
        }
        Ok(what(&mut self.lun.borrow_mut()))
    }

    /// Runs a command that requires this SCSI path to be registered under `key`.
    fn with_key(
        &self,
        key: ReservationKey,
        what: impl FnOnce(&mut Lun) -> Answer,
    ) -> io::Result<Answer> {
        self.step(|lun| {
            if lun.keys.get(&self.number) == Some(&key) { what(lun) } else { Answer::Conflict }
        })
    }
}

impl Device for Host<'_> {
    fn register(&self, key: ReservationKey) -> io::Result<Answer> {
        self.step(|lun| {
            lun.keys.insert(self.number, key);
            Answer::Done
        })
    }

    fn change_key(&self, old: ReservationKey, new: Option<ReservationKey>) -> io::Result<Answer> {
        self.with_key(old, |lun| {
            lun.keys.remove(&self.number);
            match new {
                Some(new) => drop(lun.keys.insert(self.number, new)),
                None => lun.holder = lun.holder.filter(|holder| *holder != self.number),
            }
            Answer::Done
        })
    }

    fn reserve(&self, key: ReservationKey) -> io::Result<Answer> {
        self.with_key(key, |lun| match lun.holder {
            Some(holder) if holder != self.number || lun.kind != Some(self.kind) => {
                Answer::Conflict
            }
            _ => {
                (lun.holder, lun.kind) = (Some(self.number), Some(self.kind));
                Answer::Done
            }
        })
    }

    fn release(&self, key: ReservationKey) -> io::Result<Answer> {
        self.with_key(key, |lun| {
            lun.holder = lun.holder.filter(|holder| *holder != self.number);
            Answer::Done
        })
    }

    fn preempt(&self, old: ReservationKey, ours: ReservationKey) -> io::Result<Answer> {
        self.with_key(ours, |lun| {
            if !lun.keys.values().any(|key| *key == old) {
                return Answer::Conflict;
            }
            if lun.holder.is_some_and(|holder| lun.keys.get(&holder) == Some(&old)) {
                (lun.holder, lun.kind) = (Some(self.number), Some(self.kind));
            }
            lun.keys.retain(|host, key| *host == self.number || *key != old);
            Answer::Done
        })
    }

    fn holder(&self) -> io::Result<Option<ReservationKey>> {
        self.connect()?;
        let lun = self.lun.borrow();
        Ok(lun.holder.and_then(|holder| lun.keys.get(&holder)).copied())
    }

    fn keys(&self) -> io::Result<Vec<ReservationKey>> {
        self.connect()?;
        Ok(self.lun.borrow().keys.values().copied().collect())
    }
}

fn key(vm: u128, epoch: u64) -> ReservationKey {
    ReservationKey::new(VmId::from_uuid(Uuid::from_u128(vm)), Epoch(epoch))
}

fn ours(host: &impl Device, key: ReservationKey) -> Reservation {
    match take(host, key).unwrap() {
        Taken::Ours(reservation) => reservation,
        taken => panic!("{key:?}: {taken:?}"),
    }
}

#[test]
fn later_runner_preempts_the_earlier_one_permanently() {
    let lun = RefCell::default();
    let (old, new) = (Host::new(1, &lun), Host::new(2, &lun));
    let mut earlier = ours(&old, key(7, 4));
    assert!(old.may_write() && !new.may_write());
    let mut later = ours(&new, key(7, 5));
    assert!(new.may_write() && !old.may_write());
    assert!(
        !raise(&old, &mut earlier, key(7, 6)).unwrap(),
        "a preempted runner cannot raise its key"
    );
    assert_eq!(take(&old, key(7, 4)).unwrap(), Taken::Superseded);
    release_if_taken(&old, earlier).unwrap();
    assert!(new.may_write() && !old.may_write(), "a late release must not free the LUN");
    assert!(raise(&new, &mut later, key(7, 6)).unwrap());
    assert_eq!(take(&old, key(7, 5)).unwrap(), Taken::Superseded);
}

#[test]
fn released_lun_can_be_reserved_by_another_vm() {
    let lun = RefCell::default();
    let (first, next) = (Host::new(1, &lun), Host::new(2, &lun));
    let mut reservation = ours(&first, key(7, 4));
    assert!(raise(&first, &mut reservation, key(7, 5)).unwrap());
    release_if_taken(&first, reservation).unwrap();
    assert_eq!(lun.borrow().keys.len(), 0);
    release_if_taken(&next, ours(&next, key(8, 1))).unwrap();
    assert_eq!(lun.borrow().keys.len(), 0);
}

/// The host of epoch 4 is isolated with writes in its queue. The LUN must still reject those writes after later runners
/// have run the VM and stopped it, on whichever hosts.
#[test]
fn preempted_runner_cannot_write_after_its_successors_exit() {
    let lun = RefCell::default();
    let (old, new, last) = (Host::new(1, &lun), Host::new(2, &lun), Host::new(3, &lun));
    ours(&old, key(7, 4));
    for (epoch, host) in [(5, &new), (6, &new), (7, &last)] {
        release_if_taken(host, ours(host, key(7, epoch))).unwrap();
        assert!(!old.may_write(), "after epoch {epoch}");
    }
    assert_eq!(lun.borrow().keys.len(), 1, "only the last runner stays registered");
    ours(&old, key(7, 8));
    assert!(old.may_write() && !last.may_write(), "the same VM can still take the LUN");
}

#[test]
fn a_device_of_another_vm_cannot_be_taken() {
    let lun = RefCell::default();
    let (owner, thief) = (Host::new(1, &lun), Host::new(2, &lun));
    ours(&owner, key(7, 1));
    assert_eq!(take(&thief, key(8, 9)).unwrap(), Taken::OtherOwner);
    assert!(owner.may_write() && !thief.may_write());
    assert_eq!(lun.borrow().keys.len(), 1, "the thief leaves no trace");
}

#[test]
fn a_reservation_that_another_vm_left_on_this_host_is_not_taken() {
    let lun = RefCell::default();
    let host = Host::new(1, &lun);
    ours(&host, key(7, 4));
    assert_eq!(take(&host, key(8, 9)).unwrap(), Taken::OtherOwner);
    assert_eq!(take(&host, key(7, 3)).unwrap(), Taken::Superseded);
    assert_eq!(host.holder().unwrap(), Some(key(7, 4)));
}

#[test]
fn killed_runners_reservation_is_taken_over_on_the_same_host() {
    let lun = RefCell::default();
    let host = Host::new(1, &lun);
    ours(&host, key(7, 4));
    // Take the LUN under the next epoch, as if the first runner had been killed without releasing it.
    ours(&host, key(7, 5));
}

/// The runner with epoch 5 is granted the claim. Its host then stalls between two commands to the LUN, while the runner
/// with epoch 6 takes over. The test tries each position of the stall.
#[test]
fn stalled_runner_cannot_preempt_its_successor() {
    for steps in 0..8 {
        let lun = RefCell::default();
        ours(&Host::new(1, &lun), key(7, 4));
        let last = Host::new(3, &lun);
        let has_come = Cell::new(false);
        let meanwhile = || {
            ours(&last, key(7, 6));
            has_come.set(true);
        };
        let late = Host { until: Cell::new(steps), meanwhile: &meanwhile, ..Host::new(2, &lun) };
        let taken = take(&late, key(7, 5)).unwrap();
        if has_come.get() {
            assert_eq!(taken, Taken::Superseded, "after {steps} commands");
            assert!(last.may_write() && !late.may_write(), "after {steps} commands");
        } else {
            assert!(matches!(taken, Taken::Ours(_)));
        }
    }
}

#[test]
fn regular_file_does_not_support_reservations() {
    let file = tempfile::tempfile().unwrap();
    assert!(!knows_reservations(&file));
    assert!(HeldLun::take(&file, key(7, 1)).is_err());
}
