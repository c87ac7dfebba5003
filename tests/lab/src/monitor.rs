//! A machine's QEMU monitor. It reports when the watchdog fired and when the machine was reset, even if the host
//! itself cannot.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use bellwether_test_support::wait::retry_every;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::timeline::Timeline;

/// The timeout for connecting. A machine normally opens its monitor within milliseconds after it is switched on.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The interval between attempts to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(20);

/// The events from one machine's monitor, across all its power cycles.
#[derive(Clone, Default)]
pub struct Monitor {
    fired: Arc<Mutex<Vec<Duration>>>,
    /// The QMP connection to the most recently started QEMU.
    orders: Arc<Mutex<Option<UnixStream>>>,
}

impl Monitor {
    /// Connects to the QMP socket of a machine that was just switched on. A thread then records the machine's events
    /// until it is switched off.
    pub fn follow(&self, host: &str, socket: &Path, timeline: &Timeline) -> Result<()> {
        let mut stream = connect(socket)?;
        stream.write_all(b"{\"execute\":\"qmp_capabilities\"}\n").context("talk to QEMU")?;
        *self.orders.lock() = Some(stream.try_clone()?);
        let (own, host, timeline) = (self.clone(), host.to_owned(), timeline.clone());
        thread::spawn(move || {
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                own.take(&host, &line, &timeline);
            }
        });
        Ok(())
    }

    fn take(&self, host: &str, line: &str, timeline: &Timeline) {
        let Ok(message) = serde_json::from_str::<Value>(line) else { return };
        match message["event"].as_str() {
            Some("WATCHDOG") => {
                timeline.note(host, "machine: its watchdog fires");
                let mut fired = self.fired.lock();
                fired.push(timeline.now());
            }
            Some("RESET") => timeline.note(host, "machine: reset"),
            _ => {}
        }
    }

    /// Sets whether the machine is reset when its watchdog fires. Otherwise only the event is reported.
    pub fn set_watchdog_resets(&self, resets: bool) -> Result<()> {
        let action = if resets { "reset" } else { "none" };
        let order = json!({ "execute": "set-action", "arguments": { "watchdog": action } });
        let mut orders = self.orders.lock();
        let stream = orders.as_mut().context("the machine was never powered on")?;
        writeln!(stream, "{order}").context("talk to QEMU")
    }

    /// The times at which the machine's watchdog has fired, by the lab's clock.
    pub fn fired(&self) -> Vec<Duration> {
        self.fired.lock().clone()
    }
}

fn connect(socket: &Path) -> Result<UnixStream> {
    let what = format!("connect to {}", socket.display());
    retry_every(CONNECT_PAUSE, &what, CONNECT_MAX, || Ok(Some(UnixStream::connect(socket)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_watchdog_events_count_as_fired() {
        let path = std::env::temp_dir().join(format!("bw-monitor-{}", uuid::Uuid::new_v4()));
        let timeline = Timeline::create(&path).unwrap();
        let monitor = Monitor::default();
        for line in [
            r#"{"QMP": {"version": {}}}"#,
            r#"{"return": {}}"#,
            r#"{"timestamp": {}, "event": "RESET", "data": {"guest": true}}"#,
            r#"{"timestamp": {}, "event": "WATCHDOG", "data": {"action": "reset"}}"#,
        ] {
            monitor.take("node1", line, &timeline);
        }
        assert_eq!(monitor.fired().len(), 1);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("machine: reset") && text.contains("watchdog fires"), "{text}");
        std::fs::remove_file(path).unwrap();
    }
}
