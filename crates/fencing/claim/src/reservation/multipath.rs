//! Sends one host's reservation commands over all its paths to a LUN.
//!
//! The commands are sent to the paths directly, not through the multipath device. Device-mapper fails a registration if
//! any path is down, and then unregisters all of them, which drops the reservation. Linux 5.10 also sends the other
//! commands down an arbitrary path (`dm_pr_register` and `dm_pr_release` in drivers/md/dm.c).

use std::io;

use super::{Answer, Device, ReservationKey};

/// The paths that are up. A command fails only if none of them answers.
pub struct Paths<P>(pub Vec<P>);

impl<P: Device> Paths<P> {
    /// Sends a command on every path. Succeeds if it succeeds on any of them.
    fn all(&self, command: impl Fn(&P) -> io::Result<Answer>) -> io::Result<Answer> {
        let answers: Vec<_> = self.0.iter().map(command).collect();
        best(answers.into_iter())
    }

    /// Tries a command on one path after another, until it succeeds.
    fn any(&self, command: impl Fn(&P) -> io::Result<Answer>) -> io::Result<Answer> {
        best(self.0.iter().map(command))
    }

    /// Returns the result from the first path on which a query succeeds.
    fn ask<T>(&self, question: impl Fn(&P) -> io::Result<T>) -> io::Result<T> {
        let mut failure = no_path();
        for path in &self.0 {
            match question(path) {
                Ok(answer) => return Ok(answer),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Picks the best result: `Done`, else `Conflict`, else an error. Stops at the first `Done`.
fn best(answers: impl Iterator<Item = io::Result<Answer>>) -> io::Result<Answer> {
    let mut best = Err(no_path());
    for answer in answers {
        match answer {
            Ok(Answer::Done) => return answer,
            Err(_) if best.is_ok() => {}
            _ => best = answer,
        }
    }
    best
}

fn no_path() -> io::Error {
    io::Error::other("no path to the LUN is up; see `multipath -ll`")
}

impl<P: Device> Device for Paths<P> {
    fn register(&self, key: ReservationKey) -> io::Result<Answer> {
        self.all(|path| path.register(key))
    }

    fn change_key(&self, old: ReservationKey, new: Option<ReservationKey>) -> io::Result<Answer> {
        self.all(|path| path.change_key(old, new))
    }

    fn reserve(&self, key: ReservationKey) -> io::Result<Answer> {
        self.any(|path| path.reserve(key))
    }

    /// Sends the release on every path. Stopping at the first success would not do, because a registered path also
    /// reports success when it does not hold the reservation.
    fn release(&self, key: ReservationKey) -> io::Result<Answer> {
        self.all(|path| path.release(key))
    }

    fn preempt(&self, old: ReservationKey, ours: ReservationKey) -> io::Result<Answer> {
        self.any(|path| path.preempt(old, ours))
    }

    fn holder(&self) -> io::Result<Option<ReservationKey>> {
        self.ask(P::holder)
    }

    fn keys(&self) -> io::Result<Vec<ReservationKey>> {
        self.ask(P::keys)
    }
}
