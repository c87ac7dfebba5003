//! Allows each consumer (a backup or a replication) one point at a time, and gives each point its own socket.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

/// The maximum number of concurrent points. A disk can track changed blocks for this many consumers (backups or
/// replications).
const SEATS: usize = 4;

#[derive(Default)]
pub struct Seats(watch::Sender<[Option<String>; SEATS]>);

/// Allows one consumer (a backup or a replication) to have one point. Dropping this frees the seat for another point.
pub struct Seat<'a> {
    seats: &'a Seats,
    index: usize,
}

impl Seats {
    /// Waits until the previous point of this consumer (a backup or a replication) has ended, and fewer than `SEATS`
    /// points exist. Returns the permit for a new point.
    pub async fn take(&self, consumer: &str) -> Seat<'_> {
        let mut changes = self.0.subscribe();
        loop {
            let mut taken = None;
            self.0.send_if_modified(|seats| {
                if !seats.iter().flatten().any(|it| it == consumer) {
                    taken = seats.iter().position(Option::is_none);
                    taken.into_iter().for_each(|index| seats[index] = Some(consumer.into()));
                }
                false
            });
            if let Some(index) = taken {
                return Seat { seats: self, index };
            }
            let _sender_lives = changes.changed().await;
        }
    }
}

impl Seat<'_> {
    /// The path of the socket that serves the point for which this `Seat` was taken. `first` is the path for the seat
    /// with index 0. The returned path is in the same directory as `first`, and has the same length.
    pub fn socket(&self, first: &Path) -> PathBuf {
        match self.index {
            0 => first.to_owned(),
            index => first.with_extension(format!("nb{index}")),
        }
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        self.seats.0.send_modify(|seats| seats[self.index] = None);
    }
}
