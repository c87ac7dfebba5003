//! Gives a command of the lab a second try, because a busy machine can miss a deadline.

use std::io::{self, BufRead, BufReader};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::BROKEN_PROMISE;

/// Runs a command, and once more if it fails. Lost data or a second writer is never retried.
pub fn run(command: impl Fn() -> Command) -> Result<()> {
    if !passes(command())? {
        eprintln!("FLAKY or failing: trying once more, on new hosts");
        ensure!(passes(command())?, "it failed twice");
    }
    Ok(())
}

/// Runs a command, and shows its output. A broken promise in that output is an error.
fn passes(mut command: Command) -> Result<bool> {
    let (reader, writer) = io::pipe()?;
    let mut child =
        command.stdout(writer.try_clone()?).stderr(writer).spawn().context("start the part")?;
    // The command holds the pipe open.
    drop(command);
    let mut broken = None;
    for line in BufReader::new(reader).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        eprintln!("{line}");
        if line.contains(BROKEN_PROMISE) {
            broken.get_or_insert(line);
        }
    }
    let status = child.wait()?;
    match broken {
        Some(line) => bail!("{}", line.trim()),
        None => Ok(status.success()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs one script for each try. Returns whether that passed, and the number of tries.
    fn tries(scripts: [&str; 2]) -> (bool, usize) {
        let count = Cell::new(0);
        let result = run(|| {
            let mut shell = Command::new("sh");
            shell.args(["-c", scripts[count.replace(count.get() + 1)]]);
            shell
        });
        (result.is_ok(), count.get())
    }

    #[test]
    fn a_failure_is_retried_once_unless_it_broke_a_promise() {
        assert_eq!(tries(["true", "false"]), (true, 1));
        assert_eq!(tries(["false", "true"]), (true, 2));
        assert_eq!(tries(["false", "false"]), (false, 2));
        assert_eq!(tries([&format!("echo {BROKEN_PROMISE}lost >&2; false"), "true"]), (false, 1));
    }
}
