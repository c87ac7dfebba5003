//! Presses keys on a VM's keyboard. Errors go into the audit log, so no error message includes the keys.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_screen::keys;

use super::Screen;
use super::link::Link;
use crate::base::error::Error;

const DELAY_DEFAULT_MS: u32 = 20;
const DELAY_MAX_MS: u32 = 1000;
/// The longest time that one request may take to type. It is limited because a request runs to its end, even if its
/// caller disconnects or loses the permission.
const DURATION_MAX_MS: u32 = 10_000;

pub async fn send_keys(
    screen: Screen,
    request: v1::SendKeysRequest,
) -> Result<v1::SendKeysReply, Error> {
    let (chords, delay) = parse(&request)?;
    let (link, _) = screen.open(None).await?;
    let mut sent = 0;
    match press(&screen, link, &chords, delay, &mut sent).await {
        Ok(()) => Ok(v1::SendKeysReply { keystrokes: sent }),
        Err(error) => Err(Error::unknown(format!(
            "{}; the guest has received at most {sent} of {} keystrokes",
            error.message(),
            chords.len()
        ))),
    }
}

async fn press(
    screen: &Screen,
    mut link: Link,
    chords: &[Vec<u32>],
    delay: Duration,
    sent: &mut u32,
) -> Result<(), Error> {
    for chord in chords {
        if screen.takes_input(&link.runner) != Some(true) {
            let last = link.runner.clone();
            // Close the stream to the old VMM first, and stop if that fails. The migration's source may have dropped a
            // key, and in that case the remaining keys must not be sent.
            link.finish().await?;
            (link, _) = screen.open(Some(&last)).await?;
        }
        *sent += 1;
        for input in keys::inputs(chord) {
            link.send(input).await?;
        }
        // Firmware and boot loaders buffer only a few keys.
        tokio::time::sleep(delay).await;
    }
    link.finish().await
}

/// Parses a request into its key combinations, and the pause after each one.
fn parse(request: &v1::SendKeysRequest) -> Result<(Vec<Vec<u32>>, Duration), Error> {
    let chord = |(number, key): (u32, &String)| {
        keys::parse_chord(key).map_err(|_| {
            Error::invalid(format!(
                "key {number} is not valid; `bell vm send-keys --help` describes the names"
            ))
        })
    };
    let chords = match (request.keys.is_empty(), request.text.is_empty()) {
        (false, true) => (1..).zip(&request.keys).map(chord).collect::<Result<Vec<_>, _>>()?,
        (true, false) => {
            keys::type_text(&request.text).map_err(|error| Error::invalid(error.to_string()))?
        }
        _ => return Err(Error::invalid("give either `keys` or `text`")),
    };
    let delay_ms = if request.delay_ms == 0 { DELAY_DEFAULT_MS } else { request.delay_ms };
    if delay_ms > DELAY_MAX_MS {
        return Err(Error::invalid(format!("the delay can be at most {DELAY_MAX_MS} ms")));
    }
    let count_max = (DURATION_MAX_MS / delay_ms) as usize;
    if chords.len() > count_max {
        return Err(Error::invalid(format!(
            "with a delay of {delay_ms} ms, a request can have at most {count_max} keystrokes; send several requests"
        )));
    }
    Ok((chords, Duration::from_millis(delay_ms.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(keys: &[&str], text: &str, delay_ms: u32) -> Result<usize, String> {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        let request = v1::SendKeysRequest { vm: String::new(), keys, text: text.into(), delay_ms };
        parse(&request).map(|(chords, _)| chords.len()).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn a_request_has_keys_or_text_and_a_bounded_duration() {
        assert_eq!(parsed(&["ctrl-alt-del", "f2"], "", 0), Ok(2));
        assert_eq!(parsed(&[], &"x".repeat(500), 0), Ok(500));
        assert!(parsed(&[], &"x".repeat(501), 0).unwrap_err().contains("at most 500"));
        assert!(parsed(&[], "x", 1001).is_err());
        assert!(parsed(&["a"], "a", 0).is_err() && parsed(&[], "", 0).is_err());
    }

    #[test]
    fn a_refusal_does_not_repeat_what_was_typed() {
        for refusal in [parsed(&["a", "hunter2"], "", 0), parsed(&[], "hunter2é", 0)] {
            assert!(!refusal.unwrap_err().contains("hunter"));
        }
    }
}
