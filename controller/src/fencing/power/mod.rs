//! The leader's use of the nodes' fence devices: hourly tests, and fencing.
//!
//! | settings, in the data directory of each controller | *off* means | decided by |
//! |---|---|---|
//! | `power/NODE.toml` | the host is powered off: a fence proof | [`bellwether_core::fencing::power`] |
//! | `storage/NODE.toml` | the host is fenced from the shared storage | [`bellwether_core::fencing::gate`] |
//!
//! A fence agent can block until its timeout, so each call runs in its own thread, and one that hangs delays
//! nothing else. A call outlives the leadership that started it, but its result is discarded. Tests are staggered
//! ([`schedule`]); fencing never waits for them.

mod schedule;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Observed;
use bellwether_core::command::Change;
use bellwether_core::fencing::gate;
use bellwether_core::fencing::power::{
    FenceDeviceError, FenceDeviceStatus, is_awaited, to_switch_off,
};
use bellwether_core::members::voters::{Voters, controller_on};
use bellwether_core::state::Node;
use bellwether_power::config::ConfigError;
use bellwether_power::{PowerError, PowerState, Switch, SwitchConfig};
use bellwether_types::{BootId, NodeId};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};

use self::schedule::TestSchedule;
use crate::base::controller::Controller;
use crate::base::leadership::hand_over;

/// The kind of fence device: one that cuts a host's power, or one that cuts its storage access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Device {
    Power,
    /// Cuts the node's access to the shared storage.
    Storage,
}

impl Device {
    /// The directory of this device kind's settings, within a controller's data directory.
    pub const fn directory(self) -> &'static str {
        match self {
            Self::Power => "power",
            Self::Storage => "storage",
        }
    }

    fn known(self, observed: &mut Observed) -> &mut BTreeMap<NodeId, FenceDeviceStatus> {
        match self {
            Self::Power => &mut observed.fence_devices,
            Self::Storage => &mut observed.gates,
        }
    }
}

/// How often the settings are reread, so that a new file needs no restart.
const RELOAD_INTERVAL_MS: u64 = 10_000;

pub struct FenceDevices {
    controller: Arc<Controller>,
    reloaded_at: Option<u64>,
    /// The task that is rereading the settings, if one is running.
    reload: Option<AbortHandle>,
    schedule: TestSchedule,
    /// The running tests of fence devices, by device and node.
    tests: Vec<((Device, NodeId), AbortHandle)>,
    calls: JoinSet<()>,
}

impl FenceDevices {
    pub fn new(controller: &Arc<Controller>) -> Self {
        let (controller, calls) = (Arc::clone(controller), JoinSet::new());
        let (schedule, tests) = (TestSchedule::default(), Vec::new());
        Self { controller, reloaded_at: None, reload: None, schedule, tests, calls }
    }

    /// Starts the work that is due, without waiting for it.
    pub fn poll(&mut self) {
        while self.calls.try_join_next().is_some() {}
        let now = self.controller.clock.now_ms();
        let is_time =
            self.reloaded_at.is_none_or(|at| now >= at.saturating_add(RELOAD_INTERVAL_MS));
        if is_time && self.reload.as_ref().is_none_or(AbortHandle::is_finished) {
            self.reloaded_at = Some(now);
            self.reload = Some(self.calls.spawn(refresh(Arc::clone(&self.controller))));
        }
        see_voters(&self.controller);
        let timing = &self.controller.timing;
        let (state, observed) = (self.controller.state(), self.controller.observed());
        let off = to_switch_off(&state, &observed, timing, now);
        let gates = gate::due(&state, &observed, now);
        drop((state, observed));
        for (node, boot_id) in off {
            note(&self.controller, Device::Power, node, |switch| switch.is_switching = true);
            self.calls.spawn(switch_off(Arc::clone(&self.controller), node, boot_id));
        }
        for (node, turn) in gates {
            note(&self.controller, Device::Storage, node, |gate| gate.is_switching = true);
            self.calls.spawn(turn_gate(Arc::clone(&self.controller), node, turn));
        }
        self.start_test(now);
    }

    fn start_test(&mut self, now: u64) {
        self.tests.retain(|(_, test)| !test.is_finished());
        let running: Vec<(Device, NodeId)> = self.tests.iter().map(|(of, _)| *of).collect();
        let next = self.schedule.start_next(&self.controller.observed(), &running, now);
        if let Some((device, node)) = next {
            let test = self.calls.spawn(test(Arc::clone(&self.controller), device, node));
            self.tests.push(((device, node), test));
        }
    }
}

/// Records which voting controllers this leader has reached recently.
pub fn see_voters(controller: &Controller) {
    let status = controller.raft.status();
    let suspect_after = Duration::from_millis(controller.timing.suspect_after_ms);
    let is_reachable = |id: &u64| {
        let last_seen_ago = status.last_seen_ago.get(id);
        *id == status.node_id || last_seen_ago.is_some_and(|ago| *ago <= suspect_after)
    };
    let voters = status.voters.keys().map(|id| (*id, is_reachable(id))).collect();
    controller.observed().voters = Voters(voters);
}

fn note(
    controller: &Controller,
    device: Device,
    node: NodeId,
    change: impl FnOnce(&mut FenceDeviceStatus),
) {
    controller.note(|observed| {
        if let Some(switch) = device.known(observed).get_mut(&node) {
            change(switch);
        }
    });
}

fn record_answer(
    controller: &Controller,
    device: Device,
    node: NodeId,
    word: Result<bool, FenceDeviceError>,
) {
    record(controller, device, node, |switch, now, is_online| {
        switch.record_report(now, word, is_online)
    });
}

/// Records a fence device's answer through `record_report`, which receives the current time and whether the node is
/// online. That closure returns true when the device first reports an online host as off, and a warning is then logged.
fn record(
    controller: &Controller,
    device: Device,
    node: NodeId,
    record_report: impl FnOnce(&mut FenceDeviceStatus, u64, bool) -> bool,
) {
    let now = controller.clock.now_ms();
    let name = controller.state().node_name(node);
    // Only for a power device does an online node contradict a report of "off". A node that is blocked from the storage
    // can still be online.
    let is_online =
        device == Device::Power && controller.state().nodes.get(&node).is_some_and(Node::is_online);
    note(controller, device, node, |switch| {
        if record_report(switch, now, is_online) {
            tracing::warn!(
                node = name,
                "fence device reports an online host as powered off; check that its settings refer to this host"
            );
        }
    });
}

/// Reads the fence device settings of all nodes. It does not test the devices, so none of them has to wait for
/// another's test before it can be used for fencing.
async fn refresh(controller: Arc<Controller>) {
    let nodes: Vec<(NodeId, String)> =
        controller.state().nodes.values().map(|node| (node.id, node.name.clone())).collect();
    for (node, name) in nodes {
        for device in [Device::Power, Device::Storage] {
            let path = settings(&controller, device, &name);
            match blocking(move || find(&path)).await {
                Some(found) => register(&controller, device, node, found),
                None => drop(device.known(&mut controller.observed()).remove(&node)),
            }
        }
    }
}

/// Records that a node has this fence device. If the fence agent has changed, the device counts as new and untested.
fn register(
    controller: &Controller,
    device: Device,
    node: NodeId,
    found: Result<SwitchConfig, FenceDeviceError>,
) {
    let agent = found.as_ref().map_or_else(|_| device.directory().to_owned(), name_of);
    {
        let mut observed = controller.observed();
        let known = device.known(&mut observed);
        if known.get(&node).is_none_or(|known| known.device != agent) {
            known.insert(node, FenceDeviceStatus::new(agent));
        }
    }
    if let Err(reason) = found {
        record_answer(controller, device, node, Err(reason));
    }
}

async fn test(controller: Arc<Controller>, device: Device, node: NodeId) {
    let name = controller.state().node_name(node);
    if ask(&controller, device, node, &name).await.is_none() {
        device.known(&mut controller.observed()).remove(&node);
    }
}

/// Queries the status of a node's fence device now. `None` if the node has no such device.
pub async fn ask(
    controller: &Controller,
    device: Device,
    node: NodeId,
    name: &str,
) -> Option<Result<bool, FenceDeviceError>> {
    let before = device.known(&mut controller.observed()).get(&node).cloned();
    let path = settings(controller, device, name);
    let word = blocking(move || Some(find(&path)?.and_then(is_on))).await?;
    record(controller, device, node, |switch, now, is_online| {
        // Discard the queried status if the device was told to switch on or off during the query, because the status
        // that is already recorded may be newer.
        let is_current = !switch.is_switching && before.as_ref() == Some(&*switch);
        is_current && switch.record_test(now, word.clone(), is_online)
    });
    Some(word)
}

fn is_on(config: SwitchConfig) -> Result<bool, FenceDeviceError> {
    with_switch(config, Switch::status).map(|state| state == PowerState::On)
}

fn with_switch<T>(
    config: SwitchConfig,
    act: impl FnOnce(&Switch) -> Result<T, PowerError>,
) -> Result<T, FenceDeviceError> {
    let done = Switch::new(config).and_then(|(switch, _)| act(&switch));
    done.map_err(|error| FenceDeviceError::Agent(error.to_string()))
}

/// Powers a host off, and proposes the proof. If this controller has lost the leadership by then, the next leader
/// repeats the power-off, which is harmless for a host that is off.
async fn switch_off(controller: Arc<Controller>, node: NodeId, boot_id: BootId) {
    let name = controller.state().node_name(node);
    if !still_asks(&controller, node, boot_id).await {
        tracing::info!(node = name, "power-off cancelled: fencing is not needed any more");
        return note(&controller, Device::Power, node, |switch| switch.is_switching = false);
    }
    if runs_here(&controller, node) {
        tracing::warn!(
            node = name,
            "the host to power off runs this leader; handing over the leadership"
        );
        hand_over(&controller.raft).await;
        record_answer(&controller, Device::Power, node, Err(FenceDeviceError::HostRunsLeader));
        return note(&controller, Device::Power, node, |switch| switch.is_switching = false);
    }
    tracing::warn!(node = name, "powering off the host: a VM is waiting for the fence proof");
    let path = settings(&controller, Device::Power, &name);
    match blocking(move || with_switch(load(&path)?, Switch::off)).await {
        Ok(proof) => {
            let device = file_name(proof.agent());
            let (off_ms, confirmed_ms) = (proof.off().as_millis(), proof.confirmed().as_millis());
            tracing::warn!(node = name, device, off_ms, confirmed_ms, "host powered off");
            if let Err(error) =
                controller.propose(Change::SwitchedOff { node, boot_id, device }).await
            {
                tracing::warn!(node = name, %error, "cannot commit the fence proof");
            }
            record_answer(&controller, Device::Power, node, Ok(false));
        }
        Err(reason) => {
            tracing::error!(node = name, reason = reason.to_string(), "cannot power off the host");
            record_answer(&controller, Device::Power, node, Err(reason));
        }
    }
    note(&controller, Device::Power, node, |switch| switch.is_switching = false);
}

/// Blocks or unblocks a node's access to the storage, if that is still needed and this controller still leads.
async fn turn_gate(controller: Arc<Controller>, node: NodeId, turn: gate::Turn) {
    let leads = controller.raft.confirm_leadership().await.is_ok();
    let wanted = || gate::wanted(&controller.state(), &controller.observed(), node);
    if leads && wanted() == Some(turn) {
        let name = controller.state().node_name(node);
        let path = settings(&controller, Device::Storage, &name);
        let act = move || match turn {
            gate::Turn::Shut => with_switch(load(&path)?, Switch::off).map(|_proof| false),
            gate::Turn::Open => with_switch(load(&path)?, Switch::on).map(|()| true),
        };
        let word = blocking(act).await;
        match (&word, turn) {
            (Ok(_), gate::Turn::Shut) => {
                tracing::warn!(node = name, "node fenced from the shared storage")
            }
            (Ok(_), gate::Turn::Open) => {
                tracing::info!(node = name, "node's access to the shared storage restored")
            }
            (Err(reason), _) => {
                tracing::error!(
                    node = name,
                    ?turn,
                    reason = reason.to_string(),
                    "cannot change the node's access to the shared storage"
                )
            }
        }
        record_answer(&controller, Device::Storage, node, word);
    }
    note(&controller, Device::Storage, node, |gate| gate.is_switching = false);
}

/// Whether this controller still leads, and the newest state still requires the power-off. A partitioned controller
/// believes that it leads, and may consider a host unreachable long after the host has come back.
async fn still_asks(controller: &Controller, node: NodeId, boot_id: BootId) -> bool {
    if controller.raft.confirm_leadership().await.is_err() {
        return false;
    }
    see_voters(controller);
    let now = controller.clock.now_ms();
    is_awaited(&controller.state(), &controller.observed(), now, node, boot_id)
}

/// Whether this controller runs on the node's host. If so, it could not commit the fence proof after powering that host
/// off.
fn runs_here(controller: &Controller, node: NodeId) -> bool {
    let state = controller.state();
    controller_on(&state, node).is_some_and(|member| member.id == controller.member.id.0)
}

fn settings(controller: &Controller, device: Device, node: &str) -> PathBuf {
    settings_in(&controller.data_dir.join(device.directory()), node)
}

fn settings_in(directory: &Path, node: &str) -> PathBuf {
    bellwether_input::locate(&directory.join(format!("{node}.toml")))
}

/// Loads the settings from a file; `None` if the file does not exist. It is an error if the file's existence cannot be
/// checked.
fn find(path: &Path) -> Option<Result<SwitchConfig, FenceDeviceError>> {
    match path.try_exists() {
        Ok(false) => None,
        Ok(true) | Err(_) => Some(load(path)),
    }
}

fn load(path: &Path) -> Result<SwitchConfig, FenceDeviceError> {
    SwitchConfig::load(path).map_err(|error| FenceDeviceError::Settings(explain(path, &error)))
}

/// Describes an error in the settings. Root may have created them where the controller's user cannot read them.
fn explain(path: &Path, error: &ConfigError) -> String {
    match (error, path.parent()) {
        (ConfigError::Read { source, .. }, Some(directory))
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            format!(
                "{error}; the controller's user must be able to read it: chown -R bellwether {}",
                bellwether_types::text::shell_word(directory)
            )
        }
        _ => error.to_string(),
    }
}

fn name_of(config: &SwitchConfig) -> String {
    file_name(&config.program())
}

fn file_name(program: &Path) -> String {
    program.file_name().unwrap_or(program.as_os_str()).to_string_lossy().into_owned()
}

/// Runs a blocking call in its own thread.
async fn blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(call).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Settings can be unreadable, for example if their directory belongs to root. In that case the fence device must
    /// not be reported as absent.
    #[test]
    fn inaccessible_settings_are_an_error_and_not_absent() {
        let dir = tempfile::tempdir().unwrap();
        assert!(find(&settings_in(dir.path(), "n2")).is_none());
        // A file in place of the directory makes the lookup fail even for root.
        let closed = dir.path().join("power");
        std::fs::write(&closed, "").unwrap();
        let refused = find(&settings_in(&closed, "n2")).unwrap().unwrap_err().to_string();
        assert!(refused.contains("power/n2.toml"), "{refused}");
    }

    #[test]
    fn settings_that_the_controller_may_not_read_come_with_the_remedy() {
        let path = Path::new("/data/power/n2.toml");
        let source = ErrorKind::PermissionDenied.into();
        let message = explain(path, &ConfigError::Read { path: path.into(), source });
        assert!(message.ends_with("chown -R bellwether /data/power"), "{message}");
    }
}
