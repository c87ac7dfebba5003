//! The headings under which `bell --help` lists the commands. clap itself has only one heading for them all.

use clap::Command;

const HEADINGS: [(&str, &[&str]); 8] = [
    ("Setup commands", &["setup", "join", "demo"]),
    ("Cluster commands", &["status", "cluster", "node", "storage", "network"]),
    ("VM commands", &["vm", "disk", "image", "apply"]),
    ("Backup and recovery commands", &["protection", "backup", "site", "replication", "dr"]),
    ("Monitoring commands", &["incident", "task", "event", "notify", "audit", "support-bundle"]),
    ("Planning commands", &["what-if", "explain", "simulate"]),
    ("Access commands", &["user", "role", "token", "certificate", "directory", "pool"]),
    ("Client commands", &["login", "logout", "whoami", "context", "completions", "help"]),
];

/// clap does not wrap the text of a template, so the list is made to fit a narrow terminal.
const LINE_WIDTH: usize = 80;
/// The width of the longest name.
const NAME_WIDTH: usize = 14;
const DESCRIPTION_COLUMN: usize = NAME_WIDTH + 4;

/// Replaces the list of commands in the help of `bell`.
pub fn add(bell: Command) -> Command {
    let header = bell.get_styles().get_header();
    let literal = bell.get_styles().get_literal();
    // Create the `help` command here, because clap adds its own only later.
    let help = Command::new("help").about("Print this message or the help of a command");
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in HEADINGS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for &name in names {
            let text = description(bell.find_subcommand(name).unwrap_or(&help));
            template.push_str(&format!("  {literal}{name:NAME_WIDTH$}{literal:#}  {text}\n"));
        }
    }
    template.push_str(&format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}"));
    bell.help_template(template)
}

/// A command's summary and aliases, wrapped for the second column.
fn description(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let aliases = command.get_visible_aliases().map(|alias| format!("[alias: {alias}]"));
    let mut lines: Vec<String> = Vec::new();
    for word in about.split_whitespace().map(str::to_owned).chain(aliases) {
        match lines.last_mut() {
            Some(line) if DESCRIPTION_COLUMN + line.len() + word.len() < LINE_WIDTH => {
                line.push(' ');
                line.push_str(&word);
            }
            _ => lines.push(word),
        }
    }
    lines.join(&format!("\n{}", " ".repeat(DESCRIPTION_COLUMN)))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn every_visible_command_is_under_exactly_one_heading() {
        let mut bell = Cli::command();
        let help = bell.render_help().to_string();
        let mut listed: Vec<&str> = Vec::new();
        for section in help.split("\n\n").filter(|it| it.contains(" commands:\n")) {
            assert!(section.lines().all(|line| line.len() <= LINE_WIDTH), "{section}");
            let entries = section.lines().skip(1).filter(|line| !line.starts_with("   "));
            listed.extend(entries.filter_map(|line| line.split_whitespace().next()));
        }
        let visible = bell.get_subcommands().filter(|it| !it.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        listed.sort_unstable();
        visible.sort_unstable();
        assert_eq!(listed, visible, "{help}");
        assert!(visible.iter().all(|name| name.len() <= NAME_WIDTH));
        assert!(help.contains("[alias: host]") && help.contains("--context <NAME>"), "{help}");
    }
}
