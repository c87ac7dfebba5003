//! Performs a failpoint's action when a process reaches it. Debug builds only.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bellwether_broker::fs;
use rustix::process::{Signal, getpid, kill_process};

use crate::Injected;
use crate::spec::{Action, Point, Spec, parse};
use crate::wait::{Cancel, Until, Waited, wait_for_file};

fn spec() -> &'static Spec {
    static SPEC: OnceLock<Spec> = OnceLock::new();
    SPEC.get_or_init(|| match std::env::var(crate::ENV) {
        Ok(text) => parse(&text).unwrap_or_else(|error| give_up(&error.to_string())),
        Err(std::env::VarError::NotPresent) => Spec::Listed(Vec::new()),
        Err(std::env::VarError::NotUnicode(_)) => give_up("it is not UTF-8"),
    })
}

pub(crate) fn active() -> bool {
    !matches!(spec(), Spec::Listed(points) if points.is_empty())
}

pub(crate) fn directories() -> Vec<PathBuf> {
    match spec() {
        Spec::Listed(points) => points.iter().filter_map(Point::directory).collect(),
        Spec::Directory(dir) => vec![dir.clone()],
    }
}

/// Whether this failpoint has an action. Checked first, to avoid starting a blocking thread for nothing.
fn is_armed(name: &str) -> bool {
    match spec() {
        Spec::Listed(points) => points.iter().any(|point| point.name == name),
        Spec::Directory(dir) => {
            ["hold", "kill", "error"].iter().any(|kind| fs::stat(file(dir, name, kind)).is_ok())
        }
    }
}

fn file(dir: &Path, name: &str, kind: &str) -> PathBuf {
    dir.join(format!("{name}.{kind}"))
}

pub(crate) fn hit(name: &str) {
    if hit_error(name, &Cancel::never()).is_err() {
        refuse_error(name);
    }
}

pub(crate) async fn hold(name: &str) {
    if hold_error(name).await.is_err() {
        refuse_error(name);
    }
}

/// Performs the failpoint's action, if it has one.
pub(crate) fn hit_error(name: &str, cancel: &Cancel) -> Result<(), Injected> {
    match spec() {
        Spec::Listed(points) => hit_listed(points, name, cancel),
        Spec::Directory(dir) => hit_in_directory(dir, name, cancel),
    }
}

/// Performs the action of the first entry with this name that fires.
fn hit_listed(points: &[Point], name: &str, cancel: &Cancel) -> Result<(), Injected> {
    // Every entry with this name counts the hit, although only one of them performs its action.
    let mut due = None;
    for point in points.iter().filter(|point| point.name == name) {
        due = due.or(point.fire());
    }
    match due {
        None => Ok(()),
        Some(Action::Kill) => kill_self(),
        Some(Action::Error(text)) => Err(Injected(text.clone())),
        Some(Action::Hold(dir)) => {
            hold_here(dir, name, "go", Until::Exists, cancel);
            Ok(())
        }
    }
}

/// Performs the actions that the files in `dir` request. A process can be held first, and then be killed or made to
/// fail when it is released.
fn hit_in_directory(dir: &Path, name: &str, cancel: &Cancel) -> Result<(), Injected> {
    if fs::stat(file(dir, name, "hold")).is_ok() {
        hold_here(dir, name, "hold", Until::Gone, cancel);
    }
    // Only one process can remove the file, so only the first to arrive is killed.
    if fs::remove_file(file(dir, name, "kill")).is_ok() {
        kill_self();
    }
    match fs::read_to_string(file(dir, name, "error")) {
        Ok(text) => Err(Injected(text)),
        Err(_) => Ok(()),
    }
}

pub(crate) async fn hold_error(name: &str) -> Result<(), Injected> {
    if !is_armed(name) {
        return Ok(());
    }
    // The waiting thread must end when this future is dropped, or the runtime could not shut down.
    let guard = CancelOnDrop(Cancel::new());
    let cancel = guard.0.clone();
    let point = name.to_owned();
    match tokio::task::spawn_blocking(move || hit_error(&point, &cancel)).await {
        Ok(result) => result,
        Err(error) => give_up(&format!("the point `{name}` failed: {error}")),
    }
}

struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Blocks the process at a failpoint until the test releases it. `suffix` names the file to watch, and `until` says
/// whether to wait for that file to appear or to disappear.
fn hold_here(dir: &Path, name: &str, suffix: &str, until: Until, cancel: &Cancel) {
    let waited = announce(dir, name)
        .and_then(|()| wait_for_file(dir, &format!("{name}.{suffix}"), until, None, cancel));
    match waited {
        Ok(Waited::Done | Waited::Cancelled | Waited::TimedOut) => {}
        Ok(Waited::DirectoryGone) => kill_self(),
        Err(error) => give_up(&format!("hold `{name}` in {}: {error}", dir.display())),
    }
}

/// Writes the `.reached` file atomically, so that a reader always sees the whole PID.
fn announce(dir: &Path, name: &str) -> io::Result<()> {
    let pid = bellwether_broker::host_pid();
    let tmp = dir.join(format!(".{name}.{pid}.tmp"));
    let path = dir.join(format!("{name}.reached"));
    fs::replace_with(&path, &tmp, 0o666, pid.to_string().as_bytes())
}

fn kill_self() -> ! {
    // Like a power cut: no destructor, no flush, no exit handler.
    let _ = kill_process(getpid(), Signal::KILL);
    // Only a jailed process gets here: the first process of a PID namespace cannot kill itself.
    std::process::exit(128 + Signal::KILL.as_raw())
}

fn refuse_error(name: &str) -> ! {
    give_up(&format!("the point `{name}` cannot fail; it takes kill and hold only"))
}

#[allow(clippy::print_stderr, reason = "a test's mistake; no log may be set up yet")]
fn give_up(reason: &str) -> ! {
    eprintln!("{}: {reason}", crate::ENV);
    std::process::abort()
}
