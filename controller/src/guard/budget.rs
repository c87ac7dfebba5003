//! Rate-limits each user's changes, so that nobody can flood the audit log and push older entries out of it. The token
//! buckets are in the leader's memory; a new leader starts with full ones.

use std::collections::HashMap;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_types::rate::Rate;
use parking_lot::Mutex;
use tonic::Status;

use super::call::Call;
use super::rights;
use crate::base::caller::CallerKind;
use crate::base::error::rate_limited;
use crate::guard::Locks;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Budget {
    /// Changes to the caller's own account, which need only the permission `self`.
    OwnAccount,
    Failures,
}

impl Budget {
    const fn rate(self) -> Rate {
        match self {
            Self::OwnAccount => Rate::new(30, Duration::from_secs(2)),
            Self::Failures => Rate::new(2000, Duration::from_secs(1)),
        }
    }
}

type Key = (Budget, String);

/// When each token bucket will be full again. A bucket that is not listed is full.
#[derive(Default)]
pub struct Budgets(Mutex<HashMap<Key, Duration>>);

impl Budgets {
    fn check(&self, key: &Key, now_ms: u64) -> Result<(), Status> {
        let full_at = self.0.lock().get(key).copied().unwrap_or_default();
        let cause = match key.0 {
            Budget::OwnAccount => "too many changes of tokens and of the own account",
            Budget::Failures => "too many changes have failed",
        };
        match key.0.rate().wait(full_at, Duration::from_millis(now_ms)) {
            Duration::ZERO => Ok(()),
            wait => Err(rate_limited(cause, wait).into()),
        }
    }

    fn charge(&self, key: Key, now_ms: u64) {
        let (mut buckets, rate, now) = (self.0.lock(), key.0.rate(), Duration::from_millis(now_ms));
        buckets.retain(|_, full_at| *full_at > now);
        rate.charge(buckets.entry(key).or_default(), now, 1);
    }
}

/// Refuses a change if the caller has exceeded the rate limit for failed changes, or the one for changes to their own
/// account.
pub fn admit(call: &Call) -> Result<(), Status> {
    let Call { controller, operation, caller, .. } = call;
    let has_session = !matches!(caller.kind, CallerKind::Token | CallerKind::Certificate);
    // Logging out ends the session, so it cannot be repeated and needs no budget.
    if has_session && operation.method.name() == "Logout" {
        return Ok(());
    }
    let (budgets, now_ms) = (&controller.part::<Locks>().budgets, controller.clock.now_ms());
    if !caller.rights.has(Permission::AccessManage) {
        budgets.check(&(Budget::Failures, account(call)), now_ms)?;
    }
    // A definition that changes nothing succeeds for any viewer, and is audited.
    if operation.method.name() == "DefineVm" {
        note_failure(call);
    }
    if operation.permission == rights::SELF {
        let key = (Budget::OwnAccount, account(call));
        budgets.check(&key, now_ms)?;
        budgets.charge(key, now_ms);
    }
    Ok(())
}

pub fn note_failure(call: &Call) {
    let Call { controller, operation, caller, .. } = call;
    if !operation.read_only && !caller.rights.has(Permission::AccessManage) {
        let key = (Budget::Failures, account(call));
        controller.part::<Locks>().budgets.charge(key, controller.clock.now_ms());
    }
}

/// The account whose budgets a call uses. A user's API tokens share the user's budgets, because creating a token would
/// otherwise give the user fresh ones.
fn account(call: &Call) -> String {
    let (state, caller) = (call.controller.state(), &call.caller);
    let token = caller.token_name().and_then(|name| state.auth.token_named(name));
    match token.and_then(|(_, token)| token.owner.as_ref()) {
        Some(owner) => format!("{} {owner}", CallerKind::Local.as_str()),
        None => format!("{} {}", caller.kind.as_str(), caller.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_limit_allows_each_caller_a_burst_and_then_refills() {
        let budgets = Budgets::default();
        let allowed = |name: &str, now_ms| {
            let key = (Budget::OwnAccount, name.to_owned());
            let admitted = (0..100).take_while(|_| budgets.check(&key, now_ms).is_ok());
            admitted.fold(0, |count, _| {
                budgets.charge(key.clone(), now_ms);
                count + 1
            })
        };
        assert_eq!([allowed("ann", 0), allowed("bob", 0), allowed("ann", 10_000)], [30, 30, 5]);
    }
}
