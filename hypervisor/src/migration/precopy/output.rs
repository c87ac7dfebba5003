//! Where the rounds of a pre-copy go.

use bellwether_memory::{Copier, PageSet, RoundStats};
use bellwether_statefile::StateFileWriter;

use super::JobError;
use crate::migration::network::Outgoing;

pub enum Output {
    File(Box<StateFileWriter>),
    Network(Box<Outgoing>),
}

impl Output {
    pub fn is_network(&self) -> bool {
        matches!(self, Self::Network(_))
    }

    /// Copies all memory in round 0, and the pages of `rest` in a later round.
    pub(super) fn round(
        &mut self,
        copier: &Copier<'_>,
        number: u32,
        rest: &mut PageSet,
    ) -> Result<RoundStats, JobError> {
        Ok(match (self, number) {
            (Self::File(writer), 0) => {
                let stats = copier.round_zero(writer)?;
                if stats.is_whole {
                    writer.freeze_fixed()?;
                }
                stats
            }
            (Self::File(writer), _) => copier.round(writer, number, rest)?,
            (Self::Network(outgoing), 0) => outgoing.round_zero(copier)?,
            (Self::Network(outgoing), _) => outgoing.round(copier, rest)?,
        })
    }

    /// Waits until the rounds so far are durable, or in the destination's memory.
    pub(super) fn flush(&mut self) -> Result<(), JobError> {
        match self {
            Self::File(writer) => Ok(writer.flush()?),
            Self::Network(outgoing) => Ok(outgoing.flush()?),
        }
    }
}
