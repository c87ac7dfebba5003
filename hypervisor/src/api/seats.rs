//! Allows each consumer (a backup or a replication) one point at a time, and gives each point its own socket.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

/// The maximum number of concurrent points. It equals the number of consumers for which a disk can track changes.
const SEATS: usize = 4;

#[derive(Default)]
pub struct Seats(watch::Sender<[Option<String>; SEATS]>);

/// A consumer's permit to have one point. Dropping it frees the seat.
pub struct Seat<'a> {
    seats: &'a Seats,
    index: usize,
}

impl Seats {
    /// Waits until the consumer's earlier point has ended, and a seat is free.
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
    /// The path of this seat's socket. It is next to `first`, the socket of seat 0, and its name has the same length.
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
