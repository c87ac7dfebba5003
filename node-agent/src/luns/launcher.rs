//! Runs programs while a storage is stalled.
//!
//! A child of the agent inherits its open files, and closes them when it executes a program. On NFS that waits for the
//! file's writes, such as a heartbeat's. So the agent could not start the server that would complete them. A shell that
//! was started earlier has no such files.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use bellwether_ceph::host::command;

use super::error::{Context, Result};

/// The shell ends with its input, and so with the agent.
pub struct Launcher {
    shell: Child,
    replies: BufReader<ChildStdout>,
}

impl Launcher {
    pub fn start() -> Result<Self> {
        let mut shell = command("sh");
        let mut shell =
            shell.arg("-f").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().at("run", "sh")?;
        let replies = shell.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe).at("run", "sh")?;
        Ok(Self { shell, replies: BufReader::new(replies) })
    }

    /// Runs the program of a command with its arguments, and waits for it.
    pub fn run(&mut self, command: &Command) -> Result<()> {
        let reply = self.ask(&format!(
            "output=$({} </dev/null 2>&1); printf '%s ' $? $output; echo",
            line(command)
        ))?;
        match reply.trim().split_once(' ').unwrap_or((reply.trim(), "no message")) {
            ("0", _) => Ok(()),
            (_, message) => {
                let (program, last_message) = (command.get_program().into(), message.to_owned());
                Err(bellwether_ceph::Error::ProgramFailed { program, last_message }.into())
            }
        }
    }

    /// Starts it in a session of its own.
    pub fn detach(&mut self, command: &Command) -> Result<()> {
        self.ask(&format!("setsid --fork {} </dev/null >/dev/null 2>&1; echo", line(command)))
            .map(drop)
    }

    fn ask(&mut self, script: &str) -> Result<String> {
        if self.shell.try_wait().at("wait for", "sh")?.is_some() {
            *self = Self::start()?;
        }
        let input =
            self.shell.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe).at("write to", "sh")?;
        writeln!(input, "{script}").at("write to", "sh")?;
        let mut reply = Vec::new();
        self.replies.read_until(b'\n', &mut reply).at("read from", "sh")?;
        Ok(String::from_utf8_lossy(&reply).into_owned())
    }
}

fn line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    Vec::from_iter(words.map(|it| format!("'{}'", it.to_string_lossy().replace('\'', r"'\''"))))
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_stay_words_and_a_failure_has_its_message() {
        let (dir, mut launcher) = (tempfile::tempdir().unwrap(), Launcher::start().unwrap());
        let path = dir.path().join("a 'b' $c *");
        launcher.run(command("mkdir").arg(&path)).unwrap();
        assert!(path.is_dir());
        let failure =
            launcher.run(command("sh").args(["-c", "echo one; echo 'two *' >&2; exit 3"]));
        assert!(failure.unwrap_err().to_string().contains("one two *"));
        launcher.run(&command("true")).unwrap();
    }
}
