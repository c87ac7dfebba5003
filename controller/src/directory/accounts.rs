//! Looks up the account of an LDAP user who has logged in before.

use bellwether_core::access::directories::Source;
use bellwether_outbound::{Error, ldap};
use bellwether_proto::v1;

use super::{DirectoryUser, convert};
use crate::base::controller::Controller;

pub enum AccountStatus {
    /// Each group is `GROUP@DIRECTORY`.
    Active { groups: Vec<String> },
    /// The directory has answered, and would not let this user log in.
    Disabled,
    /// The directory has not answered.
    Unknown,
}

struct Server {
    settings: v1::LdapSettings,
    ca_pem: String,
}

fn server(controller: &Controller, name: &str) -> Option<Server> {
    let state = controller.state();
    let directory = state.directories.all.get(name)?;
    let Source::Ldap(settings) = &directory.source else { return None };
    Some(Server { settings: convert::ldap(settings), ca_pem: directory.ca_pem.clone() })
}

/// Whether the search account can read the directory's users and groups. Otherwise every user would seem deleted.
pub async fn is_searchable(controller: &Controller, directory: &str) -> bool {
    let Some(server) = server(controller, directory) else { return false };
    let tested = ldap::test(&server.settings, &server.ca_pem, "").await;
    if let Err(error) = &tested {
        tracing::warn!(directory, %error, "cannot check the accounts of the directory's users");
    }
    tested.is_ok()
}

/// The status of `USER@DIRECTORY`.
pub async fn account_status(controller: &Controller, user: &str) -> AccountStatus {
    let Some((name, directory)) = user.rsplit_once('@') else { return AccountStatus::Unknown };
    let Some(server) = server(controller, directory) else { return AccountStatus::Unknown };
    let account = ldap::look_up(&server.settings, &server.ca_pem, name).await;
    match account.and_then(|it| DirectoryUser::new(directory, &it.name, &it.groups)) {
        Ok(person) => AccountStatus::Active { groups: person.groups },
        Err(Error::Refused(_)) => AccountStatus::Disabled,
        Err(error) => {
            tracing::warn!(user, %error, "cannot check the account of a directory user");
            AccountStatus::Unknown
        }
    }
}
