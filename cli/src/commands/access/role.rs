//! `bell role …`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::text::excerpt;
use serde_json::json;

use super::{change, query, scope};
use crate::args::{GrantArgs, RoleCommand};
use crate::client::{Cluster, Users};
use crate::commands::Session;
use crate::exit::{Exit, Failure};
use crate::output::{Sheet, Table, escape};

pub async fn role(session: &Session<'_>, command: RoleCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    match command {
        RoleCommand::List => list(session, &catalog(cluster).await?.roles),
        RoleCommand::Permissions => permissions(session, &catalog(cluster).await?.permissions),
        RoleCommand::Show { name } => show(session, &find(cluster, &name).await?),
        RoleCommand::Create { name, permissions, description } => {
            if catalog(cluster).await?.roles.iter().any(|role| role.name == name) {
                return Err(Failure::new(
                    Exit::Conflict,
                    format!("the role {name} already exists"),
                )
                .remedy("choose another name, or change it with `bell role set`"));
            }
            let description = description.unwrap_or_default();
            set(session, cluster, v1::Role { name, description, permissions, built_in: false })
                .await
        }
        RoleCommand::Set { name, add, remove, description } => {
            let mut role = find(cluster, &name).await?;
            if let Some(absent) = remove.iter().find(|it| !role.permissions.contains(it)) {
                let message = format!("the role {name} has no permission `{}`", excerpt(absent));
                return Err(
                    Failure::new(Exit::Conflict, message).remedy(format!("bell role show {name}"))
                );
            }
            role.permissions.retain(|it| !remove.contains(it));
            role.permissions.extend(add);
            role.description = description.unwrap_or(role.description);
            set(session, cluster, role).await
        }
        RoleCommand::Delete { name } => {
            let call = async |mut api: Users| {
                api.delete_role(v1::RoleRequest { name: name.clone() }).await
            };
            change(cluster, "delete the role", call).await?;
            session
                .output
                .result(&json!({ "deleted": name }), || escape(&format!("role {name} deleted")))
        }
        RoleCommand::Grant(args) => {
            let grant = grant_of(args);
            let call = async |mut api: Users| api.add_grant(grant.clone()).await;
            print_grant(session, &change(cluster, "grant the role", call).await?, "has")
        }
        RoleCommand::Revoke(args) => {
            let grant = grant_of(args);
            let call = async |mut api: Users| api.remove_grant(grant.clone()).await;
            change(cluster, "revoke the role", call).await?;
            print_grant(session, &grant, "no longer has")
        }
        RoleCommand::Grants => grants(session, cluster).await,
    }
}

async fn catalog(cluster: &Cluster) -> Result<v1::ListRolesReply, Failure> {
    let call = async |mut api: Users| api.list_roles(v1::ListRolesRequest {}).await;
    query(cluster, "list the roles", call).await
}

async fn find(cluster: &Cluster, name: &str) -> Result<v1::Role, Failure> {
    catalog(cluster).await?.roles.into_iter().find(|role| role.name == name).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no role `{}`", excerpt(name)))
            .remedy("`bell role list` shows the roles")
    })
}

async fn set(session: &Session<'_>, cluster: &Cluster, role: v1::Role) -> Result<(), Failure> {
    let call = async |mut api: Users| api.set_role(role.clone()).await;
    show(session, &change(cluster, "save the role", call).await?)
}

fn show(session: &Session<'_>, role: &v1::Role) -> Result<(), Failure> {
    let mut sheet = Sheet::new();
    sheet
        .add("Name", role.name.as_str())
        .add("Description", role.description.as_str())
        .add("Permissions", role.permissions.join(" "));
    session.output.result(&to_json(role), || sheet.render())
}

fn list(session: &Session<'_>, roles: &[v1::Role]) -> Result<(), Failure> {
    let mut table = Table::new(&["NAME", "KIND", "PERMISSIONS", "DESCRIPTION"]);
    for role in roles {
        let kind = if role.built_in { "built-in" } else { "custom" };
        let count = role.permissions.len().to_string();
        table.row(vec![role.name.clone(), kind.into(), count, role.description.clone()]);
    }
    session.output.table(&roles.iter().map(to_json).collect(), &table, "")
}

fn permissions(session: &Session<'_>, permissions: &[v1::Permission]) -> Result<(), Failure> {
    let mut table = Table::new(&["NAME", "APPLIES TO", "ALLOWS"]);
    for permission in permissions {
        let reach = if permission.pooled { "cluster, pool" } else { "cluster" };
        table.row(vec![permission.name.clone(), reach.into(), permission.description.clone()]);
    }
    session.output.table(&permissions.iter().map(to_json).collect(), &table, "")
}

fn grant_of(args: GrantArgs) -> v1::RoleGrant {
    v1::RoleGrant {
        user: args.user.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        role: args.role,
        pool: args.pool.unwrap_or_default(),
    }
}

fn subject(grant: &v1::RoleGrant) -> String {
    if grant.group.is_empty() {
        format!("user {}", grant.user)
    } else {
        format!("group {}", grant.group)
    }
}

fn print_grant(session: &Session<'_>, grant: &v1::RoleGrant, verb: &str) -> Result<(), Failure> {
    let text =
        format!("{} {verb} the role {} on {}", subject(grant), grant.role, scope(&grant.pool));
    session.output.result(&to_json(grant), || escape(&text))
}

async fn grants(session: &Session<'_>, cluster: &Cluster) -> Result<(), Failure> {
    let call = async |mut api: Users| api.list_grants(v1::ListGrantsRequest {}).await;
    let grants = query(cluster, "list the grants", call).await?.grants;
    let mut table = Table::new(&["WHO", "ROLE", "ON"]);
    for grant in &grants {
        table.row(vec![subject(grant), grant.role.clone(), scope(&grant.pool)]);
    }
    let json = grants.iter().map(to_json).collect();
    session.output.table(&json, &table, "there are no grants; see `bell role grant --help`")
}
