//! The background requests to a guest agent: they ping it, set the guest's clock, exchange key-value pairs, and query
//! facts about the guest.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::facts::Facts;
use super::services::{GuestServices, Vm};
use super::values::{self, GUEST_FILE, GUEST_FILE_BYTES_MAX, HOST_FILE};
use super::wire::AgentError;

const PING_INTERVAL: Duration = Duration::from_secs(3);
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// For this long after the guest agent starts, each ping also queries the guest's addresses, until the guest has an
/// IPv4 address.
const ADDRESS_WAIT_MAX: Duration = Duration::from_secs(120);

type SetFact = fn(&mut Facts, &Value);
const QUERIES: [(&str, SetFact); 4] = [
    ("guest-network-get-interfaces", Facts::set_addresses),
    ("guest-get-host-name", Facts::set_hostname),
    ("guest-get-osinfo", Facts::set_os),
    ("guest-info", Facts::set_blocked_commands),
];

/// The poller's state for one run of the guest agent. It is replaced when the guest agent restarts.
struct Session {
    openings: u64,
    begun: Instant,
    refresh_at: Instant,
    /// The host's key-value pairs as they were last sent, and whether the guest agent has stored them.
    sent: Option<(String, bool)>,
}

impl Session {
    fn new(openings: u64) -> Self {
        Self { openings, begun: Instant::now(), refresh_at: Instant::now(), sent: None }
    }
}

pub struct Poller<'a, V> {
    services: &'a GuestServices,
    vm: &'a V,
    session: Session,
}

impl<'a, V: Vm> Poller<'a, V> {
    pub fn new(services: &'a GuestServices, vm: &'a V) -> Self {
        Self { services, vm, session: Session::new(0) }
    }

    /// Polls the guest agent. Never returns.
    pub async fn run(mut self) {
        loop {
            self.services.pipe.opened().await;
            let next = Instant::now() + PING_INTERVAL;
            if self.vm.running_for().is_some()
                && let Err(error) = self.poll().await
            {
                tracing::debug!(%error, "cannot poll the guest agent");
            }
            sleep_until(next).await;
        }
    }

    async fn poll(&mut self) -> Result<(), AgentError> {
        let openings = self.services.pipe.openings();
        if openings != self.session.openings {
            self.session = Session::new(openings);
        }
        self.services.agent.ping().await?;
        // While the guest's file systems are frozen, its agent refuses the commands below.
        if self.services.state().freeze.is_known_frozen() {
            return Ok(());
        }
        self.set_clock().await?;
        let is_refresh = Instant::now() >= self.session.refresh_at;
        self.write_values(is_refresh).await?;
        if is_refresh || self.awaits_address() {
            self.read_facts().await?;
        }
        if is_refresh {
            self.read_values().await?;
            self.session.refresh_at = Instant::now() + REFRESH_INTERVAL;
        }
        Ok(())
    }

    fn awaits_address(&self) -> bool {
        let has_one = self.services.state().facts.addresses.iter().any(IpAddr::is_ipv4);
        !has_one && self.session.begun.elapsed() < ADDRESS_WAIT_MAX
    }

    async fn set_clock(&self) -> Result<(), AgentError> {
        if self.services.state().clock_attempts == 0 {
            return Ok(());
        }
        let now = || {
            self.services.state().clock_attempts -= 1;
            json!({ "time": self.vm.wall_ns() })
        };
        match self.services.agent.call("guest-set-time", now).await {
            Ok(_) => tracing::info!("guest clock set"),
            // The agent also reports an error if it has set the system time and only `hwclock` is missing.
            Err(error @ AgentError::Refused(_)) => {
                tracing::info!(%error, "the guest's clock may not have been set");
            }
            Err(error) => return Err(error),
        }
        self.services.state().clock_attempts = 0;
        Ok(())
    }

    /// Writes the host's key-value pairs to the guest. New values are written at once, and a failed write is retried at
    /// each refresh.
    async fn write_values(&mut self, is_refresh: bool) -> Result<(), AgentError> {
        let Some(text) = self.services.state().host_file.clone() else { return Ok(()) };
        if let Some((sent, is_stored)) = &self.session.sent
            && *sent == text
            && (*is_stored || !is_refresh)
        {
            return Ok(());
        }
        // Forget what was sent before, because an interrupted write leaves the guest's file with neither the old
        // contents nor the new ones.
        self.session.sent = None;
        let written = self.services.agent.write_file(HOST_FILE, text.as_bytes()).await;
        self.session.sent = Some((text, tolerate(written)?.is_some()));
        Ok(())
    }

    async fn read_facts(&self) -> Result<(), AgentError> {
        for (command, set) in QUERIES {
            if let Some(reply) = tolerate(self.services.agent.call(command, || json!({})).await)? {
                set(&mut self.services.state().facts, &reply);
            }
        }
        Ok(())
    }

    async fn read_values(&self) -> Result<(), AgentError> {
        // Read one byte more than the limit, to detect a file that is too long.
        let file = match self.services.agent.read_file(GUEST_FILE, GUEST_FILE_BYTES_MAX + 1).await {
            // There is no such file, or the command is blocked.
            Err(AgentError::Refused(_)) => Some(Vec::new()),
            outcome => tolerate(outcome)?,
        };
        if let Some(file) = file {
            self.services.state().facts.values = values::parse(&file);
        }
        Ok(())
    }
}

/// Turns the error into `None` if the command is disabled in the guest, timed out or got an invalid reply. The poller
/// then still sends its other commands.
fn tolerate<T>(outcome: Result<T, AgentError>) -> Result<Option<T>, AgentError> {
    match outcome {
        Ok(value) => Ok(Some(value)),
        Err(error @ (AgentError::Absent | AgentError::Deaf | AgentError::Interrupted)) => {
            Err(error)
        }
        Err(error) => {
            tracing::debug!(%error, "a guest agent command failed");
            Ok(None)
        }
    }
}
