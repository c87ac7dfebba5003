//! Runs `bell` as an administrator does.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::process::Command;

/// A command that takes longer than this is assumed to hang.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `bell` with the configuration file of one cluster.
#[derive(Clone, Debug)]
pub struct Bell {
    program: PathBuf,
    config: PathBuf,
    timeout: Duration,
}

/// A command's output and exit code.
#[derive(Clone, Debug)]
pub struct Answer {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Bell {
    pub fn new(program: &Path, config: &Path) -> Self {
        Self { program: program.to_owned(), config: config.to_owned(), timeout: COMMAND_TIMEOUT }
    }

    /// A copy with a different command timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The start of a `bell` command line for this cluster, as a user would type it.
    pub fn words(&self) -> String {
        format!("{} --config {}", self.program.display(), self.config.display())
    }

    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Runs a command to completion, whatever its exit code.
    pub async fn run(&self, arguments: &[&str]) -> Result<Answer> {
        self.run_with_input(arguments, Stdio::null()).await
    }

    /// Runs a command with the given standard input.
    pub async fn run_with_input(&self, arguments: &[&str], input: Stdio) -> Result<Answer> {
        let mut command = Command::new(&self.program);
        // Pass the configuration in the environment. Given a `--config` flag, `bell` would repeat the flag in each
        // command that it suggests.
        command.env("BELLWETHER_CONFIG", &self.config).args(arguments);
        command.stdin(input).kill_on_drop(true);
        let output = tokio::time::timeout(self.timeout, command.output()).await;
        let output = output.with_context(|| format!("bell {} timed out", arguments.join(" ")))?;
        let output = output.with_context(|| format!("start {}", self.program.display()))?;
        Ok(Answer {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs a command that must succeed, and returns its output.
    pub async fn text(&self, arguments: &[&str]) -> Result<String> {
        let answer = self.run(arguments).await?;
        match answer.code {
            0 => Ok(answer.out),
            code => {
                bail!("`bell {}` exited with {code}: {}", arguments.join(" "), answer.err.trim())
            }
        }
    }

    /// Runs a command that must succeed, and reads its JSON.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let all: Vec<&str> = ["-o", "json"].iter().chain(arguments).copied().collect();
        let text = self.text(&all).await?;
        serde_json::from_str(&text)
            .with_context(|| format!("`bell {}` printed no JSON: {text}", all.join(" ")))
    }

    /// Runs a command that must fail with this exit code and print these words. `a|b` matches either word.
    pub async fn refused(&self, arguments: &[&str], code: i32, words: &[&str]) -> Result<Answer> {
        let answer = self.run(arguments).await?;
        let line = arguments.join(" ");
        if answer.code != code {
            bail!(
                "`bell {line}` exited with {} instead of {code}: {}{}",
                answer.code,
                answer.out,
                answer.err
            );
        }
        let stderr_text = answer.err.to_lowercase();
        let is_shown =
            |word: &&&str| word.split('|').any(|one| stderr_text.contains(&one.to_lowercase()));
        match words.iter().find(|word| !is_shown(word)) {
            None => Ok(answer),
            Some(word) => bail!("`bell {line}` did not print `{word}`: {}", answer.err),
        }
    }
}
