//! Shell commands as steps and expectations: `on HOST COMMAND…` and `in VM COMMAND…`.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bellwether_test_support::wait::retry_every;

use super::Runner;
use crate::wire::Outcome;

/// The timeout of a command, meant only to catch a hang. It is long because `bell vm create --image` copies a disk.
const TIMEOUT: Duration = Duration::from_secs(900);
/// The pause between two tries. It leaves an emulated host's CPU free for the guest.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShellCommand {
    place: Place,
    words: Vec<String>,
    /// Words that must appear consecutively in the command's output.
    prints: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Place {
    Host(String),
    Vm(String),
}

impl ShellCommand {
    pub(super) fn parse(words: &[&str]) -> Result<Self> {
        let (command, prints) = match words.iter().rposition(|word| *word == "prints") {
            Some(at) => (&words[..at], &words[at + 1..]),
            None => (words, &[][..]),
        };
        let has_text = command.len() == words.len() || !prints.is_empty();
        let place = match command {
            ["on", host, _, ..] if has_text => Place::Host((*host).to_owned()),
            ["in", vm, _, ..] if has_text => Place::Vm((*vm).to_owned()),
            _ => bail!(
                "a command is `on HOST COMMAND…` or `in VM COMMAND…`, and may end in `prints TEXT`"
            ),
        };
        let owned = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
        Ok(Self { place, words: owned(&command[2..]), prints: owned(prints) })
    }
}

impl Runner<'_> {
    /// Returns the command's standard output.
    pub(super) fn run_command(&self, command: &ShellCommand) -> Result<String> {
        let script = self.expand(&command.words).join(" ");
        let output = match &command.place {
            Place::Vm(vm) => self.login(vm)?.run(self.lab, &script, TIMEOUT)?,
            Place::Host(host) => {
                // `bell`'s default timeout of 15 s is too short for emulated hosts.
                let limit = TIMEOUT.as_secs() - 5;
                let script =
                    format!("bell() {{ command bell --timeout {limit}s \"$@\"; }}; {script}");
                let outcome =
                    self.lab.exec(&self.name(host)?, &["sh", "-c", &script], "", TIMEOUT)?;
                let Outcome { code, stdout, stderr } = outcome;
                ensure!(code == 0, "it exited with {code}: {}", format!("{stdout}{stderr}").trim());
                stderr.lines().for_each(|line| self.lab.note(&format!("  {line}")));
                stdout
            }
        };
        output.lines().for_each(|line| self.lab.note(&format!("  {line}")));
        let wanted = self.expand(&command.prints);
        ensure!(
            has_words(&output, &wanted),
            "it did not print `{}`, but:\n{output}",
            wanted.join(" ")
        );
        Ok(output)
    }

    pub(super) fn await_success(&self, command: &ShellCommand, within: Duration) -> Result<()> {
        retry_every(POLL_INTERVAL, "the command to succeed", within, || {
            self.run_command(command)?;
            Ok(Some(()))
        })
    }

    /// Expands the variables that a `let` has defined. Any other `$` is left to the shell.
    fn expand(&self, words: &[String]) -> Vec<String> {
        words.iter().map(|word| self.name(word).unwrap_or_else(|_| word.clone())).collect()
    }
}

/// Matches whole words, so that `10.88.0.2` is not found in `10.88.0.20`. Spacing is ignored, because tables are
/// padded.
fn has_words(output: &str, wanted: &[String]) -> bool {
    let words: Vec<&str> = output.split_whitespace().collect();
    wanted.is_empty() || words.windows(wanted.len()).any(|found| found == wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ShellCommand> {
        ShellCommand::parse(&text.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn a_command_is_separated_from_its_expected_output() {
        let command = parse("in web cat /etc/hostname prints web").unwrap();
        assert_eq!(command.place, Place::Vm("web".into()));
        assert_eq!(
            (command.words.join(" "), command.prints.join(" ")),
            ("cat /etc/hostname".into(), "web".into())
        );
        for text in ["on node1", "on node1 prints up", "on node1 true prints"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn output_is_compared_by_whole_words() {
        let output = "Heartbeat   ok\nAddress     10.88.0.20\n";
        let has =
            |text: &str| has_words(output, &text.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(has("Heartbeat ok") && has("10.88.0.20"));
        assert!(!has("10.88.0.2") && !has("Address ok"));
    }
}
