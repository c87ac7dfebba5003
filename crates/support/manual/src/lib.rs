//! Manual pages from the same definitions as `--help`. `cargo xtask package` asks each program for its own.
#![forbid(unsafe_code)]

use std::ffi::OsString;
use std::io::{self, Write};

use clap::{Command, CommandFactory};
use clap_mangen::Man;

/// If the arguments are `--manual-page SECTION DATE`, prints the page and ends the process.
pub fn print_if_asked<Cli: CommandFactory>() {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let [flag, section, date] = &arguments[..]
        && flag == "--manual-page"
    {
        let page = page(Cli::command(), &section.to_string_lossy(), &date.to_string_lossy());
        let printed = page.and_then(|page| io::stdout().write_all(page.as_bytes()));
        std::process::exit(i32::from(printed.is_err()));
    }
}

/// One page for the program and all its subcommands.
fn page(command: Command, section: &str, date: &str) -> io::Result<String> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let title = command.get_name().to_uppercase();
    let man =
        Man::new(command.clone()).title(title).section(section).date(date).manual("Bellwether");
    let mut head = Vec::new();
    man.render_title(&mut head)?;
    man.render_name_section(&mut head)?;
    let mut page = String::from_utf8_lossy(&head).into_owned() + &sections(&command)?;
    add_subcommands(&command, &mut page)?;
    Ok(page + ".SH SEE ALSO\n/usr/share/doc/bellwether/howto/install.md\n")
}

fn add_subcommands(parent: &Command, page: &mut String) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_bin_name().unwrap_or(command.get_name()).replace('-', "\\-");
        // The options that all subcommands share are listed once, at the top.
        let own =
            command.clone().mut_args(|it| if it.is_global_set() { it.hide(true) } else { it });
        page.push_str(&format!(".SH \"{name}\"\n{}", sections(&own)?.replace("\n.SH ", "\n.SS ")));
        add_subcommands(command, page)?;
    }
    Ok(())
}

fn sections(command: &Command) -> io::Result<String> {
    let (man, mut text) = (Man::new(command.clone()), Vec::new());
    man.render_synopsis_section(&mut text)?;
    man.render_description_section(&mut text)?;
    man.render_options_section(&mut text)?;
    if command.get_after_long_help().or(command.get_after_help()).is_some() {
        man.render_extra_section(&mut text)?;
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// A Markdown page with the `--help` of a program and of all its subcommands.
pub fn markdown(command: Command) -> String {
    let mut command = command.disable_help_subcommand(true).term_width(100);
    command.build();
    let name = command.get_name().to_owned();
    let mut page = format!("# {name} command reference\n\nGenerated from `{name} --help`.\n");
    add_help(command, &mut page);
    page
}

fn add_help(mut command: Command, page: &mut String) {
    let name = command.get_bin_name().unwrap_or(command.get_name()).to_owned();
    let is_top = !name.contains(' ');
    // Skip a command group's help, which only lists the sections that follow.
    if is_top || !command.has_subcommands() {
        let about = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
        command = command.about(about).mut_args(|it| {
            let is_shared = it.is_global_set() || it.get_id() == "help";
            let help = it.get_long_help().or(it.get_help()).cloned().unwrap_or_default();
            if is_shared && !is_top { it.hide(true) } else { it.help(help).hide_env_values(true) }
        });
        let help = command.render_help().to_string();
        let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
        page.push_str(&format!("\n## {name}\n\n```text\n{}\n```\n", lines.join("\n")));
    }
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        add_help(child.clone(), page);
    }
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn a_page_has_every_visible_subcommand_and_shared_options_once() {
        let create = Command::new("create").about(".toml files").after_help("  it vm create web");
        let program = Command::new("it")
            .about("Does it")
            .arg(Arg::new("output").long("output").global(true).help("Shared by all"))
            .subcommand(Command::new("vm").subcommand(create))
            .subcommand(Command::new("secret").hide(true));
        let page = page(program, "8", "2026-01-02").unwrap();
        for part in
            [".TH IT 8 2026-01-02", ".SH \"it vm create\"", "\\&.toml", "\n  it vm create web"]
        {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert_eq!(page.matches("Shared by all").count(), 1, "{page}");
        assert!(!page.contains("secret") && !page.contains("it help"), "{page}");
    }
}
