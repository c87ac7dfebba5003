//! Waits for a file to appear or disappear.

use std::io;
use std::mem::MaybeUninit;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bellwether_broker::fs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;
use rustix::io::Errno;

/// How often the file is checked if no inotify event arrives, because some file systems report no events. This interval
/// also bounds how long it takes to notice a cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between checks in a jailed process, which cannot watch a directory for events.
const JAILED_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A flag that cancels a wait.
#[derive(Clone, Default)]
pub(crate) struct Cancel(Option<Arc<AtomicBool>>);

#[cfg(debug_assertions)]
impl Cancel {
    pub(crate) fn never() -> Self {
        Self(None)
    }

    pub(crate) fn new() -> Self {
        Self(Some(Arc::default()))
    }

    pub(crate) fn cancel(&self) {
        if let Some(flag) = &self.0 {
            flag.store(true, Ordering::Relaxed);
        }
    }
}

impl Cancel {
    fn cancelled(&self) -> bool {
        self.0.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

/// The condition to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    Exists,
    /// The file must disappear. Only a process that is held at a failpoint waits for this, so release builds do not use
    /// it.
    #[cfg_attr(not(debug_assertions), allow(dead_code))]
    Gone,
}

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    /// The condition is met.
    Done,
    TimedOut,
    Cancelled,
    /// The directory is gone, which means that the test that owned it has ended.
    DirectoryGone,
}

/// Waits until `dir/name` exists, or until it is gone.
pub(crate) fn wait_for_file(
    dir: &Path,
    name: &str,
    until: Until,
    timeout: Option<Duration>,
    cancel: &Cancel,
) -> io::Result<Waited> {
    // Add the watch before the first check, so that no change is missed in between.
    let events = if bellwether_broker::is_jailed() {
        None
    } else {
        match watch(dir) {
            Err(Errno::NOENT) => return Ok(Waited::DirectoryGone),
            events => Some(events?),
        }
    };
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    loop {
        let exists = fs::exists(dir.join(name))?;
        if !exists && !fs::exists(dir)? {
            return Ok(Waited::DirectoryGone);
        }
        if exists == (until == Until::Exists) {
            return Ok(Waited::Done);
        }
        if cancel.cancelled() {
            return Ok(Waited::Cancelled);
        }
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left == Some(Duration::ZERO) {
            return Ok(Waited::TimedOut);
        }
        match &events {
            Some(events) => poll_events(events, left.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL))?,
            None => std::thread::park_timeout(JAILED_POLL_INTERVAL),
        }
    }
}

fn watch(dir: &Path) -> Result<rustix::fd::OwnedFd, Errno> {
    let events = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
    let interest = inotify::WatchFlags::CREATE
        | inotify::WatchFlags::MOVED_TO
        | inotify::WatchFlags::DELETE
        | inotify::WatchFlags::MOVED_FROM
        | inotify::WatchFlags::DELETE_SELF;
    inotify::add_watch(&events, dir, interest)?;
    Ok(events)
}

/// Waits for an event or the timeout, and discards the events, because the caller checks the directory itself.
fn poll_events(events: &rustix::fd::OwnedFd, timeout: Duration) -> io::Result<()> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    match poll(&mut [PollFd::new(events, PollFlags::IN)], Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(events, &mut buffer);
    loop {
        match reader.next() {
            Ok(_) => {}
            Err(Errno::AGAIN | Errno::INTR) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}
