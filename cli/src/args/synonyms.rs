//! Hidden aliases that are the same in every group of commands, such as `ls` for `list`.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

const SYNONYMS: [&[&str]; 2] = [&["list", "ls"], &["delete", "remove", "rm"]];

/// An alias that must not be added. It would stand for `bell vm disk remove`, which keeps the disk's data, but it reads
/// like `bell disk delete`, which destroys the data.
const MISLEADING: &str = "bell vm disk delete";

/// Adds the aliases to all commands below `parent`, whose command line is `path`.
///
/// Where two synonyms are different commands, as `delete` and `remove` are in `bell pool`, neither gets an alias.
pub fn add(parent: Command, path: &str) -> Command {
    let mut aliases = Vec::new();
    for words in SYNONYMS {
        let is_named = |it: &&Command| words.iter().any(|word| has_name(it, word));
        let named: Vec<&Command> = parent.get_subcommands().filter(is_named).collect();
        let [command] = named[..] else { continue };
        for &word in words {
            if !has_name(command, word) && format!("{path} {word}") != MISLEADING {
                aliases.push((command.get_name().to_owned(), word));
            }
        }
    }
    parent.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let own = aliases.iter().filter(|(owner, _)| *owner == name).map(|(_, word)| *word);
        add(command.aliases(own), &format!("{path} {name}"))
    })
}

/// Suggests `delete` as well as `remove` for `rm`, which is unknown only where those are different commands.
pub fn with_both_removals(mut error: clap::Error) -> clap::Error {
    let has = |kind, word: &str| error.get(kind).is_some_and(|it| it.to_string() == word);
    if has(ContextKind::InvalidSubcommand, "rm") && has(ContextKind::SuggestedSubcommand, "remove")
    {
        let both = ContextValue::Strings(vec!["delete".into(), "remove".into()]);
        error.insert(ContextKind::SuggestedSubcommand, both);
    }
    error
}

fn has_name(command: &Command, word: &str) -> bool {
    command.get_name() == word || command.get_all_aliases().any(|alias| alias == word)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::args::Cli;

    /// Collects the command lines in which a synonym is not an alias of its usual command.
    fn exceptions(parent: &Command, path: &str, found: &mut Vec<String>) {
        let name_of = |word: &str| parent.find_subcommand(word).map(Command::get_name);
        for (word, synonym) in [
            ("list", "ls"),
            ("delete", "rm"),
            ("delete", "remove"),
            ("remove", "rm"),
            ("remove", "delete"),
        ] {
            if name_of(word).is_some() && name_of(synonym) != name_of(word) {
                found.push(format!("{path} {synonym}"));
            }
        }
        for command in parent.get_subcommands() {
            exceptions(command, &format!("{path} {}", command.get_name()), found);
        }
    }

    #[test]
    fn synonyms_work_wherever_they_mean_the_same() {
        let mut found = Vec::new();
        exceptions(&Cli::command(), "bell", &mut found);
        found.sort();
        found.dedup();
        assert_eq!(
            found,
            ["bell pool delete", "bell pool remove", "bell pool rm", "bell vm disk delete"]
        );
        for line in ["bell vm ls", "bell replication ls", "bell backup repository rm nas"] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
        assert!(Cli::try_parse_from(["bell", "pool", "rm", "dev"]).is_err());
    }

    #[test]
    fn pool_rm_suggests_both_removals() {
        let error = Cli::try_parse_from(["bell", "pool", "rm", "dev"]).err().unwrap();
        let text = with_both_removals(error).to_string();
        assert!(text.contains("'delete', 'remove'"), "{text}");
    }
}
