//! The files that every member adds to a support bundle.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Value;

pub const HIDDEN: &str = "(hidden)";
/// The settings that can hold credentials.
const SECRET_KEYS: [&str; 3] = ["argv", "reboot_command", "proxy"];
const HOST_FILES: [&str; 6] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/sys/kernel/mm/transparent_hugepage/shmem_enabled",
];

/// This process's version and recent log, its settings file without secrets, and facts about its host.
pub fn files(settings: Option<&Path>) -> BTreeMap<String, String> {
    let read =
        |path: &str| std::fs::read_to_string(path).unwrap_or_else(|error| format!("{error}\n"));
    let mut host = format!("Bellwether {}\n", env!("CARGO_PKG_VERSION"));
    host.extend(HOST_FILES.map(|path| format!("\n# {path}\n{}", read(path))));
    host.extend(["\n# The first CPU\n", read("/proc/cpuinfo").split("\n\n").next().unwrap_or("")]);
    let settings = settings.and_then(|path| bellwether_input::read_text(path).ok());
    let settings = settings.map(|text| ("settings.toml", without_secrets(&text)));
    let all =
        [("host.txt", host), ("recent.log", bellwether_log::recent())].into_iter().chain(settings);
    all.map(|(name, text)| (name.to_owned(), text)).collect()
}

/// Comments are left out too, because they can hold earlier passwords.
fn without_secrets(text: &str) -> String {
    fn hide(table: &mut toml::Table) {
        for (key, value) in table.iter_mut() {
            match value {
                _ if SECRET_KEYS.contains(&key.as_str()) => *value = HIDDEN.into(),
                Value::Table(inner) => hide(inner),
                _ => {}
            }
        }
    }
    let Ok(mut table) = text.parse::<toml::Table>() else {
        return "# The file is not valid TOML.\n".into();
    };
    hide(&mut table);
    table.to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_lose_their_commands_proxies_and_comments() {
        let text = "jail = false # hunter2\n[commands.update]\nargv = ['x', 'hunter2']\n[proxy]\nurl = 'me:hunter2@p'";
        let shown = super::without_secrets(text);
        assert!(
            shown.contains("jail = false")
                && shown.contains("update")
                && !shown.contains("hunter2"),
            "{shown}"
        );
        assert!(!super::without_secrets("hunter2 =").contains("hunter2"));
    }
}
