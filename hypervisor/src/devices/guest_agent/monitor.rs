//! Application monitoring: has the guest agent run a command regularly, and judges its exit status.
//!
//! ```text
//! starting --a check passes--> ok --too many fail in a row--> failed --by policy--> reboot, then end the VM
//!     |                         ^--------a check passes---------+ ^
//!     +--too many fail after the start period---------------------+
//! ```
//!
//! A check that the agent cannot run counts as failed, but restarts nothing, because it says nothing about the
//! application. Time counts only while the guest runs, and is neither frozen nor shutting down.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::services::{GuestServices, Vm};
use super::wire::AgentError;

const STEP: Duration = Duration::from_secs(1);
/// The time between a failure and the restart, in which the cluster learns of the failure.
const NOTICE: Duration = Duration::from_secs(5);
const REBOOT_MAX: Duration = Duration::from_secs(120);
/// The further time for a guest whose agent has ended. It is shutting down, and may be installing updates.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1800);
/// The agent cannot kill a command. Once so many have hung, no more are started until one of them ends.
const HUNG_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Monitor {
    pub command: String,
    /// The time between checks, and the time limit of each.
    pub interval: Duration,
    pub failures: u32,
    pub start_period: Duration,
    pub restart: bool,
}

#[derive(Default)]
pub(crate) struct Application {
    monitor: Option<Monitor>,
    /// How long the guest has run with this command.
    age: Duration,
    has_passed: bool,
    /// The failed checks in a row, and how many of them the command itself has failed.
    failures: u32,
    own_failures: u32,
    detail: String,
    is_restarting: bool,
}

/// Why the command has failed, if it has; or why the agent could not tell.
type Outcome = Result<Option<String>, AgentError>;

impl Application {
    fn note(&mut self, outcome: Outcome, monitor: &Monitor) {
        let counts = u32::from(self.has_passed || self.age >= monitor.start_period);
        match outcome {
            Ok(None) => {
                self.has_passed = true;
                self.failures = 0;
                self.own_failures = 0;
                self.detail.clear();
            }
            Ok(Some(detail)) => {
                self.failures += counts;
                self.own_failures += counts;
                self.detail = detail;
            }
            Err(AgentError::Interrupted) => {}
            Err(error) => {
                self.failures += counts;
                self.detail = format!("its check cannot run: {error}");
            }
        }
    }

    fn needs_restart(&self) -> bool {
        self.monitor.as_ref().is_some_and(|it| it.restart && self.own_failures >= it.failures)
    }
}

impl GuestServices {
    pub fn set_monitor(&self, monitor: Option<Monitor>) {
        let application = &mut self.state().application;
        let [old, new] =
            [&application.monitor, &monitor].map(|it| it.as_ref().map(|it| &it.command));
        if application.monitor != monitor {
            self.monitor_changed.notify_one();
        }
        if old != new {
            *application = Application::default();
        }
        application.monitor = monitor;
    }

    /// The application's state as the API names it, and why its last check has failed.
    pub fn application(&self) -> (&'static str, String) {
        let it = &self.state().application;
        let word = match &it.monitor {
            None => "",
            Some(monitor) if it.failures >= monitor.failures => "failed",
            Some(_) if it.has_passed => "ok",
            Some(_) => "starting",
        };
        (word, it.detail.clone())
    }

    /// Whether the guest was asked to reboot because its application has failed.
    pub fn restarts_for_application(&self) -> bool {
        self.state().application.is_restarting
    }

    /// Returns once it has ended the VM.
    pub(crate) async fn watch_application(&self, vm: &impl Vm) {
        let mut hung = Vec::new();
        loop {
            let monitor = self.state().application.monitor.clone();
            let watch = async {
                let Some(monitor) = monitor else { return std::future::pending().await };
                self.await_failure(vm, &monitor, &mut hung).await;
                self.restart(vm).await;
            };
            tokio::select! {
                biased;
                () = self.monitor_changed.notified() => self.state().application.is_restarting = false,
                () = watch => return,
            }
        }
    }

    async fn await_failure(&self, vm: &impl Vm, monitor: &Monitor, hung: &mut Vec<i64>) {
        let mut pause = STEP;
        loop {
            self.let_run(vm, pause).await;
            let outcome = self.check(vm, monitor, hung).await;
            if !self.is_undisturbed(vm) {
                continue;
            }
            let application = &mut self.state().application;
            application.note(outcome, monitor);
            if application.needs_restart() {
                return;
            }
            // Other VMs may be waiting for the first check that passes.
            let is_starting = !application.has_passed && application.age < monitor.start_period;
            pause = if is_starting { monitor.interval.min(NOTICE) } else { monitor.interval };
        }
    }

    async fn check(&self, vm: &impl Vm, monitor: &Monitor, hung: &mut Vec<i64>) -> Outcome {
        let status = |pid: i64| self.agent.call("guest-exec-status", move || json!({ "pid": pid }));
        for pid in hung.clone() {
            if !status(pid).await.is_ok_and(|it| it["exited"] == false) {
                hung.retain(|other| *other != pid);
            }
        }
        if hung.len() >= HUNG_MAX {
            return Ok(Some(format!("{HUNG_MAX} earlier checks still hang")));
        }
        let is_windows = self.state().facts.os.contains("Windows");
        let arguments = || invocation(&monitor.command, is_windows);
        let pid = self.agent.call("guest-exec", arguments).await?["pid"].as_i64();
        let pid = pid.ok_or(AgentError::Nonsense)?;
        for _ in 0..monitor.interval.as_secs() {
            self.let_run(vm, STEP).await;
            let status = status(pid).await?;
            match (status["exited"] == true, status["exitcode"].as_i64()) {
                (false, _) => {}
                (true, Some(0)) => return Ok(None),
                (true, Some(code)) => {
                    return Ok(Some(format!("its check exited with status {code}")));
                }
                (true, None) => return Ok(Some("its check was killed".into())),
            }
        }
        hung.push(pid);
        Ok(Some(format!("its check did not end within {} s", monitor.interval.as_secs())))
    }

    async fn restart(&self, vm: &impl Vm) {
        self.let_run(vm, NOTICE).await;
        tracing::warn!("the application has failed; restarting the VM");
        self.state().application.is_restarting = true;
        // A refusal can mean that the guest is shutting down by itself, so it gets the same time.
        if let Err(error) = self.agent.shut_down("reboot").await {
            tracing::warn!(%error, "the guest agent has not accepted the reboot");
        }
        self.let_run(vm, REBOOT_MAX).await;
        if !self.pipe.is_open() {
            self.let_run(vm, SHUTDOWN_MAX).await;
        }
        while !vm.end() {
            self.let_run(vm, STEP).await;
        }
    }

    /// Waits until the guest has run undisturbed for this long in total.
    async fn let_run(&self, vm: &impl Vm, mut time: Duration) {
        while !time.is_zero() {
            sleep(STEP).await;
            if self.is_undisturbed(vm) {
                time = time.saturating_sub(STEP);
                self.state().application.age += STEP;
            }
        }
    }

    fn is_undisturbed(&self, vm: &impl Vm) -> bool {
        let state = self.state();
        vm.running_for().is_some_and(|it| it >= STEP)
            && !state.freeze.is_known_frozen()
            && !self.agent.runs_hooks()
            && !state.heartbeat.is_shutting_down()
    }
}

fn invocation(command: &str, is_windows: bool) -> Value {
    if !is_windows {
        return json!({ "path": "/bin/sh", "arg": ["-c", command] });
    }
    // Encode it, because the agent's quoting of arguments would change a command with quotes.
    let script =
        BASE64_STANDARD.encode(Vec::from_iter(command.encode_utf16().flat_map(u16::to_le_bytes)));
    json!({ "path": "powershell.exe", "arg": ["-NoProfile", "-NonInteractive", "-EncodedCommand", script] })
}
