//! The error of every feature, and its conversion to and from a gRPC status (ADR 0065).

use std::fmt;
use std::time::Duration;

use bellwether_core::Rejection;
use bellwether_member::CallFailure;
use bellwether_proto::{ConvertError, REMOVED_KEY};
use bellwether_schema::{CODE_HEADER, FIELD_HEADER, REMEDY_HEADER};
use bellwether_types::vm::settings::SettingError;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

const UNREADABLE_KEY: &str = "bellwether-unreadable-record";

/// Why a request or a piece of work has failed.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    details: Vec<Detail>,
    /// The status of the failed call, if the error comes from an agent, another controller or another site. It is kept
    /// whole, so that a client also gets metadata that this release does not know.
    received: Option<Status>,
}

/// The class of a failure, by which a caller decides what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// The request is wrong, whatever the state of the cluster.
    Invalid,
    NotFound,
    AlreadyExists,
    /// The present state does not allow the request.
    Refused,
    /// The caller lacks a permission.
    Denied,
    /// The caller has not proved who they are.
    Unauthenticated,
    /// The work was given up before its end.
    Aborted,
    Cancelled,
    /// No answer came in time, so the work may still have been done.
    TimedOut,
    /// A controller, a node or a site cannot be reached or cannot serve now.
    Unavailable,
    /// A storage is full, or a limit is reached.
    Exhausted,
    /// The other side runs a release that lacks the request.
    Unsupported,
    /// Data is corrupt or missing.
    Damaged,
    /// An offset lies outside the data.
    OutOfRange,
    /// A defect, or a failure of this host.
    Internal,
    /// The outcome is unknown.
    Unknown,
}

/// A fact about an error that programs act on, so that they need not read its message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detail {
    /// Nothing was executed, so the client may ask another controller.
    NotStarted,
    /// The message lists several problems. Clients would otherwise show the second one as the remedy.
    SeveralProblems,
    RateLimited {
        retry_after_s: u64,
    },
    /// The calling node was removed from the cluster.
    NodeRemoved,
    /// This release cannot read a backup's record of its VM.
    UnreadableRecord,
    /// The name of the request's field that is wrong.
    Field(&'static str),
    /// The wrong field is within this item of a list of the request.
    Item {
        list: &'static str,
        index: usize,
    },
}

macro_rules! constructors {
    ($($name:ident => $kind:ident,)*) => {$(
        pub fn $name(message: impl Into<String>) -> Self {
            Self::new(ErrorKind::$kind, message)
        }
    )*};
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), details: Vec::new(), received: None }
    }

    constructors! {
        invalid => Invalid,
        not_found => NotFound,
        already_exists => AlreadyExists,
        refused => Refused,
        denied => Denied,
        unauthenticated => Unauthenticated,
        aborted => Aborted,
        cancelled => Cancelled,
        timed_out => TimedOut,
        unavailable => Unavailable,
        exhausted => Exhausted,
        unsupported => Unsupported,
        damaged => Damaged,
        out_of_range => OutOfRange,
        internal => Internal,
        unknown => Unknown,
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn has(&self, detail: Detail) -> bool {
        self.details.contains(&detail)
    }

    pub fn with_detail(mut self, detail: Detail) -> Self {
        self.details.push(detail);
        self
    }

    pub fn with_field(self, field: &'static str) -> Self {
        self.with_detail(Detail::Field(field))
    }

    /// Says that the error, and the field that it names so far, is about one item of a list.
    pub fn in_item(self, list: &'static str, index: usize) -> Self {
        self.with_detail(Detail::Item { list, index })
    }

    /// The path of the request's field that is wrong, such as `tiers.0.gate`.
    pub fn field(&self) -> Option<String> {
        let mut path = None;
        for detail in &self.details {
            path = match (*detail, path) {
                (Detail::Field(field), _) => Some(field.to_owned()),
                (Detail::Item { list, index }, Some(rest)) => {
                    Some(format!("{list}.{index}.{rest}"))
                }
                (Detail::Item { list, index }, None) => Some(format!("{list}.{index}")),
                (_, path) => path,
            };
        }
        path
    }

    /// Replaces the message and drops the cause, which could repeat it. The kind and the details stay.
    pub fn with_message(self, message: String) -> Self {
        let received = self.received.map(|status| {
            Status::with_metadata(status.code(), message.clone(), status.metadata().clone())
        });
        Self { message, received, ..self }
    }

    /// Whether the connection failed, as opposed to the other side answering with an error.
    pub fn is_connection_failure(&self) -> bool {
        std::error::Error::source(self).is_some()
    }

    /// Whether the call got no answer from a process that serves it: the connection has failed, the time ran out, or the
    /// controller is not the leader.
    pub fn is_unanswered(&self) -> bool {
        use ErrorKind::{Cancelled, TimedOut, Unavailable, Unknown};
        matches!(self.kind(), Unavailable | Unknown | Cancelled | TimedOut)
            || self.is_connection_failure()
    }

    /// How far the failed call got.
    pub fn call_failure(&self) -> CallFailure {
        CallFailure::of(&self.to_status())
    }

    /// Why a call has failed, without the transport's jargon. This is only for display.
    pub fn reason(&self) -> String {
        bellwether_member::reason_of(&self.to_status())
    }

    fn to_status(&self) -> Status {
        let mut status = match &self.received {
            Some(received) => received.clone(),
            None if self.has(Detail::NotStarted) => bellwether_member::not_started(self.message()),
            None => Status::new(self.kind.into(), self.message.clone()),
        };
        let (metadata, word) = (status.metadata_mut(), AsciiMetadataValue::from_static);
        for detail in &self.details {
            match *detail {
                Detail::NotStarted | Detail::Field(_) | Detail::Item { .. } => {}
                Detail::SeveralProblems => {
                    metadata.insert(REMEDY_HEADER, word("correct each of these problems"));
                }
                Detail::RateLimited { retry_after_s } => {
                    metadata.insert(CODE_HEADER, word("rate_limited"));
                    metadata.insert("retry-after", retry_after_s.into());
                }
                Detail::NodeRemoved => {
                    metadata.insert(REMOVED_KEY, word("true"));
                }
                Detail::UnreadableRecord => {
                    metadata.insert(UNREADABLE_KEY, word("true"));
                }
            }
        }
        if let Some(Ok(path)) = self.field().map(AsciiMetadataValue::try_from) {
            metadata.insert(FIELD_HEADER, path);
        }
        status
    }
}

/// The error of a controller that cannot serve a request now and has not begun to execute it.
pub fn not_started(reason: impl Into<String>) -> Error {
    Error::unavailable(reason).with_detail(Detail::NotStarted)
}

/// For `map_err`: blames an error on a field of the request.
pub fn in_field(field: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.with_field(field)
}

/// Refuses a request with these problems, joined by semicolons.
pub fn invalid(problems: &[String]) -> Error {
    let error = Error::invalid(problems.join("; "));
    if problems.len() > 1 { error.with_detail(Detail::SeveralProblems) } else { error }
}

pub fn rate_limited(cause: &str, wait: Duration) -> Error {
    let retry_after_s = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
    Error::exhausted(format!("{cause}; try again in {retry_after_s} s"))
        .with_detail(Detail::RateLimited { retry_after_s })
}

/// Shows the kind, the message and the cause as a status does, because logs and stored texts have that form.
impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_status().fmt(formatter)
    }
}

// Not derived: the source is the transport's error inside the received status, not the status itself.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.received.as_ref()?.source()
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        error.to_status()
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let (kind, message) = (status.code().into(), status.message().to_owned());
        Self { kind, message, details: Vec::new(), received: Some(status) }
    }
}

impl From<SettingError> for Error {
    fn from(error: SettingError) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<ConvertError> for Error {
    fn from(error: ConvertError) -> Self {
        let field = match &error {
            ConvertError::Spec(error) => Rejection::from(error.clone()).field,
            _ => None,
        };
        let details = Vec::from_iter(field.map(Detail::Field));
        Self { details, ..Status::from(error).into() }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Status::from(error).into()
    }
}

impl ErrorKind {
    /// The kind for the number of a gRPC code, which some messages of agents carry.
    pub fn from_number(code: i32) -> Self {
        Code::from_i32(code).into()
    }

    /// The number of the gRPC code, which a failed task stores.
    pub fn number(self) -> u32 {
        Code::from(self) as u32
    }
}

macro_rules! codes {
    ($($kind:ident = $code:ident,)*) => {
        impl From<ErrorKind> for Code {
            fn from(kind: ErrorKind) -> Self {
                match kind {
                    $(ErrorKind::$kind => Self::$code,)*
                }
            }
        }

        impl From<Code> for ErrorKind {
            fn from(code: Code) -> Self {
                match code {
                    $(Code::$code => Self::$kind,)*
                    Code::Ok => Self::Unknown,
                }
            }
        }
    };
}

codes! {
    Invalid = InvalidArgument,
    NotFound = NotFound,
    AlreadyExists = AlreadyExists,
    Refused = FailedPrecondition,
    Denied = PermissionDenied,
    Unauthenticated = Unauthenticated,
    Aborted = Aborted,
    Cancelled = Cancelled,
    TimedOut = DeadlineExceeded,
    Unavailable = Unavailable,
    Exhausted = ResourceExhausted,
    Unsupported = Unimplemented,
    Damaged = DataLoss,
    OutOfRange = OutOfRange,
    Internal = Internal,
    Unknown = Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_as_a_kind() {
        for number in 1..=16 {
            assert_eq!(ErrorKind::from_number(number).number(), number.unsigned_abs());
        }
    }

    #[test]
    fn a_received_status_keeps_its_metadata_under_another_message() {
        let mut sent = Status::aborted("secret");
        sent.metadata_mut().insert("from-a-later-release", AsciiMetadataValue::from_static("1"));
        let passed = Status::from(Error::from(sent).with_message("hidden".into()));
        assert_eq!((passed.code(), passed.message()), (Code::Aborted, "hidden"));
        assert_eq!(passed.metadata().get("from-a-later-release").unwrap(), "1");
    }

    #[test]
    fn details_become_metadata() {
        let limited = Status::from(rate_limited("too many", Duration::from_millis(1_500)));
        assert_eq!(limited.metadata().get("retry-after").unwrap(), "2");
        let several = Status::from(invalid(&["a".into(), "b".into()]));
        assert!(several.metadata().contains_key(REMEDY_HEADER));
        assert!(Status::from(invalid(&["a".into()])).metadata().is_empty());
        assert_eq!(not_started("later").call_failure(), CallFailure::NotStarted("later".into()));
    }

    #[test]
    fn one_detail_does_not_displace_another() {
        let status = Status::from(not_started("later").with_detail(Detail::NodeRemoved));
        assert!(status.metadata().contains_key(REMOVED_KEY));
        assert_eq!(CallFailure::of(&status), CallFailure::NotStarted("later".into()));
    }

    #[test]
    fn a_broken_connection_differs_from_an_answer() {
        let broken = Status::from_error(Box::new(std::io::Error::other("reset")));
        let error = Error::from(broken.clone());
        assert!(error.is_connection_failure());
        assert_eq!(error.to_string(), broken.to_string());
        assert!(!Error::from(Status::unknown("reset")).is_connection_failure());
    }
}
