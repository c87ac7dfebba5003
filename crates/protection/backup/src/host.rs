//! The host files that a repository needs. A jailed process cannot read them, so it calls [`preload`] before it enters
//! the jail.

use std::sync::OnceLock;

use jiff::tz::TimeZone;

/// The directory that lists the host's processes. Garbage collection reads it to see which writers have exited.
pub const PROCESSES: &str = "/proc";

static PRELOADED: OnceLock<Preloaded> = OnceLock::new();

struct Preloaded {
    pid_namespace: Option<String>,
    time_zone: Option<(String, TimeZone)>,
}

/// Caches the PID namespace and one time zone for use in the jail. `pid_namespace` is the result of [`pid_namespace`]
/// outside the jail. Only the first call has an effect.
pub fn preload(pid_namespace: Option<String>, zone_name: Option<String>) {
    let time_zone = zone_name.and_then(|name| time_zone(&name).map(|zone| (name, zone)));
    PRELOADED.get_or_init(|| Preloaded { pid_namespace, time_zone });
}

/// An identifier for the PID namespace that [`PROCESSES`] shows. It is unique across hosts and reboots.
pub fn pid_namespace() -> Option<String> {
    if let Some(preloaded) = PRELOADED.get() {
        return preloaded.pid_namespace.clone();
    }
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

/// Whether the process has exited. Returns false if that cannot be determined.
pub(crate) fn has_exited(pid: &str) -> bool {
    let processes = bellwether_broker::fs::read_dir(PROCESSES);
    processes.is_ok_and(|all| all.iter().all(|entry| entry.name != pid))
}

pub(crate) fn time_zone(name: &str) -> Option<TimeZone> {
    match PRELOADED.get().and_then(|it| it.time_zone.as_ref()) {
        Some((known, zone)) if known == name => Some(zone.clone()),
        _ => TimeZone::get(name).ok(),
    }
}
