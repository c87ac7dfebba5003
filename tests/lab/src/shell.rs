//! The interactive shell of a running lab, one command per line. Commands come from the lab's standard input or
//! from its socket; the thread that owns the lab runs them in order.

use std::io::Write;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::json;

use crate::lab::Lab;
use crate::listener::{Request, refused};
use crate::scenario::{Runner, Scenario, Step};
use crate::wire::Outcome;

pub const HELP: &str = "\
on HOST COMMAND…   run a command in a host; `bell` finds the cluster automatically
run FILE           run a scenario
list               list the hosts, their power state and cut links
down               stop the lab
help               show this help
Anything else is a step of a scenario: power off node2, cut storage node1, … (docs/dev/lab.md)";

const COMMAND: Duration = Duration::from_secs(120);

/// Runs the commands that arrive on `requests`. Returns after the command `down`, or when the channel is closed.
pub fn serve(lab: &mut Lab, requests: &Receiver<Request>) -> Result<()> {
    let mut runner = Runner::new(lab);
    while let Ok(Request { line, answer }) = requests.recv() {
        let line = line.trim();
        let outcome = match line {
            "" | "down" => Outcome::default(),
            line => command(&mut runner, line).unwrap_or_else(|error| refused(&error)),
        };
        // The client may have disconnected meanwhile.
        let _ = answer.send(outcome);
        if line == "down" {
            break;
        }
    }
    Ok(())
}

/// Reads commands from standard input. At the end of the input, it sends the command `down`.
pub fn read_input(requests: &Sender<Request>) {
    let requests = requests.clone();
    thread::spawn(move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        for line in lines.chain(["down".to_owned()]) {
            if ask(&requests, line).is_err() {
                break;
            }
        }
    });
}

/// Sends one command, and prints its output.
fn ask(requests: &Sender<Request>, line: String) -> Result<()> {
    let (answer, answers) = channel();
    requests.send(Request { line, answer })?;
    let outcome = answers.recv()?;
    let mut output = std::io::stdout().lock();
    output.write_all(outcome.stdout.as_bytes())?;
    output.write_all(outcome.stderr.as_bytes())?;
    Ok(output.flush()?)
}

fn command(runner: &mut Runner, line: &str) -> Result<Outcome> {
    let success = |stdout: String| Ok(Outcome { stdout, ..Outcome::default() });
    match line.split_once(' ') {
        None if line == "help" => success(format!("{HELP}\n")),
        None if line == "list" => success(list(runner.lab())?),
        Some(("list", "--json")) => success(list_json(runner.lab())?),
        Some(("run", file)) => run(runner.lab(), file.trim().as_ref()),
        Some(("on", rest)) => {
            let Some((host, words)) = rest.split_once(' ') else { bail!("on HOST COMMAND…") };
            runner.lab().exec(host, &["sh", "-c", words], "", COMMAND)
        }
        _ => {
            runner.step(&Step::parse(line)?)?;
            success("done\n".to_owned())
        }
    }
}

/// Runs a scenario in the running lab. The output is the report as JSON, and the status shows whether it passed.
fn run(lab: &mut Lab, file: &Path) -> Result<Outcome> {
    let scenario = Scenario::read(file)?;
    let report = Runner::new(lab).run(&scenario);
    let code = i32::from(!report.passed);
    let stdout = format!("{}\n", serde_json::to_string(&report)?);
    Ok(Outcome { code, stdout, ..Outcome::default() })
}

fn list(lab: &mut Lab) -> Result<String> {
    let mut text = String::new();
    for host in lab.hosts() {
        let power = lab.power(&host)?.as_str();
        let cuts = match lab.cuts_of(&host) {
            cuts if cuts.is_empty() => String::new(),
            cuts => format!("  cut: {}", cuts.join(", ")),
        };
        text += &format!("{host:<8} {power}{cuts}\n");
    }
    Ok(text)
}

fn list_json(lab: &mut Lab) -> Result<String> {
    let mut hosts = Vec::new();
    for host in lab.hosts() {
        let power = lab.power(&host)?.as_str();
        hosts.push(json!({ "host": host, "power": power, "cut": lab.cuts_of(&host) }));
    }
    let text = serde_json::to_string(&hosts).context("print the hosts")?;
    Ok(text + "\n")
}
