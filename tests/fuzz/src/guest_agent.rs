//! Fuzzes the guest agent's answers. An input decides what the agent answers to each command, and which calls the host
//! makes.
//!
//! Every call must end in bounded time, and all text that reaches an operator must be bounded and printable.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bellwether_types::text::needs_escape;
use bellwether_vmm::devices::guest_agent::{AgentError, Facts};
use serde_json::json;
use tokio::time::timeout;

use crate::Target;
use crate::input::{Input, Seed};
use crate::rig::{Rig, pass};
use crate::scripted::{Agent, SYNC};

/// Each command, with a valid result for it.
const COMMANDS: [(&str, &str); 14] = [
    (
        "guest-info",
        r#"{"version":"9","supported_commands":[{"name":"guest-fsfreeze-freeze","enabled":true}]}"#,
    ),
    ("guest-get-osinfo", r#"{"pretty-name":"Debian","name":"\u001b[2J","kernel-release":"6.1"}"#),
    ("guest-get-host-name", r#"{"host-name":"w\u202eb"}"#),
    (
        "guest-network-get-interfaces",
        r#"[{"ip-addresses":[{"ip-address":"fd00::1"},{"ip-address":"10.0.0.2"}]}]"#,
    ),
    ("guest-file-open", "5"),
    ("guest-file-read", r#"{"buf-b64":"YT1iCg=="}"#),
    ("guest-file-write", r#"{"count":4}"#),
    ("guest-file-close", "{}"),
    ("guest-fsfreeze-status", r#""thawed""#),
    ("guest-fsfreeze-freeze", "1"),
    ("guest-fsfreeze-thaw", "1"),
    ("guest-set-time", "{}"),
    ("guest-shutdown", "{}"),
    (SYNC, "7"),
];

const ANSWER: u64 = 0;
const FILE: u64 = 1;
const DELAY: u64 = 2;
const UNASKED: u64 = 3;
const REOPEN: u64 = 4;
const RESTORE: u64 = 5;
const WAIT: u64 = 6;
const CALL: u64 = 7;
const STEPS_MAX: usize = 12;
/// The timeout of one call, measured on tokio's paused clock.
const CALL_MAX: Duration = Duration::from_secs(600);

pub struct Answers;

fn reply(result: &str) -> Vec<u8> {
    format!("{{\"return\":{result}}}\n").into_bytes()
}

/// Builds a text from three parts of the input. The middle part is repeated, so that a short input can exceed the size
/// limits.
fn text(input: &mut Input<'_>) -> Vec<u8> {
    let (start, middle, end) = (input.bytes(), input.bytes(), input.bytes());
    [start, &middle.repeat(input.below(70_000 / middle.len().max(1))), end].concat()
}

fn check_text(text: &str, bytes_max: usize) {
    assert!(text.len() <= bytes_max && !text.contains(needs_escape), "{text:?}");
}

fn check_facts(facts: &Facts) {
    [&facts.os, &facts.kernel, &facts.hostname].iter().for_each(|text| check_text(text, 255));
    assert!(facts.addresses.len() <= 32 && facts.values.len() <= 64);
    assert!(facts.addresses.iter().all(|it| !it.is_loopback() && !it.is_unspecified()));
    for (key, value) in &facts.values {
        check_text(key, 63);
        check_text(value, 1024);
    }
}

async fn call(rig: &Rig, which: usize) -> Result<(), AgentError> {
    match which {
        0 => {
            let info = rig.services.agent_info().await?;
            assert!(info.commands.len() <= 256);
            info.commands.iter().chain([&info.version]).for_each(|text| check_text(text, 64));
            Ok(())
        }
        1 => rig.services.freeze().await?.thaw().await,
        _ => rig.services.shut_down().await,
    }
}

async fn converse(input: &mut Input<'_>) -> bool {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    rig.set_values(&[("a", "b")]);
    for (command, result) in COMMANDS.into_iter().filter(|(command, _)| *command != SYNC) {
        agent.sends(command, &reply(result));
    }
    for _ in 0..STEPS_MAX {
        match input.step(CALL + 1) {
            None => break,
            Some(ANSWER) => agent.sends(input.pick(&COMMANDS).0, &text(input)),
            Some(FILE) => agent.returns(
                "guest-file-read",
                json!({ "buf-b64": BASE64_STANDARD.encode(text(input)) }),
            ),
            Some(DELAY) => {
                let (command, seconds) = (input.pick(&COMMANDS).0, input.below(100) as u64);
                agent.script().delays.insert(command, Duration::from_secs(seconds));
            }
            Some(UNASKED) => {
                let text = text(input);
                rig.pipe.receive(&text[..text.len().min(rig.pipe.room())]);
            }
            Some(REOPEN) => rig.pipe.set_open(!rig.pipe.is_open()),
            Some(RESTORE) => rig.services.restored(Duration::from_secs(9)),
            Some(WAIT) => pass(input.pick(&[1, 4, 31])).await,
            Some(_) => {
                let outcome = timeout(CALL_MAX, call(&rig, input.below(3))).await;
                if let Err(error) = outcome.expect("the guest can keep a call from ending") {
                    check_text(&error.to_string(), 300);
                }
            }
        }
        check_facts(&rig.services.report().facts);
    }
    pass(1).await;
    let facts = rig.services.report().facts;
    check_facts(&facts);
    !facts.os.is_empty()
}

impl Target for Answers {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let calls = [RESTORE, CALL, 0, CALL, 1, CALL, 2, WAIT, 1];
        let answer = |index: usize, reply: &[u8]| {
            let (start, end) = reply.split_at(reply.len() / 2);
            Seed::of(&[ANSWER, index as u64])
                .bytes(start)
                .bytes(b"x")
                .bytes(end)
                .numbers(&[0])
                .numbers(&calls)
                .0
        };
        let good = COMMANDS.iter().enumerate().filter(|(_, (command, _))| *command != SYNC);
        let mut seeds: Vec<_> =
            good.map(|(index, (_, result))| answer(index, &reply(result))).collect();
        seeds.push(answer(0, b"{\"error\":{\"desc\":\"disabled\"}}\n"));
        seeds.push(
            Seed::of(&[FILE]).bytes(b"a=b\nkey=").bytes(b"v").bytes(b"\n").numbers(&[2000]).0,
        );
        seeds
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(converse(&mut Input(input)))
    }
}
