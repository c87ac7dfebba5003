//! The names of the commands that a host offers for maintenance.

use crate::text::excerpt;

const NAME_LEN_MAX: usize = 64;

/// Validates the name of a command.
pub fn check_command_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if (1..=NAME_LEN_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "`{}` is not the name of a command: a name has 1 to {NAME_LEN_MAX} letters, digits, hyphens and \
         underscores, and stands for a table [commands.NAME] in agent.toml",
        excerpt(name)
    ))
}
