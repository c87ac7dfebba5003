//! The fence device of one host.
//!
//! ```text
//!   off ---- fails, or times out ----------------------------> no proof
//!    | succeeds
//!    v
//!   status --- off ----------------------------------------> PROOF
//!    |   \---- on ---> repeat until `confirm_ms` elapses ---> no proof: the agent said off, the host is on
//!    \-------- fails, times out, contradicts itself --------> no proof
//! ```

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellwether_core::fencing::power::{SwitchAnswer, SwitchStep, switch_step};
use rustix::event::{Timespec, poll};

use crate::config::SwitchConfig;
use crate::metadata::{Metadata, MetadataError, Problem};
use crate::outcome::{Ended, Failure, PowerState, done, state};
use crate::process::{self, Finished};

/// The timeout for the `metadata` action. It only prints text, so an agent that takes longer is broken.
const METADATA_MAX: Duration = Duration::from_secs(20);
/// The interval between two status checks while waiting for a host to power off.
const STATUS_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
/// How much of an agent's output an error quotes.
const OUTPUT_EXCERPT_MAX: usize = 400;

/// Why a power operation failed, and so gave no fence proof.
#[derive(Debug, thiserror::Error)]
pub enum PowerError {
    #[error("run fence agent `{}`: {source}; install fence-agents, or give its path", agent.display())]
    Start { agent: PathBuf, source: std::io::Error },
    #[error("fence agent `{}`: {source}", agent.display())]
    Metadata { agent: PathBuf, source: MetadataError },
    #[error("{}", list(.0))]
    Settings(Vec<Problem>),
    #[error("`{action}` of fence agent `{}`: {source}{}", agent.display(), in_its_words(.output))]
    Failed { agent: PathBuf, action: &'static str, source: Failure, output: String },
    #[error(
        "fence agent `{}` reported a successful power-off, but {} ms later the status is still \
         on: the host may be running",
        agent.display(), after.as_millis()
    )]
    StillOn { agent: PathBuf, after: Duration },
}

fn list(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn in_its_words(output: &str) -> String {
    if output.is_empty() { String::new() } else { format!("; agent output: {output}") }
}

/// The evidence that a host is powered off. Only [`Switch::off`] creates one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PowerProof {
    agent: PathBuf,
    off: Duration,
    confirmed: Duration,
}

impl PowerProof {
    pub fn agent(&self) -> &Path {
        &self.agent
    }
    /// How long the fence agent's `off` action took.
    pub fn off(&self) -> Duration {
        self.off
    }
    /// How long it took until the status reported off.
    pub fn confirmed(&self) -> Duration {
        self.confirmed
    }
}

/// The fence device of one host: a fence agent with validated settings.
#[derive(Debug)]
pub struct Switch {
    agent: PathBuf,
    config: SwitchConfig,
}

impl Switch {
    /// Reads the fence agent's metadata, and validates the settings against it.
    pub fn new(mut config: SwitchConfig) -> Result<(Self, Metadata), PowerError> {
        let agent = config.program();
        let metadata = describe(&agent)?;
        let problems = metadata.check(&config.parameters);
        if !problems.is_empty() {
            return Err(PowerError::Settings(problems));
        }
        metadata.omit_unset_flags(&mut config.parameters);
        Ok((Self { agent, config }, metadata))
    }

    /// Queries the host's power state without changing it. The hourly test uses this.
    pub fn status(&self) -> Result<PowerState, PowerError> {
        let finished = self.run("status", self.config.status_timeout())?;
        state(finished.ended, &finished.output)
            .map_err(|source| self.failed("status", source, &finished))
    }

    /// Powers the host off and verifies it. After an error the host's state is unknown: it may be off.
    pub fn off(&self) -> Result<PowerProof, PowerError> {
        let started = Instant::now();
        let finished = self.run("off", self.config.off_timeout())?;
        done(finished.ended).map_err(|source| self.failed("off", source, &finished))?;
        let off = started.elapsed();
        let mut answer = SwitchAnswer::Off;
        loop {
            let (agent, after) = (self.agent.clone(), started.elapsed() - off);
            match switch_step(answer, millis(after), millis(self.config.confirm())) {
                SwitchStep::Proven => {
                    return Ok(PowerProof { agent, off, confirmed: started.elapsed() });
                }
                SwitchStep::StillOn => return Err(PowerError::StillOn { agent, after }),
                SwitchStep::AskStatus => {}
                // There is no event to wait for, so sleep and ask again.
                SwitchStep::AskAgain => {
                    let _timed_out = poll(&mut [], Some(&STATUS_PAUSE));
                }
            }
            answer = SwitchAnswer::Status { is_on: self.status()? == PowerState::On };
        }
    }

    /// Powers the host on. Fencing never relies on this action.
    pub fn on(&self) -> Result<(), PowerError> {
        let finished = self.run("on", self.config.off_timeout())?;
        done(finished.ended).map_err(|source| self.failed("on", source, &finished))
    }

    fn run(&self, action: &'static str, at_most: Duration) -> Result<Finished, PowerError> {
        run(&self.agent, &self.config.parameters.input(action), at_most)
    }

    fn failed(&self, action: &'static str, source: Failure, finished: &Finished) -> PowerError {
        let errors = finished.errors.trim();
        let output = if errors.is_empty() { finished.output.trim() } else { errors };
        let output = self.config.parameters.redact(output);
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let output = output.chars().take(OUTPUT_EXCERPT_MAX).collect();
        PowerError::Failed { agent: self.agent.clone(), action, source, output }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Runs an agent's `metadata` action, and parses the output.
pub fn describe(agent: &Path) -> Result<Metadata, PowerError> {
    let finished = run(agent, "action=metadata\n", METADATA_MAX)?;
    if finished.ended != Ended::Code(0) {
        let source = done(finished.ended).err().unwrap_or(Failure::Timeout);
        let output = finished.errors.trim().chars().take(OUTPUT_EXCERPT_MAX).collect();
        return Err(PowerError::Failed { agent: agent.into(), action: "metadata", source, output });
    }
    Metadata::parse(&finished.output)
        .map_err(|source| PowerError::Metadata { agent: agent.into(), source })
}

fn run(agent: &Path, input: &str, at_most: Duration) -> Result<Finished, PowerError> {
    process::run(agent, input, at_most)
        .map_err(|source| PowerError::Start { agent: agent.into(), source })
}
