//! Probes again whether each node can be fenced by ownership on each storage.

use bellwether_proto::v1;
use bellwether_types::FencingMethod;

use super::{Fault, Validation};
use crate::base::agents::why;
use crate::fencing::owner_probe;

impl Validation {
    pub(super) async fn check_ownership(&self) {
        let subjects = owner_probe::subjects(&self.controller.state(), &self.controller.observed());
        for subject in subjects {
            let about = |text: &str| format!("storage {}: {text}", subject.storage_name);
            let verdict = match owner_probe::run(&self.controller, &subject).await {
                Ok(Some(v1::StorageFencing { method, reason, .. })) => {
                    match FencingMethod::from_word(&method) {
                        Some(FencingMethod::Ownership) => Ok(about(&reason)),
                        // Report this as off and not as a failure: without ownership, fencing falls back to locks,
                        // which is just as safe, only slower.
                        _ => Err(Fault::Off(about(&reason))),
                    }
                }
                Ok(None) => Err(Fault::Off(about("the probe needs a second node"))),
                Err(error) => {
                    let text = format!("the probe did not complete: {}", why(&error));
                    Err(Fault::Warning(about(&text)))
                }
            };
            self.report(&subject.holder.name, "ownership", verdict).await;
        }
    }
}
