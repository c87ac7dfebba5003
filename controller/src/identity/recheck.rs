//! Asks the LDAP directories about every user who has a session or a token, and records what has changed.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::version;
use futures::{StreamExt, stream};

use super::commit;
use super::login::kept_groups;
use crate::base::controller::Controller;
use crate::directory::{self, AccountStatus};

const INTERVAL: Duration = Duration::from_secs(120);
const CONCURRENT_LOOKUPS_MAX: usize = 4;

/// Runs on the leader. It begins at once, so that changes of the leader do not put the check off.
pub async fn recheck_accounts(controller: Arc<Controller>) {
    loop {
        if controller.state().version >= version::DIRECTORY_ACCOUNTS {
            let directories = controller.state().directories.ldap_names();
            for name in directories {
                recheck_directory(&controller, &name).await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn recheck_directory(controller: &Controller, name: &str) {
    let users = controller.state().auth.active_users_of(name, controller.clock.now_ms());
    if users.is_empty() || !directory::is_searchable(controller, name).await {
        return;
    }
    stream::iter(users)
        .for_each_concurrent(CONCURRENT_LOOKUPS_MAX, |user| recheck_user(controller, user))
        .await;
}

async fn recheck_user(controller: &Controller, user: String) {
    let groups = match directory::account_status(controller, &user).await {
        AccountStatus::Active { groups } => Some(kept_groups(&controller.state().auth, groups)),
        AccountStatus::Disabled => None,
        AccountStatus::Unknown => return,
    };
    let Some(change) = controller.state().auth.account_update(&user, groups) else { return };
    if let Err(error) = commit(controller, change).await {
        tracing::debug!(user, error = error.message(), "cannot record a directory user's status");
    }
}
