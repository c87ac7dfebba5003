//! The service `Directories`.

use std::sync::Arc;

use bellwether_core::access::directories::{Directory, DirectoryChange, Source};
use bellwether_core::command::Change;
use bellwether_outbound::Error as OutboundError;
use bellwether_outbound::ldap::{self, Account};
use bellwether_outbound::oidc::{Provider, stable_user_claim};
use bellwether_proto::v1;
use bellwether_proto::v1::directories_server::{Directories, DirectoriesServer};
use bellwether_proxy::ProxySettings;
use tonic::service::Routes;

use super::{DirectoryUser, convert};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::serve;
use crate::notify::outbound_status;

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes
        .add_service(DirectoriesServer::new(DirectoriesApi { controller: Arc::clone(controller) }))
}

struct DirectoriesApi {
    controller: Arc<Controller>,
}

serve! {
    impl Directories for DirectoriesApi {
        fn list_directories(v1::ListDirectoriesRequest) -> v1::ListDirectoriesReply;
        fn set_directory(v1::Directory) -> v1::Directory;
        fn delete_directory(v1::DirectoryRequest) -> v1::Done;
        fn test_directory(v1::TestDirectoryRequest) -> v1::DirectoryTest;
    }
}

impl DirectoriesApi {
    async fn list_directories(
        &self,
        _: v1::ListDirectoriesRequest,
    ) -> Result<v1::ListDirectoriesReply, Error> {
        let state = self.controller.state();
        let directories =
            state.directories.all.iter().map(|(name, it)| convert::shown(name, it)).collect();
        Ok(v1::ListDirectoriesReply { directories })
    }

    async fn set_directory(&self, request: v1::Directory) -> Result<v1::Directory, Error> {
        let name = request.name.clone();
        let mut directory = convert::stored(request)?;
        let old = self.controller.state().directories.all.get(&name).cloned();
        if let Some(old) = &old {
            directory.keep_secret(old);
        }
        choose_user_claim(&mut directory, old.as_ref());
        self.controller.state().directories.check(&name, &directory).map_err(refusal)?;
        probe(&directory, &self.controller.proxy, "").await.map_err(outbound_status)?;
        let shown = convert::shown(&name, &directory);
        commit(&self.controller, Change::Directory(DirectoryChange::Set { name, directory }))
            .await?;
        Ok(shown)
    }

    async fn delete_directory(&self, request: v1::DirectoryRequest) -> Result<v1::Done, Error> {
        commit(&self.controller, Change::Directory(DirectoryChange::Delete { name: request.name }))
            .await?;
        Ok(v1::Done {})
    }

    async fn test_directory(
        &self,
        request: v1::TestDirectoryRequest,
    ) -> Result<v1::DirectoryTest, Error> {
        let directory =
            self.controller.state().directories.get(&request.name).cloned().map_err(refusal)?;
        let user =
            request.user.strip_suffix(&format!("@{}", request.name)).unwrap_or(&request.user);
        let Account { server, dn, name, groups } =
            probe(&directory, &self.controller.proxy, user).await.map_err(outbound_status)?;
        if request.user.is_empty() {
            return Ok(v1::DirectoryTest { server, ..v1::DirectoryTest::default() });
        }
        let person = DirectoryUser::new(&request.name, &name, &groups).map_err(outbound_status)?;
        let grants =
            crate::base::view::grants_of(&self.controller.state(), &person.name, &person.groups);
        Ok(v1::DirectoryTest { server, dn, groups: person.groups, grants })
    }
}

/// Chooses a stable OpenID Connect claim for user names, if the provider is known to reassign the default claim,
/// `preferred_username`, to other users. A directory that already uses the default claim keeps it, because existing
/// grants refer to the resulting user names.
fn choose_user_claim(new: &mut Directory, old: Option<&Directory>) {
    let has_default =
        |it: &Directory| matches!(&it.source, Source::Oidc(it) if it.user_claim.is_empty());
    if has_default(new)
        && !old.is_some_and(has_default)
        && let Source::Oidc(settings) = &mut new.source
    {
        settings.user_claim = stable_user_claim(&settings.issuer).unwrap_or_default().to_owned();
    }
}

/// Connects to a directory, and looks up `user` unless that is empty.
async fn probe(
    directory: &Directory,
    proxy: &ProxySettings,
    user: &str,
) -> Result<Account, OutboundError> {
    match &directory.source {
        Source::Ldap(settings) => {
            ldap::test(&convert::ldap(settings), &directory.ca_pem, user).await
        }
        Source::Oidc(settings) if user.is_empty() => {
            Provider::new(convert::oidc(settings), &directory.ca_pem, proxy)?.test().await?;
            Ok(Account { server: settings.issuer.clone(), ..Account::default() })
        }
        Source::Oidc(_) => Err(OutboundError::Invalid(
            "OpenID Connect cannot look up users; test without a user".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_entra_directory_gets_another_user_claim() {
        let issuer = "https://login.microsoftonline.com/tenant/v2.0".to_owned();
        let oidc = Some(v1::OidcSettings { issuer, ..<_>::default() });
        let given = convert::stored(v1::Directory { oidc, ..<_>::default() }).unwrap();
        let chosen = |old: Option<&Directory>| {
            let mut new = given.clone();
            choose_user_claim(&mut new, old);
            new
        };
        let new = chosen(None);
        assert_eq!(convert::shown("", &new).oidc.unwrap().user_claim, "oid");
        assert!(chosen(Some(&new)) == new && chosen(Some(&given)) == given);

        let mut directories = bellwether_core::access::directories::Directories::default();
        directories.all.extend([("new".to_owned(), new), ("old".to_owned(), given)]);
        let warnings = crate::directory::unstable_names(&directories);
        assert!(warnings.len() == 1 && warnings[0].starts_with("directory old"), "{warnings:?}");
    }
}
