//! Whether a caller has the permission for an RPC, at its start and while its stream is open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_schema::Operation;
use tonic::Status;

use super::call::Call;
use crate::base::caller::Caller;
use crate::{identity, scope};

/// The two special values of `Operation::permission` that are not permission names.
pub const PUBLIC: &str = "public";
pub const SELF: &str = "self";

const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that the caller has the permission that the RPC needs. The caller must already be authenticated, unless the
/// RPC is public.
pub fn check(caller: &Caller, operation: &Operation) -> Result<(), Status> {
    let name = operation.permission.as_str();
    if name == PUBLIC || name == SELF {
        return Ok(());
    }
    let Some(permission) = Permission::from_name(name) else {
        return Err(Status::permission_denied(format!("`{name}` is not a permission")));
    };
    let place = match (caller.rights.has(permission), caller.rights.has_anywhere(permission)) {
        (true, _) => return Ok(()),
        (false, true) if operation.pooled => return Ok(()),
        (false, true) => " on the whole cluster",
        (false, false) => "",
    };
    Err(Status::permission_denied(format!(
        "{} lacks the permission `{name}`{place}; ask an administrator for a role that has it",
        caller.name
    )))
}

/// Waits until the caller of an open stream may no longer use it, sets `is_cut_off`, and returns the reason.
pub async fn lost(call: Call, is_cut_off: Arc<AtomicBool>) -> Status {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if let Err(status) = recheck(&call) {
            is_cut_off.store(true, Ordering::Relaxed);
            return status;
        }
    }
}

fn recheck(call: &Call) -> Result<(), Status> {
    let Call { controller, operation, caller: before, .. } = call;
    let now = identity::authenticate(controller, before.credential.clone(), before.address)?;
    check(&now, operation)?;
    if operation.audited {
        // Check the scope again, because the VM may have left the caller's pool.
        return scope::check(controller, &now, operation, &call.first).map_err(Status::from);
    }
    let mut lost = taken_away(&before.rights, &now.rights);
    match operation.read_only {
        // End the stream if any permission was lost, because the handler filters its messages by the rights that the
        // caller had when the stream was opened.
        true if lost.next().is_some() => {
            Err(Status::unavailable("the caller's rights have changed; repeat the request"))
        }
        false if lost.any(|permission| permission.name() == operation.permission) => {
            let (name, permission) = (&now.name, &operation.permission);
            Err(Status::permission_denied(format!("{name} has lost the permission `{permission}`")))
        }
        _ => Ok(()),
    }
}

/// The permissions that were held on the cluster or on a pool, and no longer are.
fn taken_away(before: &Rights, now: &Rights) -> impl Iterator<Item = Permission> {
    let pools = before.pools.iter().map(|(pool, held)| (Some(pool.as_str()), held));
    let places = pools.chain([(None, &before.cluster)]);
    places
        .flat_map(move |(pool, held)| held.iter().copied().filter(move |it| !now.has_in(*it, pool)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_is_lost_only_if_nothing_else_covers_it() {
        let on = |pool| {
            let mut rights = Rights::default();
            rights.add([Permission::VmView], pool);
            rights
        };
        let lost = |before, now| taken_away(&on(before), &on(now)).count();
        assert_eq!([lost(Some("a"), Some("a")), lost(Some("a"), None)], [0, 0]);
        assert_eq!([lost(Some("a"), Some("b")), lost(None, Some("a"))], [1, 1]);
    }
}
