//! Checks that each command of each released program still has the arguments and options that its released help shows.
//! The current help may hide an option, provided that the program still accepts it.

use std::process::Command;

use crate::{Facts, assert_kept, decompress, program, stdout_of};

/// The lines of a help text that describe a subcommand, an argument or an option, each joined with its continuations.
fn entries(help: &str) -> Vec<String> {
    let (mut entries, mut is_command, mut is_open) = (Vec::<String>::new(), false, false);
    for line in help.lines() {
        let (text, indent) = (line.trim_start(), line.len() - line.trim_start().len());
        if indent == 0 {
            (is_command, is_open) = (line == "Commands:" || line.ends_with(" commands:"), false);
        } else if indent == 2 && (is_command || text.starts_with(['-', '<', '[']))
            || indent == 6 && text.starts_with("--")
        {
            entries.push(format!("{text} "));
            is_open = true;
        } else if let Some(entry) = entries.last_mut().filter(|_| is_open) {
            // In a help entry, the first two consecutive spaces separate the syntax, such as `-o, --output <FORMAT>`,
            // from the description. Add that separator if the entry has none yet.
            let gap = if entry.contains("  ") { "" } else { " " };
            entry.push_str(&format!("{gap}{text} "));
        }
    }
    entries
}

/// The text of a note such as `[default: 5]`.
fn note<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    Some(text.rsplit_once(&format!("[{key}: "))?.1.split_once(']')?.0)
}

fn facts(command: &str, help: &str) -> Facts {
    let (mut facts, mut position) = (Facts::new(), 0);
    for entry in entries(help) {
        let (head, text) = entry.split_once("  ").unwrap_or((entry.trim_end(), ""));
        let (names, value) = head.split_at(head.find(['<', '[']).unwrap_or(head.len()));
        let mut names =
            Vec::from_iter(names.split([',', ' ']).filter(|it| !it.is_empty()).map(String::from));
        if names.is_empty() {
            position += 1;
            names.push(format!("argument {position}"));
        }
        let listed = |key| note(text, key).into_iter().flat_map(|list| list.split(", "));
        names.extend(listed("alias").chain(listed("aliases")).map(String::from));
        // Drop the brackets, so that a required `<NAME>` that has become an optional `[NAME]` still compares as
        // unchanged.
        let mut details = vec![format!("takes `{}`", value.replace(['<', '>', '[', ']'], ""))];
        // An argument that can be repeated still takes a single value.
        let single = details[0].strip_suffix("...`").map(|it| format!("{it}`"));
        details.extend(single);
        // An option with an optional value after `=` still works as a switch.
        details.extend(value.starts_with("[=").then(|| "takes ``".to_owned()));
        details.extend(listed("possible values").map(|it| format!("accepts {it}")));
        details.extend(note(text, "env").map(|it| format!("reads {it}")));
        // A default of several words is a description rather than a value, so it is not compared.
        let default = note(text, "default").and_then(|it| it.split(';').next());
        details
            .extend(default.filter(|it| !it.contains(' ')).map(|it| format!("defaults to {it}")));
        for name in names {
            facts.extend(details.iter().map(|detail| format!("{command}: {name} {detail}")));
        }
    }
    facts
}

/// How many arguments, option values and choices between options the usage line requires.
fn required(help: &str) -> usize {
    let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap_or_default();
    let (mut depth, mut count) = (0, 0);
    for it in usage.chars() {
        count += usize::from(it == '<' && depth == 0);
        depth += i32::from(matches!(it, '<' | '[')) - i32::from(matches!(it, '>' | ']'));
    }
    count
}

/// Builds the command that asks a program of this build for its help.
fn help_command(command: &str) -> Command {
    let mut words = command.split(' ');
    let mut program = Command::new(program(words.next().unwrap()));
    program.args(words).arg("-h").env_clear();
    program
}

/// Builds help entries for the options of the earlier release that this build accepts but omits from its help.
///
/// Each such option is passed without a value. The program's error then names the option that it recognised, such as
/// `--ttl <TIME>`. An alias gets the help entry of the recognised option, so its value and default are compared too.
fn hidden_options(command: &str, released_help: &str, our_help: &str) -> String {
    let ours = entries(our_help);
    let hidden = |released: &String| {
        let name = released.split(' ').next().filter(|it| it.starts_with("--"))?;
        if ours.iter().any(|it| it.split(' ').next() == Some(name)) {
            return None;
        }
        let output = help_command(&format!("{command} {name}")).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        let (option, _) = error.split_once("a value is required for '")?.1.split_once('\'')?;
        let entry = ours.iter().find(|it| it.starts_with(option)).map_or(option, String::as_str);
        Some(format!("  {name} {}\n", entry.split_once(' ')?.1))
    };
    entries(released_help).iter().filter_map(hidden).collect()
}

#[test]
fn every_released_command_keeps_its_arguments() {
    assert_arguments_kept("8eba4d6d/help.txt.xz");
    assert_arguments_kept("6b261094/help.txt.xz");
}

fn assert_arguments_kept(help_file: &str) {
    let text = format!("\n{}", String::from_utf8(decompress(help_file)).unwrap());
    let (mut released, mut ours) = (Facts::new(), Facts::new());
    for (command, help) in text.split("\n$ ").filter_map(|section| section.split_once('\n')) {
        let our_help = String::from_utf8(stdout_of(&mut help_command(command))).unwrap();
        assert!(required(&our_help) <= required(help), "{command} requires more:\n{our_help}");
        released.extend(facts(command, help));
        ours.extend(facts(command, &our_help));
        ours.extend(facts(command, &hidden_options(command, help, &our_help)));
    }
    for example in [
        "bell node: maintenance takes ``",
        "bell backup restore: argument 1 takes `VM`",
        "bell backup restore: --at takes `TIME`",
        "bell backup restore: -o accepts json",
        "bellwether-vmm: --log defaults to warn",
    ] {
        assert!(released.contains(example), "{example}");
    }
    assert_kept(&released, &ours);
}
