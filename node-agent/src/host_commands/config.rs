//! The maintenance commands in `agent.toml`.

use bellwether_types::host_command::check_command_name;
use serde::Deserialize;

use crate::config::AgentConfig;

const COMMANDS_MAX: usize = 64;
const TIMEOUT_S: u64 = 3_600;
const TIMEOUT_S_MAX: u64 = 86_400;

/// A table `[commands.NAME]`.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommandConfig {
    /// The program and its arguments. No shell reads them.
    pub argv: Vec<String>,
    #[serde(default = "default_timeout_s")]
    pub timeout_s: u64,
}

const fn default_timeout_s() -> u64 {
    TIMEOUT_S
}

/// An invalid value in `commands` or `reboot_command`.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidCommand {
    #[error("`{setting}` must list a program and its arguments, without NUL characters")]
    Argv { setting: String },
    #[error("`commands` may have at most {COMMANDS_MAX} entries")]
    TooMany,
    /// The text is that of [`check_command_name`].
    #[error("{0}")]
    Name(String),
    #[error("`commands.{name}.timeout_s` must be from 1 to {TIMEOUT_S_MAX}")]
    Timeout { name: String },
}

/// Validates `commands` and `reboot_command` in the agent's configuration.
pub fn check(config: &AgentConfig) -> Result<(), InvalidCommand> {
    if config.reboot_command.as_deref().is_some_and(|argv| !is_argv(argv)) {
        return Err(InvalidCommand::Argv { setting: "reboot_command".into() });
    }
    if config.commands.len() > COMMANDS_MAX {
        return Err(InvalidCommand::TooMany);
    }
    for (name, command) in &config.commands {
        check_command_name(name).map_err(InvalidCommand::Name)?;
        if !is_argv(&command.argv) {
            return Err(InvalidCommand::Argv { setting: format!("commands.{name}.argv") });
        }
        if !(1..=TIMEOUT_S_MAX).contains(&command.timeout_s) {
            return Err(InvalidCommand::Timeout { name: name.clone() });
        }
    }
    Ok(())
}

fn is_argv(argv: &[String]) -> bool {
    argv.first().is_some_and(|it| !it.is_empty()) && !argv.iter().any(|it| it.contains('\0'))
}

/// Returns the command that reboots the host. The default command applies only if the node is a whole host: its agent
/// runs as the packaged unit, and uses the kernel's boot ID. So a node of a demo or a test cannot reboot the machine
/// that it shares.
pub(super) fn reboot_command(config: &AgentConfig, is_unit: bool) -> Option<CommandConfig> {
    let is_host = is_unit && config.boot_id_path == AgentConfig::default().boot_id_path;
    let argv = match &config.reboot_command {
        Some(argv) => argv.clone(),
        None if is_host => vec!["systemctl".into(), "reboot".into()],
        None => return None,
    };
    Some(CommandConfig { argv, timeout_s: TIMEOUT_S })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> AgentConfig {
        bellwether_input::from_toml(text).unwrap()
    }

    #[test]
    fn default_reboot_command_applies_only_to_the_packaged_unit_with_the_real_boot_id() {
        let argv =
            |text, is_unit| reboot_command(&parse(text), is_unit).map(|it| it.argv.join(" "));
        assert_eq!(argv("", true).as_deref(), Some("systemctl reboot"));
        assert_eq!(argv("", false), None);
        assert_eq!(argv("boot_id_path = \"/tmp/boot\"", true), None);
        assert_eq!(argv("reboot_command = [\"true\"]", false).as_deref(), Some("true"));
    }

    #[test]
    fn host_command_config_errors_name_the_invalid_setting() {
        assert_eq!(check(&parse("[commands.up-1]\nargv = [\"true\"]")), Ok(()));
        for (text, part) in [
            ("reboot_command = []", "reboot_command"),
            ("[commands.up]\nargv = [\"\"]", "commands.up.argv"),
            ("[commands.up]\nargv = [\"true\"]\ntimeout_s = 0", "commands.up.timeout_s"),
            ("[commands.\"a b\"]\nargv = [\"true\"]", "`a b`"),
        ] {
            let refused = check(&parse(text)).unwrap_err().to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }
}
