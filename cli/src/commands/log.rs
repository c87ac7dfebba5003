//! `bell vm log`.

use std::io::IsTerminal;

use bellwether_proto::v1;
use serde_json::json;

use super::Session;
use crate::args::LogArgs;
use crate::client::Cluster;
use crate::exit::{Failure, Subject};
use crate::output::escape;

pub async fn run(session: &Session<'_>, cluster: &Cluster, args: LogArgs) -> Result<(), Failure> {
    let LogArgs { vm, hvc0, lines } = args;
    let request = v1::ConsoleLogRequest { vm: vm.clone(), hvc0 };
    let what = format!("read the console log of VM {vm}");
    let log = cluster
        .ask(&what, &Subject::Vm(vm.clone()), async |mut client| {
            client.get_console_log(request.clone()).await
        })
        .await?;
    let mut parts = log.parts;
    if let Some(lines) = lines {
        keep_last_lines(&mut parts, lines);
    }
    if session.output.is_json() {
        let part = |part: &v1::ConsoleLogPart| json!({ "epoch": part.epoch, "text": String::from_utf8_lossy(&part.data) });
        let parts: Vec<_> = parts.iter().map(part).collect();
        let console = if hvc0 { "hvc0" } else { "serial" };
        return session
            .output
            .result(&json!({ "vm": vm, "console": console, "parts": parts }), String::new);
    }
    if parts.is_empty() && lines != Some(0) {
        let other = if hvc0 { "without --hvc0" } else { "with --hvc0" };
        let vm = escape(&vm);
        session
            .output
            .note(&format!("VM {vm} has no output on this console; try the other one, {other}"));
    }
    let output: Vec<u8> = parts.into_iter().flat_map(|part| part.data).collect();
    if std::io::stdout().is_terminal() {
        session.output.bytes(without_control_sequences(&output).as_bytes())?
    } else {
        session.output.bytes(&output)?
    }
    session.output.end_line()
}

/// Strips control sequences. Firmware and boot loaders clear the screen, which would erase the earlier part of the log.
fn without_control_sequences(output: &[u8]) -> String {
    let text = anstream::adapter::strip_str(&String::from_utf8_lossy(output)).to_string();
    text.replace(|it: char| it.is_control() && !matches!(it, '\n' | '\t'), "")
}

/// Keeps only the last `lines` lines of the log. A line can continue from one part into the next.
fn keep_last_lines(parts: &mut Vec<v1::ConsoleLogPart>, lines: usize) {
    let all: Vec<u8> = parts.iter().flat_map(|part| part.data.iter().copied()).collect();
    let mut surplus: usize =
        all.split_inclusive(|byte| *byte == b'\n').rev().skip(lines).map(<[u8]>::len).sum();
    parts.retain_mut(|part| {
        surplus -= part.data.drain(..surplus.min(part.data.len())).count();
        !part.data.is_empty()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_counted_across_parts() {
        let last = |lines| {
            let part = |(epoch, data): (u64, &str)| v1::ConsoleLogPart { epoch, data: data.into() };
            let mut parts = [(1, "a\nb"), (2, "c\nd\n")].map(part).to_vec();
            keep_last_lines(&mut parts, lines);
            parts.into_iter().map(|part| String::from_utf8(part.data).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(last(0), [""; 0]);
        assert_eq!(last(1), ["d\n"]);
        assert_eq!(last(2), ["b", "c\nd\n"]);
        assert_eq!(last(9), ["a\nb", "c\nd\n"]);
    }

    #[test]
    fn a_guest_cannot_control_the_terminal_through_its_log() {
        let output = b"panic\r\n\x1bc\x1b[2J\x1b]0;title\x07SeaBIOS\tok\x08\xff\r\n";
        assert_eq!(without_control_sequences(output), "panic\nSeaBIOS\tok\u{fffd}\n");
    }
}
