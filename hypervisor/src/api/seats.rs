//! Limits the points that exist at once to one for each consumer, and gives each a socket.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

/// As many consumers as a disk tracks.
const SEATS: usize = 4;

#[derive(Default)]
pub struct Seats(watch::Sender<[Option<String>; SEATS]>);

/// The right to have a point, until it is dropped.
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
    /// Its socket, beside that of the first seat and with a name of the same length.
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
