//! Lists and confirms the access that a recovery has suspended.

use bellwether_core::command::Change;
use bellwether_core::recovery::{AccessList, RecoveryChange};
use bellwether_core::version;
use bellwether_proto::v1;

use super::backups::BackupsApi;
use crate::base::commit::{commit, refusal};
use crate::base::error::Error;

impl BackupsApi {
    pub(super) async fn list_suspended_access(
        &self,
        _: v1::ListSuspendedAccessRequest,
    ) -> Result<v1::SuspendedAccess, Error> {
        Ok(self.suspended())
    }

    pub(super) async fn confirm_access(
        &self,
        request: v1::ConfirmAccessRequest,
        by: String,
    ) -> Result<v1::SuspendedAccess, Error> {
        let controller = &self.controller;
        version::require(&controller.state(), &controller.support(None), version::ADOPTION)
            .map_err(refusal)?;
        let v1::ConfirmAccessRequest { users, tokens, directories, all, certificates } = request;
        let mut access =
            if all { controller.state().suspended_access() } else { AccessList::default() };
        access.users.extend(users.iter().map(|name| name.to_lowercase()));
        access.tokens.extend(tokens);
        access.directories.extend(directories);
        access.certificates.extend(certificates);
        commit(controller, Change::Recovery(RecoveryChange::ConfirmAccess { access, by })).await?;
        Ok(self.suspended())
    }

    fn suspended(&self) -> v1::SuspendedAccess {
        let AccessList { users, tokens, directories, certificates } =
            self.controller.state().suspended_access();
        v1::SuspendedAccess {
            users: Vec::from_iter(users),
            tokens: Vec::from_iter(tokens),
            directories: Vec::from_iter(directories),
            certificates: Vec::from_iter(certificates),
        }
    }
}
