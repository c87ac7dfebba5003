//! Progress reports of a long-running step.

use bellwether_core::tasks::task::Measures;
use parking_lot::Mutex;

/// The first and the latest progress report of a step.
#[derive(Default)]
pub struct Progress(Mutex<Option<Reports>>);

struct Reports {
    first: Measures,
    latest: Measures,
}

impl Progress {
    pub fn note(&self, measures: Measures) {
        let mut reports = self.0.lock();
        match &mut *reports {
            Some(reports) => reports.latest = measures,
            None => *reports = Some(Reports { first: measures.clone(), latest: measures }),
        }
    }

    pub(crate) fn latest(&self) -> Option<Measures> {
        self.0.lock().as_ref().map(|reports| reports.latest.clone())
    }

    pub(crate) fn has_advanced(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|reports| reports.first != reports.latest)
    }
}
