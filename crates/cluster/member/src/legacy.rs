//! Interprets errors that peers describe only in their message text. Nothing else in this crate parses a message.

use tonic::{Code, Status};

pub(crate) const LOST: &str = "the connection was closed unexpectedly";

/// Whether an error message says that a storage is full, for errors that lack the code `RESOURCE_EXHAUSTED`. The OS
/// errors 28 and 122 are Linux's `ENOSPC` and `EDQUOT`.
pub fn reports_full_storage(message: &str) -> bool {
    let phrases = ["(os error 28)", "(os error 122)", "No space left: the last "];
    phrases.iter().any(|it| message.contains(it))
}

/// The message of a peer's reply, with tonic's transport errors reworded. A reply can contain such an error if the peer
/// forwarded the call and its own connection failed.
pub(crate) fn without_transport_terms(status: &Status) -> String {
    const TERMS: [&str; 3] =
        ["h2 protocol error", "error reading a body from connection", "transport error"];
    let message = status.message();
    // Do not reword errors with these codes. They never come from a broken connection, and they quote the caller's own
    // input, which could contain one of `TERMS`.
    let is_echo = matches!(
        status.code(),
        Code::NotFound | Code::AlreadyExists | Code::InvalidArgument | Code::PermissionDenied
    );
    if is_echo {
        return message.into();
    }
    let start = TERMS.iter().filter_map(|it| message.find(it)).min();
    start.map_or_else(|| message.into(), |start| format!("{}{LOST}", &message[..start]))
}

/// Rewords the error that rustls reports when a peer's process ends. That error mentions a missing `close_notify` and
/// links to the rustls manual. It is matched by text, because HTTP/2 keeps only the text.
pub(crate) fn without_tls_terms(text: String) -> String {
    if text.contains("close_notify") { LOST.into() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason_of;

    #[test]
    fn error_text_inside_a_vm_or_file_name_does_not_change_the_classification() {
        let unknown = Status::not_found("there is no VM `transport error`");
        assert_eq!(reason_of(&unknown), unknown.message());
        assert!(!reports_full_storage("open `/No space left`: Permission denied (os error 13)"));
        assert!(reports_full_storage(&std::io::Error::from_raw_os_error(122).to_string()));
    }
}
