//! The hosts' fence devices, used as `controller/src/fencing/power/mod.rs` uses them. The core decides which
//! host to power off and what counts as proof that it is off.

use std::rc::Rc;

use bellwether_core::command::Change;
use bellwether_core::fencing::power::{
    FenceDeviceError, FenceDeviceStatus, SwitchAnswer, SwitchStep, is_awaited, switch_step,
    to_switch_off,
};
use bellwether_core::state::Node;
use bellwether_types::{BootId, NodeId};

use super::This;
use crate::faults;
use crate::kernel::{HostId, MS, Nanos, SECOND};
use crate::scenario::FenceDeviceBehaviour;
use crate::world::Shared;

/// The name of the simulated fence agent.
const DEVICE: &str = "fence_sim";
/// The timeout for an `off`. `STATUS_MAX` is the timeout for one `status`. `CONFIRM_MS` limits the wait for a host to
/// be reported as off.
const OFF_MAX: Nanos = 40 * SECOND;
const STATUS_MAX: Nanos = 10 * SECOND;
const CONFIRM_MS: u64 = 5_000;
const STATUS_PAUSE: Nanos = 500 * MS;
/// The time until an operator notices that a host is off and powers it on.
const POWER_ON_DELAY: Nanos = 10 * SECOND;

/// Loads the settings of the fence devices for a leader, and tests each device.
pub fn learn(this: &This) {
    for node in 1..=this.world.cluster.nodes {
        let node = NodeId(node);
        if this.world.cluster.equipment_of(node.0).switch.is_none() {
            continue;
        }
        this.note(|observed| {
            observed.fence_devices.insert(node, FenceDeviceStatus::new(DEVICE.to_owned()));
        });
        let there = Rc::clone(this);
        this.world.kernel.spawn(this.process, async move {
            let word = Switch::of(&there, node).status().await;
            let is_online = there.state().nodes.get(&node).is_some_and(Node::is_online);
            there.note_switch(node, |switch| {
                switch.record_test(there.now_ms(), word, is_online);
            });
        });
    }
}

/// Starts the power-offs that are due, without waiting for them.
pub fn look(this: &This) {
    let timing = &this.world.timing;
    let due = to_switch_off(&this.state(), &this.observed.borrow(), timing, this.now_ms());
    for (node, boot_id) in due {
        this.note_switch(node, |switch| switch.is_switching = true);
        let there = Rc::clone(this);
        // The power-off continues if this controller loses leadership, but only a leader can commit its result.
        this.world.kernel.spawn(this.process, switch_off(there, node, boot_id));
    }
}

async fn switch_off(this: This, node: NodeId, boot_id: BootId) {
    // Confirm the leadership first: a partitioned leader may not know that the host came back long ago.
    let leads = this.raft.confirm().await.is_some();
    let awaited = is_awaited(&this.state(), &this.observed.borrow(), this.now_ms(), node, boot_id);
    if !leads || !awaited {
        this.world.hit("switch", "host spared");
        return this.note_switch(node, |switch| switch.is_switching = false);
    }
    match Switch::of(&this, node).off().await {
        Ok(()) => {
            let device = DEVICE.to_owned();
            let _asked_again = this.propose(Change::SwitchedOff { node, boot_id, device }).await;
            this.record_status(node, Ok(false));
        }
        Err(reason) => this.record_status(node, Err(reason)),
    }
    this.note_switch(node, |switch| switch.is_switching = false);
}

impl super::Controller {
    fn note_switch(&self, node: NodeId, change: impl FnOnce(&mut FenceDeviceStatus)) {
        self.note(|observed| {
            if let Some(switch) = observed.fence_devices.get_mut(&node) {
                change(switch);
            }
        });
    }

    fn record_status(&self, node: NodeId, word: Result<bool, FenceDeviceError>) {
        let now = self.now_ms();
        let is_online = self.state().nodes.get(&node).is_some_and(Node::is_online);
        self.note_switch(node, |switch| {
            switch.record_report(now, word, is_online);
        });
    }
}

/// One host's fence device, and the controller's host that operates the device.
struct Switch {
    world: Shared,
    asker: HostId,
    node: NodeId,
    kind: Option<FenceDeviceBehaviour>,
}

impl Switch {
    fn of(this: &This, node: NodeId) -> Self {
        let kind = this.world.cluster.equipment_of(node.0).switch;
        Self { world: Rc::clone(&this.world), asker: this.host(), node, kind }
    }

    async fn takes(&self, low: Nanos, high: Nanos) {
        let duration = self.world.shared_rng.borrow_mut().within(low, high);
        self.world.sleep(self.asker, duration).await;
    }

    /// Whether the host is powered on. A booting host counts as on.
    async fn status(&self) -> Result<bool, FenceDeviceError> {
        if self.kind == Some(FenceDeviceBehaviour::Hangs) {
            self.world.sleep(self.asker, STATUS_MAX).await;
            return Err(self.failed("switch hangs", "it did not answer in time"));
        }
        self.takes(50 * MS, 300 * MS).await;
        Ok(self.world.kernel.is_up(HostId(self.node.0)))
    }

    /// Requests a power-off, then polls the power status until `switch_step` decides that the host is off or still on.
    async fn off(&self) -> Result<(), FenceDeviceError> {
        self.request_power_off().await?;
        let done = self.world.kernel.monotonic(self.asker);
        let mut answer = SwitchAnswer::Off;
        loop {
            let after_ms = (self.world.kernel.monotonic(self.asker) - done) / MS;
            match switch_step(answer, after_ms, CONFIRM_MS) {
                SwitchStep::Proven => {
                    self.world.hit("switch", "proven");
                    return Ok(());
                }
                SwitchStep::StillOn => {
                    return Err(self.failed("switch lies", "it said off, and says on"));
                }
                SwitchStep::AskStatus => {}
                SwitchStep::AskAgain => self.world.sleep(self.asker, STATUS_PAUSE).await,
            }
            answer = SwitchAnswer::Status { is_on: self.status().await? };
        }
    }

    async fn request_power_off(&self) -> Result<(), FenceDeviceError> {
        match self.kind {
            Some(FenceDeviceBehaviour::Works) => {
                self.takes(200 * MS, 3 * SECOND).await;
                self.cut_power();
                Ok(())
            }
            Some(FenceDeviceBehaviour::Lies) => {
                self.takes(50 * MS, 500 * MS).await;
                Ok(())
            }
            Some(FenceDeviceBehaviour::Hangs) => {
                // The outcome is unknown: the host may or may not be off.
                self.takes(OFF_MAX / 2, OFF_MAX).await;
                if self.world.shared_rng.borrow_mut().below(2) == 0 {
                    self.cut_power();
                }
                Err(self.failed("switch hangs", "it did not answer in time"))
            }
            Some(FenceDeviceBehaviour::Fails) | None => {
                self.takes(50 * MS, SECOND).await;
                Err(self.failed("switch fails", "the connection was lost"))
            }
        }
    }

    fn cut_power(&self) {
        self.world.hit("switch", "host off");
        self.world.say("switch", format!("n{} is powered off", self.node));
        self.world.switched_off.borrow_mut().insert(self.node);
        faults::power_off(&self.world, self.node.0);
        // A power-off in progress cannot be cancelled, so it may take effect after the scenario's faults have ended. In
        // that case, power the host on again.
        if self.world.healed.get() {
            let (there, node) = (Rc::clone(&self.world), self.node.0);
            self.world.kernel.after(POWER_ON_DELAY, move |_| faults::power_on(&there, node));
        }
    }

    fn failed(&self, row: &'static str, reason: &str) -> FenceDeviceError {
        self.world.hit("switch", row);
        FenceDeviceError::Agent(reason.to_owned())
    }
}
