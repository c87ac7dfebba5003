//! `--yes` for the removals that ask no question, so that a script can pass it to every removal.

use clap::{Arg, ArgAction, Command};

const REMOVALS: [&str; 5] = ["delete", "remove", "revoke", "prune", "end-test"];

/// Adds `--yes` to each subcommand below `parent` that removes something and does not have that option yet.
pub fn accept_yes(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        let has_yes = command.get_arguments().any(|it| it.get_long() == Some("yes"));
        if has_yes || !REMOVALS.contains(&command.get_name()) {
            return accept_yes(command);
        }
        let yes = Arg::new("yes").short('y').long("yes").action(ArgAction::SetTrue);
        command.arg(yes.help("Has no effect: this command does not ask for confirmation"))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::Cli;

    #[test]
    fn yes_changes_nothing_for_a_removal_that_does_not_ask() {
        let parse =
            |line: &str| format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap().command);
        for removal in [
            "backup policy rm nightly",
            "backup prune --keep-last 3",
            "backup repo remove nas",
            "context remove lab",
            "dr end-test shop-1",
            "dr plan delete shop",
            "network delete lan",
            "network forward remove lan 8080",
            "notify remove mail",
            "pool remove dev web",
            "role delete auditor",
            "storage remove fast",
            "token revoke ci",
            "vm disk remove web data",
            "vm nic remove web 02:00:5e:10:00:01",
        ] {
            for yes in ["-y", "--yes"] {
                assert_eq!(
                    parse(&format!("bell {removal} {yes}")),
                    parse(&format!("bell {removal}"))
                );
            }
        }
        assert!(Cli::try_parse_from(["bell", "vm", "list", "-y"]).is_err());
    }
}
