//! `bell vm screenshot` and `send-keys`, and `bell vm vnc` in a module of its own.

mod password;
mod vnc;

use std::io::{self, Read, Write};
use std::path::Path;

use bellwether_proto::v1;
use bellwether_screen::keys;
use serde_json::json;

pub use self::vnc::serve as vnc;
use crate::args::{ScreenshotArgs, SendKeysArgs};
use crate::client::{Cluster, Screens};
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

/// The maximum typing time of one request, so that its reply arrives within the usual timeout.
const REQUEST_MS: u32 = 2000;
const DELAY_MAX_MS: u32 = 1000;
const TEXT_BYTES_MAX: u64 = 64 << 10;

async fn picture(cluster: &Cluster, what: &str, vm: &str) -> Result<v1::ScreenshotReply, Failure> {
    let request = v1::ScreenshotRequest { vm: vm.to_owned() };
    let call = async |mut client: Screens| client.screenshot(request.clone()).await;
    cluster.query(what, &Subject::Vm(vm.to_owned()), call).await
}

pub async fn screenshot(session: &Session<'_>, args: &ScreenshotArgs) -> Result<(), Failure> {
    check_path("--to", &args.to)?;
    let what = format!("take a screenshot of VM {}", args.vm);
    let v1::ScreenshotReply { png, width, height } =
        picture(&session.cluster()?, &what, &args.vm).await?;
    let file = args.to.display().to_string();
    save(&args.to, &png, args.replace).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            Failure::new(Exit::Conflict, format!("`{file}` already exists"))
                .remedy("choose another file, or give --replace")
        }
        _ => Failure::new(Exit::Refused, format!("cannot write `{file}`: {error}"))
            .remedy("give --to a file in a directory that you can write to"),
    })?;
    let json = json!({ "vm": args.vm, "file": file, "width": width, "height": height });
    session.output.result(&json, || format!("Saved {width}x{height} pixels to {}", escape(&file)))
}

/// Writes the file atomically, so that a program that watches it never sees half a picture.
fn save(path: &Path, png: &[u8], replace: bool) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    if replace && path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(png)?;
    if replace {
        file.persist(&path)?
    } else {
        file.persist_noclobber(&path)?
    };
    Ok(())
}

pub async fn send_keys(session: &Session<'_>, args: &SendKeysArgs) -> Result<(), Failure> {
    let text = match args.text.as_deref() {
        Some("-") => read_text()?,
        given => given.unwrap_or_default().to_owned(),
    };
    let requests = requests(args, &text)?;
    let cluster = session.cluster()?;
    let what = format!("send keys to VM {}", args.vm);
    let mut sent = 0;
    for request in requests {
        let call = async |mut client: Screens| client.send_keys(request.clone()).await;
        let reply = cluster.change(&what, &Subject::Vm(args.vm.clone()), call).await;
        match reply {
            Ok(reply) => sent += reply.keystrokes,
            Err(failure) if sent == 0 => return Err(failure),
            Err(failure) => {
                return Err(failure.details([format!("{sent} earlier keystrokes have been sent")]));
            }
        }
    }
    session.output.result(&json!({ "vm": args.vm, "keystrokes": sent }), String::new)
}

fn read_text() -> Result<String, Failure> {
    let mut text = String::new();
    match io::stdin().take(TEXT_BYTES_MAX + 1).read_to_string(&mut text) {
        Ok(length) if length as u64 <= TEXT_BYTES_MAX => Ok(text),
        Ok(_) => Err(Failure::usage(format!("the text is longer than {TEXT_BYTES_MAX} bytes"))),
        Err(error) => Err(Failure::usage(format!("cannot read the text: {error}"))),
    }
}

/// Builds and checks all requests before any is sent, so that a mistake near the end does not leave half a command
/// typed.
fn requests(args: &SendKeysArgs, text: &str) -> Result<Vec<v1::SendKeysRequest>, Failure> {
    let delay_ms = match u32::try_from(args.delay.as_millis()) {
        Ok(ms) if (1..=DELAY_MAX_MS).contains(&ms) => ms,
        _ => return Err(Failure::usage("--delay must be from 1ms to 1s")),
    };
    keys::type_text(text).map_err(|error| Failure::usage(error.to_string()))?;
    for key in &args.keys {
        keys::parse_chord(key).map_err(|error| {
            Failure::usage(error.to_string()).remedy("to type words, use --text")
        })?;
    }
    if text.is_empty() && args.keys.is_empty() {
        return Err(Failure::usage("the text is empty"));
    }
    let request = |keys, text| v1::SendKeysRequest { vm: args.vm.clone(), keys, text, delay_ms };
    let count = (REQUEST_MS / delay_ms) as usize;
    let characters = Vec::from_iter(text.replace("\r\n", "\n").chars());
    let mut requests = Vec::new();
    for part in characters.chunks(count) {
        requests.push(request(Vec::new(), part.iter().collect()));
    }
    for part in args.keys.chunks(count) {
        requests.push(request(part.to_vec(), String::new()));
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn long_input_is_split_and_checked_before_any_is_sent() {
        let args = |key: &str| SendKeysArgs {
            vm: "web".into(),
            keys: vec![key.into()],
            text: None,
            delay: Duration::from_secs(1),
        };
        let sent = requests(&args("enter"), "a\r\nb").unwrap();
        let sent = Vec::from_iter(sent.iter().map(|it| (it.text.as_str(), it.keys.len())));
        assert_eq!(sent, [("a\n", 0), ("b", 0), ("", 1)]);
        assert!(requests(&args("entr"), "a").is_err() && requests(&args("enter"), "abcé").is_err());
    }
}
