//! Formats log lines so that one event is always one line.
//!
//! Messages and fields carry paths, reasons and output of other programs. Without escaping, a line
//! break in one of them would forge a log entry, and an escape sequence would reach the terminal.
#![forbid(unsafe_code)]

mod recent;

pub use recent::{Stderr, recent};

use std::fmt;

use bellwether_types::text::Escaped;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

/// The default field format of `tracing-subscriber`, with control characters escaped in every value.
///
/// Install it with `tracing_subscriber::fmt().fmt_fields(EscapedFields)`.
#[derive(Clone, Copy, Debug)]
pub struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut visitor = EscapingVisitor(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct EscapingVisitor<'writer>(DefaultVisitor<'writer>);

impl Visit for EscapingVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.record_debug(field, &format_args!("{value}")),
            _ => self.record_debug(field, &value),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.record_debug(field, &format_args!("{}", Escaped(format_args!("{value:?}"))));
    }
}

/// Makes a panic abort the process in every build, as it does in a release build. A test then cannot pass despite an
/// unnoticed panic.
pub fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn user_text_cannot_forge_a_log_line() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .without_time()
            .fmt_fields(EscapedFields)
            .with_writer(Arc::new(log.reopen().unwrap()))
            .finish();
        let path = "/a\nERROR \x1b[2J";
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::info_span!("vm", %path).entered();
            tracing::warn!(%path, epoch = 7, name = "web", "cannot open {path}");
        });
        let path = r"/a\nERROR \u001b[2J";
        assert_eq!(
            std::fs::read_to_string(log.path()).unwrap(),
            format!(
                " WARN vm{{path={path}}}: bellwether_log::tests: cannot open {path} path={path} \
                 epoch=7 name=\"web\"\n"
            )
        );
    }
}
