//! Failpoints: named steps in the code at which a test can hold or kill a process, or make a step fail.
//!
//! A failpoint costs nothing in a release build. In a debug build, a failpoint that the environment does not name costs
//! one memory load. The environment is read once, at the first failpoint:
//!
//! ```text
//! BELLWETHER_FAILPOINTS='name=action;name2=action2'
//! action: kill          SIGKILL to this process
//!         hold:DIR      writes DIR/<name>.reached (this process's id), waits for DIR/<name>.go
//!         error:TEXT    failpoint_error! fails with TEXT
//!         …@N           only at the Nth time that the process passes the failpoint (1 is the first)
//! ```
//!
//! A second form of the variable lets a test arm failpoints while the process runs, by creating files. The test
//! releases a held process by removing the `.hold` file:
//!
//! ```text
//! BELLWETHER_FAILPOINTS='dir:DIR'         at each failpoint, in this order:
//!   DIR/<name>.hold exists                writes DIR/<name>.reached, waits until it is gone
//!   DIR/<name>.kill exists                removes it, and SIGKILL to this process
//!   DIR/<name>.error exists               failpoint_error! fails with its text
//! ```
//!
//! A name consists of letters, digits, `.`, `_` and `-`; a text or directory must not contain `;`. Once released, a
//! failpoint holds no process again, because `DIR/<name>.go` remains. A held process kills itself if DIR disappears,
//! because nothing could release it. An invalid variable ends the process, so that a test never passes because its
//! fault was misspelt.
//!
//! ```
//! # use bellwether_failpoint::{Injected, failpoint, failpoint_error, hold};
//! # async fn saga() -> Result<(), Injected> {
//! failpoint!("migrate.after-stop");          // kill and hold; blocks the thread
//! hold("migrate.after-seal").await;          // the same in async code
//! failpoint_error!("storage.write")?;        // Result<(), Injected>
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

mod harness;
#[cfg(debug_assertions)]
mod point;
#[cfg(any(debug_assertions, test))]
mod spec;
mod wait;

pub use harness::HoldDir;

/// The environment variable that configures the failpoints.
pub const ENV: &str = "BELLWETHER_FAILPOINTS";

/// The failure that a test has injected, with the text that the test gave.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Injected(pub String);

/// A failpoint in synchronous code. It supports `kill` and `hold`.
#[macro_export]
macro_rules! failpoint {
    ($name:expr) => {
        $crate::hit($name)
    };
}

/// A failpoint that can also fail: an expression of type `Result<(), Injected>`.
#[macro_export]
macro_rules! failpoint_error {
    ($name:expr) => {
        $crate::hit_error($name)
    };
}

/// Whether any failpoint is configured for this process. A `main` logs a warning if so.
#[inline(always)]
pub fn active() -> bool {
    #[cfg(debug_assertions)]
    return point::active();
    #[cfg(not(debug_assertions))]
    false
}

/// The directories that the failpoints use. A jailed process needs a grant for each of them.
pub fn directories() -> Vec<std::path::PathBuf> {
    #[cfg(debug_assertions)]
    return point::directories();
    #[cfg(not(debug_assertions))]
    Vec::new()
}

/// The implementation of [`failpoint!`].
#[inline(always)]
pub fn hit(name: &str) {
    #[cfg(debug_assertions)]
    point::hit(name);
    #[cfg(not(debug_assertions))]
    let _ = name;
}

/// The implementation of [`failpoint_error!`].
#[inline(always)]
pub fn hit_error(name: &str) -> Result<(), Injected> {
    #[cfg(debug_assertions)]
    return point::hit_error(name, &wait::Cancel::never());
    #[cfg(not(debug_assertions))]
    {
        let _ = name;
        Ok(())
    }
}

/// A failpoint in asynchronous code, where a hold blocks only the task, not its thread. It supports `kill` and `hold`.
#[inline(always)]
pub async fn hold(name: &str) {
    #[cfg(debug_assertions)]
    point::hold(name).await;
    #[cfg(not(debug_assertions))]
    let _ = name;
}

/// A failpoint in asynchronous code that can also fail.
#[inline(always)]
pub async fn hold_error(name: &str) -> Result<(), Injected> {
    #[cfg(debug_assertions)]
    return point::hold_error(name).await;
    #[cfg(not(debug_assertions))]
    {
        let _ = name;
        Ok(())
    }
}
