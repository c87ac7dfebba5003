//! The error codes of the REST API. Clients rely on them, so none is ever renamed.

macro_rules! codes {
    ($($variant:ident $name:literal $status:literal $remedy:literal,)*) => {
        /// The kind of a REST error.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ErrorCode { $($variant),* }

        impl ErrorCode {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The value of `error.code`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The HTTP status.
            pub const fn status(self) -> u16 {
                match self { $(Self::$variant => $status),* }
            }

            /// The default remedy, for an error that has none of its own.
            pub const fn remedy(self) -> &'static str {
                match self { $(Self::$variant => $remedy),* }
            }
        }
    };
}

codes! {
    InvalidArgument "invalid_argument" 400 "correct that, and try again",
    OutOfRange "out_of_range" 400 "choose a value within the range",
    Unauthenticated "unauthenticated" 401 "log in, or send an API token as `Authorization: Bearer TOKEN`",
    PermissionDenied "permission_denied" 403 "ask an administrator for a role with this permission",
    Csrf "csrf" 403 "send `X-Bellwether-Csrf: 1` from the console's own origin, or use an API token",
    NotFound "not_found" 404 "check the name and the path",
    MethodNotAllowed "method_not_allowed" 405 "use one of the methods in the `Allow` header",
    RequestTimeout "request_timeout" 408 "send the request again, without pauses",
    AlreadyExists "already_exists" 409 "choose another name, or use what exists",
    FailedPrecondition "failed_precondition" 409 "check the current state and the running tasks",
    Aborted "aborted" 409 "check the current state, and try again",
    ResourceExhausted "resource_exhausted" 409 "free some capacity, or ask for less",
    EtagMismatch "etag_mismatch" 412 "get the resource again, and repeat the change with its new ETag",
    TooLarge "too_large" 413 "send a smaller request",
    UnsupportedMediaType "unsupported_media_type" 415 "send `Content-Type: application/json`",
    UpgradeRequired "upgrade_required" 426 "connect with a WebSocket client, over HTTP/1.1",
    RateLimited "rate_limited" 429 "wait a moment, and try again",
    Internal "internal" 500 "see the controller's log",
    DataLoss "data_loss" 500 "stored data is damaged, so use another copy",
    Unimplemented "unimplemented" 501 "upgrade all controllers",
    NoQuorum "no_quorum" 503 "nothing was done, so try again when the controllers have elected a leader, which needs a majority of them",
    Unavailable "unavailable" 503 "check the nodes and the tasks, and try again",
    OutcomeUnknown "outcome_unknown" 504 "check the current state and the tasks before you try again",
}

impl ErrorCode {
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

/// Splits an error message of the form `CAUSE` or `CAUSE; REMEDY` into those parts. Use it for errors that have no
/// [`crate::REMEDY_HEADER`]. A semicolon between backticks belongs to a quoted value.
///
/// This only lays out text for people. Error codes, HTTP statuses and exit codes never depend on it.
pub fn split_remedy(text: &str) -> (&str, Option<&str>) {
    let is_quoted =
        |at: usize| text[..at].matches('`').count() % 2 == 1 && text[at..].contains('`');
    match text.match_indices("; ").find(|(at, _)| !is_quoted(*at)) {
        Some((at, separator)) => (&text[..at], Some(&text[at + separator.len()..])),
        None => (text, None),
    }
}
