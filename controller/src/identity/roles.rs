//! Managing roles and grants.

use bellwether_core::access::auth::{Auth, AuthChange, BuiltInRole, CustomRole, Grant, Permission};
use bellwether_proto::v1;

use super::account::names;
use super::{IdentityApi, non_empty};
use crate::base::error::Error;
use crate::base::view::grant_view;

impl IdentityApi {
    pub(super) async fn list_roles(
        &self,
        _: v1::ListRolesRequest,
    ) -> Result<v1::ListRolesReply, Error> {
        let state = self.controller.state();
        let mut roles = Vec::from(BuiltInRole::ALL.map(|role| role_view(&state.auth, role.name())));
        roles.extend(state.auth.roles.keys().map(|name| role_view(&state.auth, name)));
        let permissions = Permission::ALL.iter().map(|it| v1::Permission {
            name: it.name().to_owned(),
            description: it.description().to_owned(),
            pooled: it.is_pooled(),
        });
        Ok(v1::ListRolesReply { roles, permissions: permissions.collect() })
    }

    pub(super) async fn set_role(&self, request: v1::Role) -> Result<v1::Role, Error> {
        let v1::Role { name, description, permissions, .. } = request;
        let role = CustomRole { description, permissions: permissions.into_iter().collect() };
        self.commit(AuthChange::SetRole { name: name.clone(), role }).await?;
        Ok(role_view(&self.controller.state().auth, &name))
    }

    pub(super) async fn delete_role(&self, request: v1::RoleRequest) -> Result<v1::Done, Error> {
        self.commit(AuthChange::DeleteRole { name: request.name }).await
    }

    pub(super) async fn list_grants(
        &self,
        _: v1::ListGrantsRequest,
    ) -> Result<v1::ListGrantsReply, Error> {
        let grants = self.controller.state().auth.grants.iter().map(grant_view).collect();
        Ok(v1::ListGrantsReply { grants })
    }

    pub(super) async fn add_grant(&self, request: v1::RoleGrant) -> Result<v1::RoleGrant, Error> {
        let grant = grant_from(request)?;
        crate::directory::refuse_logon_name(&self.controller, &grant.subject, grant.is_group)
            .await?;
        let reply = grant_view(&grant);
        self.commit(AuthChange::AddGrant(grant)).await?;
        Ok(reply)
    }

    pub(super) async fn remove_grant(&self, request: v1::RoleGrant) -> Result<v1::Done, Error> {
        self.commit(AuthChange::RemoveGrant(grant_from(request)?)).await
    }
}

fn role_view(auth: &Auth, name: &str) -> v1::Role {
    let built_in = BuiltInRole::from_name(name);
    let description = match built_in {
        Some(BuiltInRole::Viewer) => "Sees the cluster, its VMs, backups and sites",
        Some(BuiltInRole::Operator) => "Also creates, changes and runs VMs, and maintains nodes",
        Some(BuiltInRole::Admin) => "Has every permission",
        None => auth.roles.get(name).map_or("", |role| role.description.as_str()),
    };
    v1::Role {
        name: name.to_owned(),
        description: description.to_owned(),
        permissions: names(&auth.role(name).unwrap_or_default()),
        built_in: built_in.is_some(),
    }
}

fn grant_from(wire: v1::RoleGrant) -> Result<Grant, Error> {
    let (is_group, subject) = match (non_empty(wire.user), non_empty(wire.group)) {
        (Some(user), None) => (false, user),
        (None, Some(group)) => (true, group),
        _ => return Err(Error::invalid("give either a user or a group")),
    };
    Ok(Grant {
        is_group,
        subject: subject.to_lowercase(),
        role: wire.role,
        pool: non_empty(wire.pool),
    })
}
