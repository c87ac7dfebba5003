//! Progress reports of a long-running step.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bellwether_core::tasks::task::Measures;

/// The first and the latest progress report of a step.
#[derive(Default)]
pub struct Progress(Mutex<Option<(Measures, Measures)>>);

impl Progress {
    pub fn note(&self, measures: Measures) {
        let mut reports = self.reports();
        let first = reports.take().map_or_else(|| measures.clone(), |(first, _)| first);
        *reports = Some((first, measures));
    }

    pub(crate) fn latest(&self) -> Option<Measures> {
        self.reports().as_ref().map(|(_, latest)| latest.clone())
    }

    pub(crate) fn has_advanced(&self) -> bool {
        self.reports().as_ref().is_some_and(|(first, latest)| first != latest)
    }

    fn reports(&self) -> MutexGuard<'_, Option<(Measures, Measures)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
