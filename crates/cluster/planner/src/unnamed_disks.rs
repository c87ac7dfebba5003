//! Decides whether it is safe to recognise disks by their order, as [`DiskId::Next`] does.
//!
//! It is unsafe if an entry may have been removed from the middle of the list, or inserted there.

use bellwether_types::size::describe;

use crate::current::{AttachedDisk, Volume};
use crate::pairing::unpaired;
use crate::problem::Problem;
use crate::wanted::{DiskId, Size, WantedDisk};

/// An unnamed entry, and the disk at its position.
struct Guess<'a> {
    entry: &'a WantedDisk,
    volume: &'a Volume,
}

impl Guess<'_> {
    fn resizes(&self) -> bool {
        self.entry.size.is_some_and(|size| size.bytes() != self.volume.bytes)
    }

    /// Whether another entry describes the disk as it is.
    fn fits_another(&self, unnamed: &[&WantedDisk]) -> bool {
        unnamed.iter().any(|other| {
            other.size.map(Size::bytes) == Some(self.volume.bytes)
                && other.image == self.entry.image
        })
    }
}

pub fn check(
    wanted: &[WantedDisk],
    attached: &[AttachedDisk],
    partners: &[Option<usize>],
) -> Result<(), Problem> {
    let mut unnamed = Vec::new();
    let mut guesses = Vec::new();
    for (entry, partner) in wanted.iter().zip(partners) {
        if entry.id != DiskId::Next {
            continue;
        }
        unnamed.push(entry);
        if let Some(position) = *partner
            && let Some(volume) = &attached[position].volume
        {
            guesses.push(Guess { entry, volume });
        }
    }
    let mut detached = Vec::new();
    for position in unpaired(partners, attached.len()) {
        detached.extend(&attached[position].volume);
    }
    let is_ambiguous = if detached.is_empty() {
        may_be_insertion(&guesses, &unnamed)
    } else {
        may_be_removal(&guesses, &detached)
    };
    if !is_ambiguous {
        return Ok(());
    }
    let mut candidates = Vec::new();
    for volume in guesses.iter().map(|guess| guess.volume).chain(detached) {
        candidates.push(format!("{} ({})", volume.name, describe(volume.bytes)));
    }
    Err(Problem::AmbiguousDisks { candidates })
}

fn may_be_insertion(guesses: &[Guess<'_>], unnamed: &[&WantedDisk]) -> bool {
    let adds_disk = guesses.len() < unnamed.len();
    adds_disk && guesses.iter().any(|guess| guess.resizes() && guess.fits_another(unnamed))
}

fn may_be_removal(guesses: &[Guess<'_>], detached: &[&Volume]) -> bool {
    let Some(last) = guesses.last() else { return false };
    if guesses.iter().any(Guess::resizes) {
        return true;
    }
    let are_numbered = guesses.iter().all(|guess| is_numbered(guess.volume));
    for volume in detached {
        let fits_last = match last.entry.size {
            Some(size) => size.bytes() == volume.bytes,
            None => volume.is_from_image,
        };
        if fits_last && (is_numbered(volume) || !are_numbered) {
            return true;
        }
    }
    false
}

/// A name that ends in a number looks generated. An unnamed entry probably refers to such a disk, because the list
/// would have a disk by name if an operator had chosen that name.
fn is_numbered(volume: &Volume) -> bool {
    volume.name.rsplit_once('-').is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}
