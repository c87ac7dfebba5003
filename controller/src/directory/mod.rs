//! Logins through LDAP and OpenID Connect, and the service that configures them.
//!
//! A user who is logging in is not authenticated yet. So if the directory cannot be queried, that user is told only
//! that it is unavailable. The reason goes to the log, and `bell directory test` shows it.

mod accounts;
mod api;
mod convert;
mod logon_name;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::SUBJECT_BYTES_MAX;
use bellwether_core::access::directories::{Directories, Directory, Source};
use bellwether_outbound::Error as OutboundError;
use bellwether_outbound::ldap;
use bellwether_outbound::oidc::{Attempt, Provider, stable_user_claim};
use bellwether_proto::v1;
use bellwether_types::text::{excerpt, needs_escape};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::controller::Controller;
use crate::base::error::Error;

pub use self::accounts::{AccountStatus, account_status, is_searchable};
pub use self::api::add_routes;
pub use self::logon_name::{account_name, refuse_logon_name};

/// How many logins may query one directory at a time, and how long another login waits for its turn.
const LOGINS_MAX: usize = 16;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// A user whom a directory has authenticated.
#[derive(Clone, Debug)]
pub struct DirectoryUser {
    /// `USER@DIRECTORY`, in lower case.
    pub name: String,
    /// Each is `GROUP@DIRECTORY`, in lower case.
    pub groups: Vec<String>,
    /// The directory omitted the groups, because there are too many.
    pub lacks_groups: bool,
}

impl DirectoryUser {
    fn new(directory: &str, name: &str, groups: &[String]) -> Result<Self, OutboundError> {
        // Treat the Kelvin sign as special: lower-casing turns it into the letter k, which could produce another user's
        // name.
        let is_odd = |it: char| needs_escape(it) || it == '\u{212a}';
        let qualified = |name: &str| {
            let full = format!("{}@{directory}", name.to_lowercase());
            if !name.is_empty() && !name.contains(is_odd) && full.len() <= SUBJECT_BYTES_MAX {
                Some(full)
            } else {
                None
            }
        };
        let unusable =
            || OutboundError::Refused(format!("`{}` cannot be a user's name", excerpt(name)));
        let groups = groups.iter().filter_map(|group| qualified(group)).collect();
        Ok(Self { name: qualified(name).ok_or_else(unusable)?, groups, lacks_groups: false })
    }
}

/// This controller's cached client for each directory.
#[derive(Default)]
pub struct Clients(Mutex<BTreeMap<String, Arc<Client>>>);

struct Client {
    directory: Directory,
    /// The OpenID Connect provider; `None` for other kinds of directory.
    provider: Option<Provider>,
    logins: Arc<Semaphore>,
}

impl Client {
    /// The client for the directory's present settings, if there is such a directory.
    fn of(controller: &Controller, name: &str) -> Result<Option<Arc<Self>>, Error> {
        let Some(directory) = controller.state().directories.all.get(name).cloned() else {
            return Ok(None);
        };
        let mut clients = controller.part::<Clients>().0.lock();
        if let Some(client) = clients.get(name).filter(|client| client.directory == directory) {
            return Ok(Some(Arc::clone(client)));
        }
        let provider = match &directory.source {
            Source::Oidc(settings) => {
                Some(Provider::new(convert::oidc(settings), &directory.ca_pem, &controller.proxy))
            }
            Source::Ldap(_) => None,
        };
        let provider = provider.transpose().map_err(|error| cannot_ask(name, &error))?;
        let client =
            Arc::new(Self { directory, provider, logins: Arc::new(Semaphore::new(LOGINS_MAX)) });
        clients.retain(|name, _| controller.state().directories.contains(name));
        clients.insert(name.to_owned(), Arc::clone(&client));
        Ok(Some(client))
    }

    async fn admit(&self) -> Result<OwnedSemaphorePermit, Error> {
        match tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.logins).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Error::exhausted(
                "too many logins are waiting for this directory; try again soon",
            )),
        }
    }
}

/// Returns `None` if the name or the password is wrong.
pub async fn check_password(
    controller: &Arc<Controller>,
    directory: &str,
    user: &str,
    password: &str,
) -> Result<Option<DirectoryUser>, Error> {
    let Some(client) = Client::of(controller, directory)? else { return Ok(None) };
    let Source::Ldap(settings) = &client.directory.source else { return Ok(None) };
    let _permit = client.admit().await?;
    let account =
        ldap::log_in(&convert::ldap(settings), &client.directory.ca_pem, user, password).await;
    match account.and_then(|account| DirectoryUser::new(directory, &account.name, &account.groups))
    {
        Ok(person) => Ok(Some(person)),
        Err(OutboundError::Refused(_)) => Ok(None),
        Err(error) => Err(cannot_ask(directory, &error)),
    }
}

pub async fn begin_oidc(
    controller: &Arc<Controller>,
    request: v1::BeginOidcLoginRequest,
) -> Result<v1::OidcRedirect, Error> {
    let (name, client) = (request.name.as_str(), Client::of(controller, &request.name)?);
    let provider =
        client.as_ref().and_then(|it| it.provider.as_ref()).ok_or_else(|| no_provider(name))?;
    let key = controller.state_key().map_err(Error::refused)?;
    let begun = provider.begin(name, &request.redirect_url).await;
    let (url, attempt) = begun.map_err(|error| oidc_status(name, error))?;
    let attempt = attempt
        .seal(&key, crate::base::clock::wall_ms())
        .map_err(|error| oidc_status(name, error))?;
    Ok(v1::OidcRedirect { url, attempt })
}

pub async fn finish_oidc(
    controller: &Arc<Controller>,
    request: &v1::FinishOidcLoginRequest,
) -> Result<DirectoryUser, Error> {
    let key = controller.state_key().map_err(Error::refused)?;
    let attempt =
        Attempt::open(&request.attempt, &request.state, &key, crate::base::clock::wall_ms());
    let attempt = attempt.map_err(|error| oidc_status("", error))?;
    let name = attempt.directory.as_str();
    let client = Client::of(controller, name)?.ok_or_else(|| no_provider(name))?;
    let provider = client.provider.as_ref().ok_or_else(|| no_provider(name))?;
    let _permit = client.admit().await?;
    let identity = provider.finish(&attempt, &request.code).await;
    let person = identity.and_then(|identity| {
        let person = DirectoryUser::new(name, &identity.name, &identity.groups)?;
        Ok(DirectoryUser { lacks_groups: identity.lacks_groups, ..person })
    });
    person.map_err(|error| oidc_status(name, error))
}

/// Returns a warning for each OpenID Connect provider whose user names come from a claim that the provider can reassign
/// to another person.
pub fn unstable_names(directories: &Directories) -> Vec<String> {
    let warning = |(name, directory): (&String, &Directory)| {
        let Source::Oidc(settings) = &directory.source else { return None };
        let is_unstable = matches!(settings.user_claim.as_str(), "" | "preferred_username");
        if !is_unstable {
            return None;
        }
        let claim = stable_user_claim(&settings.issuer)?;
        Some(format!(
            "directory {name} names users by preferred_username, which its provider can give to someone else, who \
             then has their roles; add it again with `--user-claim {claim}`, and grant the users' roles again"
        ))
    };
    directories.all.iter().filter_map(warning).collect()
}

fn no_provider(name: &str) -> Error {
    let name = excerpt(name);
    Error::not_found(format!(
        "there is no OpenID Connect provider `{name}`; choose another way to log in"
    ))
}

fn oidc_status(directory: &str, error: OutboundError) -> Error {
    match error {
        OutboundError::Invalid(text) => Error::invalid(text),
        OutboundError::Refused(text) => Error::unauthenticated(format!("{text}; log in again")),
        OutboundError::Failed(_) => cannot_ask(directory, &error),
    }
}

fn cannot_ask(directory: &str, error: &OutboundError) -> Error {
    tracing::warn!(directory, %error, "a login failed because of the directory");
    Error::refused(format!(
        "directory {directory} cannot be reached or is not set up correctly; log in as a local user, and run \
         `bell directory test {directory}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_in_lower_case_and_cannot_pose_as_others() {
        let groups = ["Ops", "", "a\nb", "\u{212a}ey"].map(str::to_owned);
        let person = DirectoryUser::new("corp", "Ann", &groups).unwrap();
        assert_eq!(
            (person.name.as_str(), person.groups),
            ("ann@corp", vec!["ops@corp".to_owned()])
        );
        assert!(DirectoryUser::new("corp", "\u{212a}im", &[]).is_err());
    }
}
