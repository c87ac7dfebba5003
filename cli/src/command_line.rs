//! Parses the command line, and repeats parts of it in errors and remedies.

use bellwether_types::text::{excerpt, shell_word};
use clap::Parser;
use clap::error::{ContextKind, ContextValue};

use crate::args::{Cli, Global, synonyms};

/// Parses the arguments of this process, or exits with clap's error or help.
pub fn parse() -> Cli {
    bellwether_manual::print_if_asked::<Cli>();
    Cli::try_parse()
        .unwrap_or_else(|error| with_excerpts(synonyms::with_both_removals(error)).exit())
}

/// Shortens and escapes the bad argument in clap's error. clap itself would quote it in full, unescaped.
fn with_excerpts(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(value)) = error.get(kind) else { continue };
        let short = excerpt(value);
        if short != *value {
            error.insert(kind, ContextValue::String(short));
            // Remove clap's suggestions, because they would repeat the bad argument in full, unescaped.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// The options that chose the cluster, each followed by a space.
///
/// Without them, a suggested command would act on the cluster of the current context instead.
pub fn cluster_options(global: &Global) -> String {
    let from_environment = std::env::var_os("BELLWETHER_CONFIG");
    let is_given =
        |path: &&std::path::PathBuf| Some(path.as_os_str()) != from_environment.as_deref();
    let config = global.config.as_ref().filter(is_given);
    let config = config.map(|path| format!("--config {} ", shell_word(path)));
    let context = global.context.as_ref().map(|name| format!("--context {} ", shell_word(name)));
    config.into_iter().chain(context).collect()
}
