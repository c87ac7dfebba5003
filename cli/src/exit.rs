//! Exit codes, error messages and their remedies.

use std::process::ExitCode;

pub use bellwether_member::reason_of;
use bellwether_schema::{CODE_HEADER, REMEDY_HEADER, split_remedy};
use tonic::{Code, Status};

/// Shown under `bell --help`; `docs/reference/scripting.md` repeats it and a test compares the two.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the cluster refused the request, or the task failed
  2  invalid command line
  3  no such VM, node, task, context, disk, image, storage, network or backup
  4  conflict with an existing object or its current state
  5  no controller is reachable, or there is no leader
  6  the outcome is unknown, or the command timed out; check `bell task list`
  7  permission denied";

/// The exit codes. Scripts rely on them, so they never change their meaning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Exit {
    Done = 0,
    Refused = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    Unreachable = 5,
    Unknown = 6,
    Forbidden = 7,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command did not do what was asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub exit: Exit,
    /// One line: a line feed in it is printed as `\n`.
    pub message: String,
    /// Further lines, printed indented under the message.
    pub details: Vec<String>,
    pub remedy: Option<String>,
    /// The TLS handshake with a controller has failed, usually because its certificate was refused.
    pub is_untrusted: bool,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            details: Vec::new(),
            remedy: None,
            is_untrusted: false,
        }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    #[must_use]
    pub fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    #[must_use]
    pub fn details(mut self, details: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(details);
        self
    }

    /// Adds global options to each `bell` command that the failure suggests.
    #[must_use]
    pub fn with_global_options(mut self, options: &str) -> Self {
        for text in std::iter::once(&mut self.message).chain(&mut self.remedy) {
            // Leave a suggested command alone if it names a context, because it is meant for another cluster.
            let parts = text
                .split("`bell --context ")
                .map(|it| it.replace("`bell ", &format!("`bell {options}")));
            *text = Vec::from_iter(parts).join("`bell --context ");
            if let Some(rest) = text.strip_prefix("bell ") {
                *text = format!("bell {options}{rest}");
            }
        }
        self
    }

    /// Ends a command because the process that reads its output has closed the pipe, as `head` does. This is not an
    /// error and prints nothing. If the command's task or checks have failed, the command returns that failure rather
    /// than this one.
    pub fn output_closed() -> Self {
        Self::new(Exit::Done, "")
    }

    /// Ends a command early after it has printed its result, as with `--detach`. This is not an error.
    pub fn finished_early() -> Self {
        Self::new(Exit::Done, "")
    }

    /// The request may have been carried out; repeating it might do it twice.
    pub fn outcome_unknown(what: &str, reason: &str) -> Self {
        Self::new(
            Exit::Unknown,
            format!("the request to {what} may or may not have been carried out: {reason}"),
        )
        .remedy(
            "outcome unknown; check `bell task list` or the matching `list` command before you retry, \
             and allow for it to be still in progress",
        )
    }

    /// A failure with the cluster's own message.
    pub fn from_status(what: &str, subject: &Subject, status: &Status) -> Self {
        let exit = exit_of(status.code());
        let reason = reason_of(status);
        let cause = match reason.as_str() {
            "" if status.code() == Code::Unimplemented => "the controllers are too old for this",
            "" => status.code().description(),
            message => message,
        };
        let cause = &without_repeats(what, cause);
        let is_rate_limited =
            status.metadata().get(CODE_HEADER).is_some_and(|it| it == "rate_limited");
        match exit {
            _ if is_rate_limited => Self::new(Exit::Refused, format!("cannot {what}: {cause}"))
                .remedy("nothing was changed; wait, and try again"),
            Exit::Unknown => Self::outcome_unknown(what, cause),
            _ => Self {
                exit,
                message: format!("cannot {what}: {cause}"),
                details: Vec::new(),
                is_untrusted: false,
                remedy: remedy(status, cause, subject),
            },
        }
    }
}

/// Removes from `cause` what the error's prefix `cannot {what}: ` already says: a second copy of that prefix, and the
/// `VM NAME: ` before each problem.
fn without_repeats(what: &str, cause: &str) -> String {
    let prefix = format!("cannot {what}").replace(" VM ", " ");
    let repeat = cause.split_once(": ").filter(|(start, _)| start.replace(" VM ", " ") == prefix);
    let cause = repeat.map_or(cause, |(_, rest)| rest);
    let Some((_, name)) = what.rsplit_once(" VM ") else { return cause.to_owned() };
    let label = format!("VM {name}: ");
    cause.strip_prefix(&label).unwrap_or(cause).replace(&format!("; {label}"), "; ")
}

/// The object of a command. If the command fails, the error message uses this to suggest which command to run next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Subject {
    Cluster,
    Node(String),
    Vm(String),
    /// A VM that is being created.
    NewVm(String),
    Task(u64),
    /// Whatever a `bell backup` command acts on.
    Backup,
    /// Disaster recovery, which stands for whatever a `bell site`, `bell replication` or `bell dr` command acts on.
    Recovery,
}

/// The exit code for a gRPC code.
pub const fn exit_of(code: Code) -> Exit {
    match code {
        Code::Ok => Exit::Done,
        Code::NotFound => Exit::NotFound,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => Exit::Conflict,
        Code::PermissionDenied | Code::Unauthenticated => Exit::Forbidden,
        Code::Unavailable => Exit::Unreachable,
        // None of these codes says whether the request was carried out.
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => Exit::Unknown,
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::ResourceExhausted
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => Exit::Refused,
    }
}

/// The remedy to print below an error: the one in its metadata, or else general advice.
fn remedy(status: &Status, cause: &str, subject: &Subject) -> Option<String> {
    if let Some(own) = status.metadata().get(REMEDY_HEADER).and_then(|it| it.to_str().ok()) {
        return Some(own.to_owned());
    }
    // These errors have many causes, so their general advice is only a guess.
    let is_guess = status.code() == Code::FailedPrecondition
        || (status.code() == Code::NotFound && matches!(subject, Subject::Vm(_)))
        || matches!(subject, Subject::Backup | Subject::Recovery);
    if is_guess && ends_with_remedy(cause) {
        return None;
    }
    general_remedy(status.code(), subject)
}

/// Whether a message has the form `CAUSE; REMEDY`.
///
/// Controllers send a remedy as metadata only if the cause itself has a semicolon, and releases 0.1 and 0.2 never do.
/// The answer only decides whether a line of general advice is printed. The message and the exit code stay the same.
pub fn ends_with_remedy(message: &str) -> bool {
    split_remedy(message).1.is_some()
}

fn general_remedy(code: Code, subject: &Subject) -> Option<String> {
    let text = match (code, subject) {
        (Code::NotFound, Subject::Vm(_) | Subject::NewVm(_)) => {
            "check the name with `bell vm list` or `bell node list`".into()
        }
        (Code::NotFound, Subject::Node(_)) => "`bell node list` shows the nodes".into(),
        (Code::NotFound, Subject::Task(_)) => "`bell task list --all` shows the tasks".into(),
        (Code::NotFound, Subject::Backup) => {
            "check the names with `bell backup list`, `bell backup repo list` or `bell vm list`".into()
        }
        (Code::NotFound, Subject::Recovery) => {
            "check the names with `bell site list`, `bell replication status` or `bell dr plan list`".into()
        }
        (Code::DataLoss, Subject::Backup) => {
            "`bell backup verify` names the backups that the damage affects".into()
        }
        // Give no remedy: these errors can come from a repository or another site as well as from the cluster. The
        // message says which.
        (
            Code::PermissionDenied | Code::Unauthenticated | Code::ResourceExhausted,
            Subject::Backup | Subject::Recovery,
        ) => return None,
        (Code::AlreadyExists, Subject::Vm(name) | Subject::NewVm(name)) => {
            format!("choose another name, or inspect the existing VM with `bell vm show {name}`")
        }
        (Code::FailedPrecondition, Subject::Vm(name)) => {
            format!("check the VM's state and current task with `bell vm show {name}`")
        }
        (Code::FailedPrecondition, Subject::Node(name)) => {
            format!("check the node's phase with `bell node show {name}`")
        }
        (Code::ResourceExhausted, _) => {
            "`bell node list` shows each node's memory and vCPU usage, and `bell storage list` the free space"
                .into()
        }
        (Code::Unauthenticated, _) => {
            "log in with `bell login`, or use another context; `bell context list` shows yours".into()
        }
        (Code::PermissionDenied, _) => {
            "`bell whoami` shows your permissions, and `bell context list` your other contexts".into()
        }
        (Code::Unavailable, _) => {
            "`bell cluster status` shows whether the cluster has a leader".into()
        }
        (Code::Unimplemented, _) => {
            "upgrade the controllers to the release of this `bell`; `bell cluster status` shows theirs".into()
        }
        (Code::Internal, _) => "see the controller's log for details".into(),
        _ => return None,
    };
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_grpc_code_maps_to_an_exit_code() {
        for (code, exit) in [
            (Code::Ok, 0),
            (Code::InvalidArgument, 1),
            (Code::OutOfRange, 1),
            (Code::ResourceExhausted, 1),
            (Code::Unimplemented, 1),
            (Code::Internal, 1),
            (Code::DataLoss, 1),
            (Code::NotFound, 3),
            (Code::AlreadyExists, 4),
            (Code::FailedPrecondition, 4),
            (Code::Unavailable, 5),
            (Code::DeadlineExceeded, 6),
            (Code::Cancelled, 6),
            (Code::Unknown, 6),
            (Code::Aborted, 4),
            (Code::PermissionDenied, 7),
            (Code::Unauthenticated, 7),
        ] {
            assert_eq!(exit_of(code) as u8, exit, "{code:?}");
        }
    }

    #[test]
    fn a_refusal_names_the_operation_the_reason_and_the_next_command() {
        let status = Status::failed_precondition("VM web-1 is already on node n1");
        let failure =
            Failure::from_status("migrate VM web-1", &Subject::Vm("web-1".into()), &status);
        assert_eq!(failure.message, "cannot migrate VM web-1: VM web-1 is already on node n1");
        assert!(failure.remedy.unwrap().contains("bell vm show web-1"));
    }

    #[test]
    fn a_refusal_with_its_own_remedy_gets_no_second_one() {
        let web = Subject::Vm("web".into());
        let quota = Status::failed_precondition("the quota is used up; have it raised");
        assert_eq!(Failure::from_status("x", &web, &quota).remedy, None);
        let missing = Status::not_found("there is no backup; take one");
        assert_eq!(Failure::from_status("x", &Subject::Backup, &missing).remedy, None);

        let mut listed = Status::failed_precondition("one problem; another problem");
        listed.metadata_mut().insert(REMEDY_HEADER, "fix both".parse().unwrap());
        assert_eq!(Failure::from_status("x", &web, &listed).remedy.unwrap(), "fix both");
    }

    #[test]
    fn a_refusal_names_its_vm_once() {
        for (cause, expected) in [
            ("VM web: no kernel; VM web: no disk", "cannot create VM web: no kernel; no disk"),
            ("VM web-2: no kernel", "cannot create VM web: VM web-2: no kernel"),
        ] {
            let status = Status::invalid_argument(cause);
            let failure = Failure::from_status("create VM web", &Subject::Cluster, &status);
            assert_eq!(failure.message, expected);
        }
    }

    #[test]
    fn a_call_that_the_controllers_lack_says_to_upgrade_them() {
        let failure = Failure::from_status("x", &Subject::Cluster, &Status::unimplemented(""));
        assert_eq!(failure.message, "cannot x: the controllers are too old for this");
        assert!(failure.remedy.unwrap().starts_with("upgrade the controllers"));
    }

    #[test]
    fn authentication_permission_and_rate_limit_errors_each_have_a_remedy() {
        let mut limited = Status::resource_exhausted("too many requests");
        limited.metadata_mut().insert(CODE_HEADER, "rate_limited".parse().unwrap());
        for (status, exit, words) in [
            (Status::unauthenticated("expired"), Exit::Forbidden, "bell login"),
            (Status::permission_denied("no"), Exit::Forbidden, "bell whoami"),
            (limited, Exit::Refused, "wait"),
        ] {
            let failure = Failure::from_status("x", &Subject::Cluster, &status);
            assert_eq!(failure.exit, exit);
            assert!(failure.remedy.unwrap().contains(words), "{status}");
        }
    }

    #[test]
    fn a_timeout_is_reported_as_an_unknown_outcome() {
        let status = Status::deadline_exceeded("the leader did not answer");
        let failure = Failure::from_status("stop VM a", &Subject::Vm("a".into()), &status);
        assert_eq!(failure.exit, Exit::Unknown);
        assert!(failure.remedy.unwrap().contains("bell task list"));
    }

    #[test]
    fn the_readme_has_the_same_exit_codes() {
        assert!(include_str!("../../docs/reference/scripting.md").contains(EXIT_CODES));
    }

    #[test]
    fn a_lost_connection_is_reported_without_transport_terms() {
        let own = Status::from_error(std::io::Error::other("http2 error").into());
        let relayed = Status::internal("node n1: h2 protocol error: http2 error");
        for (status, end) in [
            (own, "carried out: the connection was closed unexpectedly"),
            (relayed, "node n1: the connection was closed unexpectedly"),
        ] {
            let message = Failure::from_status("x", &Subject::Cluster, &status).message;
            assert!(message.ends_with(end), "{message}");
        }
    }
}
