//! Freezes the guest's file systems for a backup, and makes sure that they are thawed.
//!
//! ```text
//! Thawed -- freeze --> InUse -- thaw ---------------------------------------------> Thawed
//!                        \-- dropped, or the thaw fails --> Due -- retried until it succeeds --^
//! restored memory --> Unknown -- the agent is asked, and thaws if it is frozen ----------------^
//! ```
//!
//! This state is not saved with the VM: a VMM that resumes a guest always asks the agent whether the guest is frozen.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::services::{GuestServices, Vm};
use super::wire::AgentError;

/// The timeout for running the guest's hooks and flushing its file systems.
const FREEZE_MAX: Duration = Duration::from_secs(60);
/// The timeout for a thaw. The agent replies only after the guest's thaw hooks have run.
const THAW_MAX: Duration = Duration::from_secs(10);
/// The Volume Shadow Copy Service releases writes by itself after this time.
const VSS_HOLD_MAX: Duration = Duration::from_secs(10);
/// How long writes are certain to stay frozen after the agent's reply. It is less than `VSS_HOLD_MAX`, because Windows
/// starts that timer before the agent replies.
const VSS_HOLD_CERTAIN: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
/// Where Debian's and Red Hat's packages enable the freeze hook.
const HOOK_SETTINGS: [(&str, &str); 2] = [
    ("/etc/qemu/qemu-ga.conf", "fsfreeze-hook"),
    ("/etc/sysconfig/qemu-ga", "FSFREEZE_HOOK_PATHNAME"),
];
const SETTINGS_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Freeze {
    #[default]
    Thawed,
    InUse,
    /// A thaw has been pending since this time.
    Due(Instant),
    Unknown,
}

impl Freeze {
    pub fn is_known_frozen(self) -> bool {
        matches!(self, Self::InUse | Self::Due(_))
    }

    pub fn is_overdue(self) -> bool {
        matches!(self, Self::Due(since) if since.elapsed() > OVERDUE_AFTER)
    }
}

/// A frozen guest. Dropping this thaws it in the background.
pub struct Frozen<'a> {
    services: &'a GuestServices,
    /// Whether the guest's applications were notified, by a hook or by Windows' Volume Shadow Copy Service.
    pub has_hooks: bool,
    /// On Windows, when the agent reported the freeze.
    vss_since: Option<Instant>,
}

impl Frozen<'_> {
    /// Thaws the guest. An error means that the freeze may have ended early.
    ///
    /// If the guest agent does not answer, the guest is assumed to have stayed frozen, and the call succeeds. On
    /// Windows that is assumed only after a short freeze, because there a freeze ends by itself after some seconds, or
    /// when the agent exits.
    pub async fn thaw(self) -> Result<(), AgentError> {
        let since = Instant::now();
        let thawed = self.services.agent.call_with_hooks("guest-fsfreeze-thaw", THAW_MAX).await;
        self.services.state().freeze =
            if thawed.is_ok() { Freeze::Thawed } else { Freeze::Due(since) };
        match (thawed, self.vss_since.map(|frozen| since - frozen)) {
            (Ok(count), _) if count == 0 => Err(AgentError::Refused("nothing was frozen".into())),
            (Err(error @ AgentError::Refused(_)), _) => Err(error),
            (_, None) => Ok(()),
            (Ok(_), Some(held)) if held <= VSS_HOLD_MAX => Ok(()),
            (Err(AgentError::Silent(_)), Some(held)) if held <= VSS_HOLD_CERTAIN => Ok(()),
            (_, Some(_)) => Err(AgentError::Lapsed),
        }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let mut state = self.services.state();
        if state.freeze == Freeze::InUse {
            state.freeze = Freeze::Due(Instant::now());
        }
        self.services.thaw_wanted.notify_one();
    }
}

impl GuestServices {
    /// Runs the guest's hooks and freezes its file systems. After an error, or if this future is dropped, the guest is
    /// thawed in the background.
    pub async fn freeze(&self) -> Result<Frozen<'_>, AgentError> {
        let is_windows = self.is_windows().await?;
        let has_hooks = is_windows || self.has_hook_setting().await?;
        // Hold this lock, so that the retry of an earlier thaw cannot end this new freeze.
        let _no_retry = self.thawing.lock().await;
        self.thaw_if_frozen().await?;
        self.state().freeze = Freeze::InUse;
        let mut frozen = Frozen { services: self, has_hooks, vss_since: None };
        match self.agent.call_with_hooks("guest-fsfreeze-freeze", FREEZE_MAX).await?.as_u64() {
            Some(1..) => {
                if is_windows {
                    frozen.vss_since = Some(Instant::now());
                }
                Ok(frozen)
            }
            Some(0) => Err(AgentError::Refused("no file system could be frozen".into())),
            None => Err(AgentError::Nonsense),
        }
    }

    async fn is_windows(&self) -> Result<bool, AgentError> {
        // Right after a start or a migration, the poller has not queried the operating system yet.
        if self.state().facts.os.is_empty() {
            match self.agent.call("guest-get-osinfo", || json!({})).await {
                Ok(reply) => self.state().facts.set_os(&reply),
                Err(AgentError::Refused(_) | AgentError::Nonsense) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.state().facts.os.contains("Windows"))
    }

    async fn has_hook_setting(&self) -> Result<bool, AgentError> {
        for (path, key) in HOOK_SETTINGS {
            match self.agent.read_file(path, SETTINGS_BYTES_MAX).await {
                Ok(file) if sets(&String::from_utf8_lossy(&file), key) => return Ok(true),
                Ok(_) | Err(AgentError::Refused(_) | AgentError::Nonsense) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Thaws the guest whenever a thaw is pending, and retries until it succeeds. Never returns.
    pub(crate) async fn keep_thawed(&self, vm: &impl Vm) {
        loop {
            if matches!(self.state().freeze, Freeze::Thawed | Freeze::InUse) {
                self.thaw_wanted.notified().await;
                continue;
            }
            self.pipe.opened().await;
            if vm.running_for().is_some() {
                let _retrying = self.thawing.lock().await;
                match self.thaw_if_frozen().await {
                    Ok(()) => continue,
                    Err(error) => tracing::debug!(%error, "cannot thaw the guest"),
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn thaw_if_frozen(&self) -> Result<(), AgentError> {
        if matches!(self.state().freeze, Freeze::Thawed | Freeze::InUse) {
            return Ok(());
        }
        let says_frozen = match self.agent.call("guest-fsfreeze-status", || json!({})).await {
            Ok(status) => status == "frozen",
            Err(AgentError::Refused(_)) => false,
            Err(error) => return Err(error),
        };
        // An agent that has restarted may not know that its predecessor froze the guest.
        if says_frozen || self.state().freeze.is_known_frozen() {
            match self.agent.call_with_hooks("guest-fsfreeze-thaw", THAW_MAX).await {
                Ok(_) => tracing::info!("guest thawed"),
                Err(AgentError::Refused(_)) if !says_frozen => {}
                Err(error) => return Err(error),
            }
        }
        self.state().freeze = Freeze::Thawed;
        Ok(())
    }
}

/// Whether a line of the file gives `key` a value.
fn sets(file: &str, key: &str) -> bool {
    let mut settings = file.lines().filter_map(|line| line.split_once('='));
    settings.any(|(name, value)| name.trim() == key && !value.trim().trim_matches('"').is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_setting_with_a_value_enables_the_hook() {
        assert!(sets("[general]\r\n hook = /etc/qemu/fsfreeze-hook\r\n", "hook"));
        assert!(!sets("#hook=/x\nhook=\nhook=\"\"\nhooks=/x", "hook"));
    }
}
