//! The simulated guest, which runs while the vCPU gate is open, and the enforcement of the lease page.

use bellwether_lease::{LeaseValidity, LeaseView, judge};
use bellwether_types::Arbiter;

use super::{GUEST_PACE, Hold, PAGE_POLL, PAGE_POLL_EXPIRED, Phase, This, Vmm, lapse};
use crate::kernel::{MS, Nanos};
use crate::oracle::NET_MAX;
use crate::storage::{DiskRecord, IoError};

impl Vmm {
    pub(super) fn page(&self) -> LeaseView {
        self.world.runtime(self.node, |runtime| {
            runtime.pages.get(&(self.vm, self.home)).copied().unwrap_or_default()
        })
    }

    fn verdict(&self) -> LeaseValidity {
        let (arbiter, epoch) = {
            let state = self.state.borrow();
            (state.arbiter, self.epoch().0)
        };
        let arbiter = match arbiter {
            Arbiter::Storage => bellwether_lease::Arbiter::Storage,
            Arbiter::Lease => bellwether_lease::Arbiter::Lease,
        };
        judge(arbiter, epoch, Some(self.page()), self.world.kernel.boottime(self.host()))
    }

    pub(super) fn enforce(&self) -> LeaseValidity {
        let verdict = self.verdict();
        let (runs, held) = {
            let state = self.state.borrow();
            (state.phase == Phase::Running, state.holds.contains(&Hold::Lease))
        };
        match verdict == LeaseValidity::Expired {
            true if runs => self.world.hit("agent", "lease page held"),
            false if runs && held => self.world.hit("agent", "lease came back"),
            _ => {}
        }
        self.set_hold(Hold::Lease, verdict == LeaseValidity::Expired);
        self.set_hold(Hold::Superseded, verdict == LeaseValidity::Superseded);
        self.keep_promise();
        verdict
    }
}

/// Models the VMM's lease thread.
pub(super) async fn watch_page(this: This) {
    loop {
        let verdict = this.enforce();
        let idle = !this.state.borrow().writing;
        match verdict {
            LeaseValidity::Expired if idle => {
                this.report_held(true);
                this.release_lapsed_locks();
            }
            LeaseValidity::Valid { .. } => {
                this.release_lapsed_locks();
                lapse::resume(&this);
            }
            LeaseValidity::Expired | LeaseValidity::Superseded => {}
        }
        let pause = match verdict {
            LeaseValidity::Valid { until_ns: Some(deadline) } => deadline
                .saturating_sub(this.world.kernel.boottime(this.host()))
                .clamp(MS, PAGE_POLL),
            LeaseValidity::Valid { until_ns: None } => PAGE_POLL,
            LeaseValidity::Expired | LeaseValidity::Superseded => PAGE_POLL_EXPIRED,
        };
        this.sleep(pause).await;
    }
}

/// Runs the guest, which writes records to its disk.
pub(super) async fn guest(this: This) {
    loop {
        let state = &this.state;
        this.gate.until(|| state.borrow().holds.is_empty().then_some(())).await;
        this.takes(GUEST_PACE / 2, GUEST_PACE * 3 / 2).await;
        // If the host was frozen, the guest may wake up after its lease deadline. Enforce the lease first, so that the
        // oracle does not count that wake-up as the guest running.
        this.enforce();
        if !this.state.borrow().holds.is_empty() {
            continue;
        }
        this.world.take_writes();
        this.world.oracle.borrow_mut().instruction(this.process);
        if this.must_not_run.get() {
            let name = this.world.kernel.name_of(this.process);
            this.world.oracle.borrow_mut().fail(format!("the guest of {name} runs, but is paused"));
        }
        // Check the lease before each submission.
        let permitted = matches!(this.enforce(), LeaseValidity::Valid { .. });
        if permitted && !this.state.borrow().broken && !this.holds_disk() && this.sync() {
            this.check_deadline();
            write(&this).await;
        }
    }
}

impl Vmm {
    fn note_busy(&self, busy: bool) {
        if let Some(fact) = self.world.oracle.borrow_mut().vmms.get_mut(&self.process) {
            fact.busy = busy;
        }
    }

    /// Checks that, under the lease arbiter, no write is submitted after the deadline.
    fn check_deadline(&self) {
        let late = self.page().deadline_ns <= self.world.kernel.boottime(self.host());
        if self.state.borrow().arbiter == Arbiter::Lease && late {
            let text =
                format!("6: {} writes after its lease", self.world.kernel.name_of(self.process));
            self.world.oracle.borrow_mut().fail(text);
        }
    }
}

async fn write(this: &This) {
    let (record, stamp, under_way) = {
        let mut state = this.state.borrow_mut();
        let Some(locks) = &state.locks else { return };
        let number = state.counter + 1;
        let record = DiskRecord { number, epoch: locks.epoch, by: this.process };
        let stamp = locks.disk;
        state.writing = true;
        // Under the lease arbiter, no lock rejects a delayed write. The fence proofs therefore assume a maximum delay.
        let leased = state.arbiter == Arbiter::Lease;
        (record, stamp, if leased { NET_MAX } else { Nanos::MAX })
    };
    this.note_busy(true);
    let path = this.disk();
    let written = this.world.storage.write_disk(this.host(), path, stamp, record, under_way).await;
    this.world.take_writes();
    match written {
        Ok(()) => {
            this.state.borrow_mut().counter = record.number;
            this.world.oracle.borrow_mut().acknowledged(this.vm, record.number);
        }
        // The storage is full, and nothing was written. The guest retries.
        Err(IoError::Full) => {}
        Err(IoError::Denied) => this.note_shut_out(),
        // The server has revoked the locks. No acknowledged write is lost, because all of those have reached the
        // server. This write will be repeated.
        Err(_) if this.world.storage.is_network() => {
            this.state.borrow_mut().is_revoked = true;
            this.set_hold(Hold::Unlocked, true);
        }
        // The kernel has dropped the data that it could not write, so no later flush can be trusted.
        Err(_) => this.state.borrow_mut().broken = true,
    }
    this.state.borrow_mut().writing = false;
    this.note_busy(false);
    this.gate.notify();
}
