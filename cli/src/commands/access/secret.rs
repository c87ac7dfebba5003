//! Reads a password or another secret. No error quotes what was read.

use std::io::{IsTerminal, Read, stdin};
use std::path::Path;

use bellwether_input::{decode, read_text};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::commands::Session;
use crate::exit::Failure;

const SECRET_BYTES_MAX: usize = 16 << 10;
const CTRL_C: u8 = 3;

/// Reads a secret of one line from `file`, where `-` means standard input. Without a file, it prompts at the terminal
/// with echo off, or reads standard input if there is no terminal. `what` is a noun, such as "bind password".
pub fn read_secret(
    session: &Session<'_>,
    what: &str,
    file: Option<&Path>,
) -> Result<String, Failure> {
    let text = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => read_text(path).map_err(|error| format!("{}: {error}", path.display())),
        None if stdin().is_terminal() => prompt(session, what),
        None => read_stdin().map_err(|error| error.to_string()),
    };
    text.and_then(|text| one_line(&text))
        .map_err(|reason| Failure::usage(format!("cannot read the {what}: {reason}")))
}

/// Like [`read_secret`] without a file, but at a terminal it asks for the password twice.
pub(super) fn read_new_password(session: &Session<'_>) -> Result<String, Failure> {
    let password = read_secret(session, "new password", None)?;
    if stdin().is_terminal() && read_secret(session, "new password again", None)? != password {
        return Err(Failure::usage("the two passwords differ; nothing was changed"));
    }
    Ok(password)
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StdinError {
    #[error(transparent)]
    Unreadable(#[from] std::io::Error),
    #[error("standard input is not text")]
    NotText,
}

/// Reads standard input to its end.
pub(super) fn read_stdin() -> Result<String, StdinError> {
    let mut bytes = Vec::new();
    let read = stdin().take(2 * SECRET_BYTES_MAX as u64).read_to_end(&mut bytes);
    read?;
    decode(&bytes).map_err(|_| StdinError::NotText)
}

/// Removes the line ending from a secret, but keeps its spaces.
fn one_line(text: &str) -> Result<String, String> {
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err("it is empty".into()),
        line if line.contains('\n') => Err("it has more than one line".into()),
        line if line.len() > SECRET_BYTES_MAX => Err("it is longer than 16 KiB".into()),
        line => Ok(line.to_owned()),
    }
}

fn prompt(session: &Session<'_>, what: &str) -> Result<String, String> {
    let before = tcgetattr(stdin()).map_err(|error| error.to_string())?;
    let mut hidden = before.clone();
    // Make Ctrl-C end the input line instead of the process, which would leave the terminal without echo.
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    hidden.special_codes[SpecialCodeIndex::VEOL] = CTRL_C;
    tcsetattr(stdin(), OptionalActions::Now, &hidden).map_err(|error| error.to_string())?;
    session.output.prompt(&format!("Enter the {what}:"));
    let mut line = vec![0; SECRET_BYTES_MAX];
    let read = rustix::io::read(stdin(), &mut line[..]);
    let restored = tcsetattr(stdin(), OptionalActions::Now, &before);
    session.output.note("");
    line.truncate(restored.and(read).map_err(|error| error.to_string())?);
    if line.last() == Some(&CTRL_C) {
        return Err("cancelled".into());
    }
    String::from_utf8(line).map_err(|_| "it is not UTF-8".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_must_be_one_line_and_its_spaces_are_preserved() {
        assert_eq!(one_line(" two words \r\n").unwrap(), " two words ");
        assert_eq!(one_line("\n").unwrap_err(), "it is empty");
        assert_eq!(one_line("a\nb\n").unwrap_err(), "it has more than one line");
    }
}
