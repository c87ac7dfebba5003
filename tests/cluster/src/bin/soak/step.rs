//! One command, and its effect on the model.
//!
//! ```text
//! run ──succeeded──────────────────────────────────────> compare with the changed model
//!  ^ ├─refused, as expected────────────────────────────> compare with the unchanged model
//!  │ ├─refused───────> compare with the unchanged model ─┐
//!  │ └─interrupted ──> has it taken effect? ──no─────────┤
//!  └──────────────────── until the timeout ──────────────┘
//! ```

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::choice::NothingDone;
use crate::compare::items;
use crate::driver::{INVALID_COMMAND_LINE, Scope, Soak, matched};
use crate::faults::Fault;
use crate::model::{Model, Vm};

/// The exit codes with which `bell` reports that it refused a command and changed nothing.
const REFUSALS: [i32; 3] = [1, 3, 4];

#[must_use]
pub struct Step<'a> {
    soak: &'a mut Soak,
    site: usize,
    line: String,
    may_be_refused: bool,
    is_interruptible: bool,
    fault: Option<Fault>,
}

impl Soak {
    pub fn step(&mut self, site: usize, line: impl Into<String>) -> Step<'_> {
        Step {
            soak: self,
            site,
            line: line.into(),
            may_be_refused: false,
            is_interruptible: true,
            fault: None,
        }
    }

    /// Runs a command that must be refused, and must change nothing.
    pub async fn refused(&mut self, site: usize, line: &str) -> Result<()> {
        ensure!(!self.attempt(site, line).await?, "`bell {line}` was not refused");
        self.verify_unchanged().await
    }

    async fn verify_unchanged(&mut self) -> Result<()> {
        self.verify(0, Scope::BothSites).await.context("a refusal has changed something")
    }
}

impl Step<'_> {
    /// Allows a refusal, for cases that the model cannot predict. A refusal ends the operation.
    pub fn may_be_refused(self, may_be_refused: bool) -> Self {
        Self { may_be_refused, ..self }
    }

    /// Injects no random fault into this command. Use this for a command that makes several requests and, if interrupted
    /// between them, cannot be completed by running it again.
    pub fn uninterrupted(self) -> Self {
        Self { is_interruptible: false, ..self }
    }

    /// Injects this fault, if there is one, instead of a random one.
    pub fn with_fault(self, fault: Option<Fault>) -> Self {
        Self { fault, ..self }
    }

    pub async fn changes_nothing(self) -> Result<()> {
        self.changes(|_| ()).await
    }

    pub async fn changes_vm(self, vm: &Vm, effect: impl FnOnce(&mut Vm)) -> Result<()> {
        self.changes(|model| effect(model.vm(vm.key))).await
    }

    /// Runs the command with `--detach`, waits for its task, and checks the effect. The command's work must be one
    /// task.
    pub async fn changes_when_detached(self, effect: impl FnOnce(&mut Model)) -> Result<()> {
        let Self { soak, site, line, .. } = self;
        soak.detach_and_wait(site, &line).await?;
        effect(&mut soak.model);
        soak.verify(site, soak.scope).await
    }

    /// Runs the command, perhaps with a fault, and checks that it has this effect and no other.
    pub async fn changes(self, effect: impl FnOnce(&mut Model)) -> Result<()> {
        let Self { soak, site, line, may_be_refused, is_interruptible, fault } = self;
        let mut after = soak.model.clone();
        effect(&mut after);
        let random = Fault::choose(soak).filter(|_| is_interruptible && !may_be_refused);
        let mut fault = fault.or(random);
        let (deadline, mut is_interrupted) = (Instant::now() + soak.timeout, false);
        loop {
            let (answer, had_fault) = soak.run_with_fault(site, &line, fault.take()).await?;
            is_interrupted |= had_fault || !(answer.code == 0 || REFUSALS.contains(&answer.code));
            ensure!(answer.code != INVALID_COMMAND_LINE, "{}", answer.err);
            if answer.code == 0 {
                break;
            }
            if !is_interrupted {
                soak.verify_unchanged().await?;
                if may_be_refused {
                    return Err(NothingDone.into());
                }
            } else if !soak.has_upload(site).await? && soak.has_taken_effect(&after).await? {
                break;
            }
            ensure!(Instant::now() < deadline, "`bell {line}` keeps failing: {}", answer.err);
        }
        soak.model = after;
        soak.verify(site, if is_interrupted { Scope::BothSites } else { soak.scope }).await
    }
}

impl Soak {
    /// Whether the site has an unfinished upload. An interrupted upload ends only when its command is repeated.
    async fn has_upload(&self, site: usize) -> Result<bool> {
        Ok(items(&self.query(site, "task list").await?)
            .iter()
            .any(|it| it["operation"] == "upload"))
    }

    /// Runs a command with `--detach`, and returns the output of `task wait`. The leader may be killed meanwhile.
    pub async fn detach_and_wait(&mut self, site: usize, line: &str) -> Result<Value> {
        let begun = self.command(site, &format!("{line} --detach")).await?;
        let wait = format!("task wait {}", begun["task_id"]);
        if let Some(fault) = Fault::choose(self).filter(Fault::spares_tasks) {
            self.run_with_fault(site, &wait, Some(fault)).await?;
        }
        self.command(site, &wait).await
    }

    /// Whether an interrupted command is certain to have done its work.
    async fn has_taken_effect(&self, after: &Model) -> Result<bool> {
        let listings = self.observe_when_idle().await?;
        Ok(matched(after, &listings).is_ok() && matched(&self.model, &listings).is_err())
    }
}
