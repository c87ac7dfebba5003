//! The Bellwether fencer.
#![forbid(unsafe_code)]
// Two commands print for the operator; the fencer itself logs through `journal`.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::ExitCode;

use anyhow::Context;
use bellwether_fencer::cli::{Cli, Command, Report};
use bellwether_fencer::config::FencerConfig;
use bellwether_fencer::control;
use bellwether_fencer::device::{Watchdog, look_up};
use bellwether_fencer::facts::Facts;
use bellwether_fencer::fencer::{Fencer, enter_real_time};
use bellwether_fencer::journal::{Level, log};
use bellwether_types::text::Escaped;
use clap::Parser;
use serde_json::{Value, json};

fn main() -> ExitCode {
    bellwether_manual::print_if_asked::<Cli>();
    let result = match Cli::parse().command {
        Command::Run(args) => load(&args.config).and_then(|config| run(&config)),
        Command::Check(args) => load(&args.config.config).map(|config| check(&config, &args)),
        Command::Status(args) => load(&args.config.config).and_then(|it| status(&it, &args)),
        Command::Drill { config, .. } => load(&config.config).and_then(|config| drill(&config)),
        Command::Stop(args) => load(&args.config)
            .and_then(|config| control::stop(&config.directory()).map_err(Into::into)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bellwether-fencer: {}", Escaped(format_args!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

fn load(path: &std::path::Path) -> anyhow::Result<FencerConfig> {
    Ok(FencerConfig::load(path)?)
}

fn run(config: &FencerConfig) -> anyhow::Result<()> {
    let mut fencer = Fencer::prepare(config)?;
    let real_time = enter_real_time(config.priority);
    if config.watchdog {
        // Tell systemd that the fencer is ready before waiting for permission to pet the watchdog. That permission may
        // have to come through the agent, and systemd starts the agent only after the notification.
        if !fencer.await_leave(notify_ready)? {
            return Ok(());
        }
        let device = &config.watchdog_device;
        fencer.arm(Watchdog::arm(device, config.watchdog_s, config.software_watchdog)?);
    }
    if let Err(error) = fencer.publish(config, real_time) {
        // Exit only if no earlier fencer's status file remains for the cluster to rely on, and the watchdog can be
        // disarmed. If the watchdog stayed armed, each restart of the fencer would pet it without supervising any VMM.
        if !fencer.is_believed() && fencer.disarm() {
            return Err(error.into());
        }
        log(
            Level::Error,
            format_args!(
                "cannot publish the status; the previous fencer's status stays in effect: {error}"
            ),
        );
    }
    notify_ready();
    Ok(fencer.run()?)
}

fn drill(config: &FencerConfig) -> anyhow::Result<()> {
    control::drill(&config.runtime_dir, |period_ms| {
        eprintln!(
            "drill started: the watchdog should reset this host within {} s",
            period_ms / 1000
        );
    })?;
    Ok(())
}

/// Tells systemd that the fencer is ready. A failure is only logged: at worst systemd times out and starts another
/// fencer.
fn notify_ready() {
    if let Err(error) = notify_systemd() {
        log(Level::Error, format_args!("cannot notify systemd that the fencer is ready: {error}"));
    }
}

/// Sends `READY=1`, as sd_notify(3) does.
fn notify_systemd() -> std::io::Result<()> {
    let Some(place) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match place.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&place)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
}

fn check(config: &FencerConfig, args: &Report) {
    let real_time = enter_real_time(config.priority);
    let device = config.watchdog_device.display().to_string();
    let (identity, nowayout, problem) = match look_up(&config.watchdog_device) {
        Ok(found) => (found.identity, found.nowayout, None),
        Err(error) => (None, None, Some(error.to_string())),
    };
    print(
        args.json,
        &json!({
            "watchdog": config.watchdog, "device": device, "identity": identity, "nowayout": nowayout,
            "problem": problem, "realtime": real_time.realtime, "locked": real_time.locked,
        }),
    );
}

fn status(config: &FencerConfig, args: &Report) -> anyhow::Result<()> {
    let directory = config.directory();
    let facts = Facts::read(&directory).with_context(|| format!("read {}", directory.display()))?;
    let facts =
        facts.with_context(|| format!("no fencer is running in {}", directory.display()))?;
    let (watchdog_ms, pet_ms, reason) = match facts.proof() {
        Ok(bound) => (Some(bound.watchdog_ms), Some(bound.pet_ms), None),
        Err(reason) => (None, None, Some(reason.to_string())),
    };
    let mut report = serde_json::to_value(&facts)?;
    report["proof"] = json!({ "watchdog_ms": watchdog_ms, "pet_ms": pet_ms, "reason": reason });
    print(args.json, &report);
    Ok(())
}

/// Prints JSON, or one line per key.
fn print(as_json: bool, report: &Value) {
    match report.as_object() {
        Some(keys) if !as_json => keys.iter().for_each(|(key, value)| println!("{key:<14}{value}")),
        _ => println!("{report}"),
    }
}
