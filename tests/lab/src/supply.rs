//! The machines' power, and the fence devices through which hosts power each other off. The fence agent `fence_lab`
//! in a host uses the control channel, so it works when any network is down.

use std::collections::BTreeMap;
use std::process::Child;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use parking_lot::{Mutex, MutexGuard};

use crate::timeline::{LAB, Timeline};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Power {
    Off,
    On,
    Frozen,
}

impl Power {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::On => "on",
            Self::Frozen => "frozen",
        }
    }
}

/// One machine's power state: its QEMU process while it is on.
#[derive(Clone, Default, Debug)]
pub struct Supply {
    shared: Arc<Mutex<Option<Fed>>>,
}

#[derive(Debug)]
struct Fed {
    process: Child,
    frozen: bool,
}

impl Supply {
    /// A machine whose process has exited counts as off.
    pub fn power(&self) -> Power {
        match &*self.living() {
            None => Power::Off,
            Some(Fed { frozen: true, .. }) => Power::Frozen,
            Some(_) => Power::On,
        }
    }

    pub fn feed(&self, process: Child) {
        *self.shared.lock() = Some(Fed { process, frozen: false });
    }

    pub fn cut(&self) -> Result<()> {
        if let Some(mut fed) = self.shared.lock().take() {
            fed.process.kill().context("kill the machine")?;
            fed.process.wait()?;
        }
        Ok(())
    }

    /// Calls `signal` with the machine's PID, and then records whether it is frozen.
    pub fn set_frozen(&self, frozen: bool, signal: impl FnOnce(u32) -> Result<()>) -> Result<()> {
        match &mut *self.living() {
            Some(fed) => {
                signal(fed.process.id())?;
                fed.frozen = frozen;
                Ok(())
            }
            None => bail!("the machine is powered off"),
        }
    }

    fn living(&self) -> MutexGuard<'_, Option<Fed>> {
        let mut fed = self.shared.lock();
        let ended = |fed: &mut Fed| fed.process.try_wait().is_ok_and(|status| status.is_some());
        if fed.as_mut().is_some_and(ended) {
            *fed = None;
        }
        fed
    }
}

/// How a fence device behaves.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum SwitchMode {
    #[default]
    Works,
    /// The fence device reports the host as off, but leaves its power unchanged.
    Lies,
    Fails,
    /// The device never replies.
    Hangs,
}

/// The fence devices of all hosts.
#[derive(Clone, Default)]
pub struct Panel {
    switches: Arc<Mutex<BTreeMap<String, (Supply, SwitchMode)>>>,
}

impl Panel {
    pub fn add(&self, host: &str, supply: Supply) {
        self.switches.lock().insert(host.to_owned(), (supply, SwitchMode::default()));
    }

    pub fn set(&self, host: &str, manner: SwitchMode) {
        if let Some((_, known)) = self.switches.lock().get_mut(host) {
            *known = manner;
        }
    }

    /// Handles a fence agent's request. Returns the agent's exit status and output, or `None` to leave it waiting.
    pub fn ask(&self, host: &str, action: &str, timeline: &Timeline) -> Option<(i32, String)> {
        let switch = self.switches.lock().get(host).cloned();
        let Some((supply, manner)) = switch else {
            return Some((1, format!("there is no host `{host}`")));
        };
        if action != "status" {
            timeline.note(LAB, &format!("fence device of {host}: {action} ({manner:?})"));
        }
        match (action, manner) {
            (_, SwitchMode::Hangs) => None,
            (_, SwitchMode::Fails) => Some((1, "the switch refuses".to_owned())),
            ("off", SwitchMode::Lies) => Some((0, "Success: Powered OFF".to_owned())),
            ("off", SwitchMode::Works) => Some(match supply.cut() {
                Ok(()) => (0, "Success: Powered OFF".to_owned()),
                Err(error) => (1, format!("{error:#}")),
            }),
            ("status" | "monitor", _) => Some(match supply.power() {
                Power::Off => (2, "Status: OFF".to_owned()),
                Power::On | Power::Frozen => (0, "Status: ON".to_owned()),
            }),
            _ => Some((1, format!("this fence device does not support `{action}`"))),
        }
    }
}
