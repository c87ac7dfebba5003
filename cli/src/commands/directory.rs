//! `bell directory …`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use serde_json::{Value, json};

use super::Session;
use super::access::read_secret;
use crate::args::{AddLdapArgs, AddOidcArgs, DirectoryCommand, ServerTrust};
use crate::client::Directories;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Sheet, Table, escape};

pub async fn run(session: &Session<'_>, command: DirectoryCommand) -> Result<(), Failure> {
    match command {
        DirectoryCommand::AddLdap(args) => set(session, ldap(session, args)?).await,
        DirectoryCommand::AddOidc(args) => set(session, oidc(session, args)?).await,
        DirectoryCommand::List => {
            let all = list(session).await?;
            let mut table = Table::new(&["NAME", "KIND", "SERVERS"]);
            for directory in &all {
                table.row(vec![
                    directory.name.clone(),
                    kind(directory).to_owned(),
                    servers(directory),
                ]);
            }
            let json: Value = all.iter().map(to_json).collect();
            session.output.table(&json, &table, "no directories yet; see `bell directory --help`")
        }
        DirectoryCommand::Show { name } => {
            let found = list(session).await?.into_iter().find(|directory| directory.name == name);
            let directory = found.ok_or_else(|| {
                Failure::new(Exit::NotFound, format!("there is no directory `{name}`"))
                    .remedy("bell directory list")
            })?;
            session.output.result(&to_json(&directory), || sheet(&directory))
        }
        DirectoryCommand::Test { name, user } => {
            test(session, name, user.unwrap_or_default()).await
        }
        DirectoryCommand::Remove { name, yes } => remove(session, name, yes).await,
    }
}

/// The contents of `--ca-file`; empty without one.
pub(super) fn read_ca(trust: &ServerTrust) -> Result<String, Failure> {
    let Some(path) = &trust.ca_file else { return Ok(String::new()) };
    let text = bellwether_input::read_text(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    // Refuse a private key here. The leader would refuse it too, but the key would already be in the audit log by then.
    if text.contains("PRIVATE KEY") {
        Err(Failure::usage(format!("{} contains a private key", path.display()))
            .remedy("give a file with only the CA's certificates"))
    } else {
        Ok(text)
    }
}

fn ldap(session: &Session<'_>, args: AddLdapArgs) -> Result<v1::Directory, Failure> {
    let ca_pem = read_ca(&args.trust)?;
    let bind_password = match args.bind_dn {
        Some(_) => read_secret(session, "bind password", args.bind_password_file.as_deref())?,
        None => String::new(),
    };
    let ldap = v1::LdapSettings {
        urls: args.urls,
        insecure: args.insecure,
        base_dn: args.base_dn,
        bind_dn: args.bind_dn.unwrap_or_default(),
        bind_password,
        active_directory: args.active_directory,
        user_attribute: args.user_attribute.unwrap_or_default(),
        user_filter: args.user_filter.unwrap_or_default(),
        group_base_dn: args.group_base_dn.unwrap_or_default(),
    };
    Ok(v1::Directory { name: args.name, ldap: Some(ldap), oidc: None, ca_pem })
}

fn oidc(session: &Session<'_>, args: AddOidcArgs) -> Result<v1::Directory, Failure> {
    let ca_pem = read_ca(&args.trust)?;
    let client_secret = if args.public_client {
        String::new()
    } else {
        read_secret(session, "client secret", args.client_secret_file.as_deref())?
    };
    let oidc = v1::OidcSettings {
        issuer: args.issuer,
        client_id: args.client_id,
        client_secret,
        scopes: args.scopes,
        user_claim: args.user_claim.unwrap_or_default(),
        groups_claim: args.groups_claim.unwrap_or_default(),
    };
    Ok(v1::Directory { name: args.name, ldap: None, oidc: Some(oidc), ca_pem })
}

async fn set(session: &Session<'_>, request: v1::Directory) -> Result<(), Failure> {
    let name = &request.name;
    let call = async |mut client: Directories| client.set_directory(request.clone()).await;
    let directory = session
        .cluster()?
        .change(&format!("set up directory {name}"), &Subject::Cluster, call)
        .await?;
    session
        .output
        .result(&to_json(&directory), || escape(&format!("directory {name} is set up")))?;
    session.output.note(&format!(
        "Its users need a role to log in:\n  bell role grant viewer --group GROUP@{name}"
    ));
    Ok(())
}

async fn list(session: &Session<'_>) -> Result<Vec<v1::Directory>, Failure> {
    let call = async |mut client: Directories| {
        client.list_directories(v1::ListDirectoriesRequest {}).await
    };
    Ok(session.cluster()?.query("list the directories", &Subject::Cluster, call).await?.directories)
}

async fn test(session: &Session<'_>, name: String, user: String) -> Result<(), Failure> {
    let what = format!("use directory {name}");
    let request = v1::TestDirectoryRequest { name, user };
    let call = async |mut client: Directories| client.test_directory(request.clone()).await;
    // Send this as a mutation, so that one controller gets the whole timeout. A query splits the timeout between the
    // controllers, which may be too short for a slow directory.
    let result = session.cluster()?.change(&what, &Subject::Cluster, call).await?;
    let mut sheet = Sheet::new();
    sheet.add("server", &result.server).add("DN", &result.dn);
    for group in &result.groups {
        sheet.add("group", group);
    }
    for grant in &result.grants {
        let place = if grant.pool.is_empty() {
            "the cluster".to_owned()
        } else {
            format!("pool {}", grant.pool)
        };
        sheet.add(
            "role",
            format!("{} on {place}, granted to {}{}", grant.role, grant.user, grant.group),
        );
    }
    if !request.user.is_empty() && result.grants.is_empty() {
        sheet.add("role", "none, so this user cannot log in");
    }
    session.output.result(&to_json(&result), || sheet.render())
}

async fn remove(session: &Session<'_>, name: String, yes: bool) -> Result<(), Failure> {
    let question =
        escape(&format!("Remove directory {name}? Its users lose their roles and are logged out."));
    session.confirm(yes, &format!("directory remove {name}"), &question, "bell directory list")?;
    let request = v1::DirectoryRequest { name: name.clone() };
    let call = async |mut client: Directories| client.delete_directory(request.clone()).await;
    session.cluster()?.change(&format!("remove directory {name}"), &Subject::Cluster, call).await?;
    session
        .output
        .result(&json!({ "removed": name }), || escape(&format!("directory {name} removed")))
}

fn kind(directory: &v1::Directory) -> &'static str {
    match &directory.ldap {
        Some(ldap) if ldap.active_directory => "Active Directory",
        Some(_) => "LDAP",
        None => "OpenID Connect",
    }
}

fn servers(directory: &v1::Directory) -> String {
    let issuer = directory.oidc.iter().map(|oidc| oidc.issuer.clone());
    issuer
        .chain(directory.ldap.iter().flat_map(|ldap| ldap.urls.clone()))
        .collect::<Vec<_>>()
        .join(", ")
}

fn sheet(directory: &v1::Directory) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("name", &directory.name)
        .add("kind", kind(directory))
        .add("servers", servers(directory));
    sheet.add(
        "CA",
        if directory.ca_pem.is_empty() { "those of the controllers' hosts" } else { "its own" },
    );
    if let Some(ldap) = &directory.ldap {
        sheet
            .add(
                "StartTLS",
                if ldap.insecure { "off: ldap:// sends passwords unencrypted" } else { "" },
            )
            .add("base DN", &ldap.base_dn)
            .add("group base DN", &ldap.group_base_dn)
            .add("bind DN", &ldap.bind_dn)
            .add("user attribute", &ldap.user_attribute)
            .add("user filter", &ldap.user_filter);
    }
    if let Some(oidc) = &directory.oidc {
        sheet
            .add("client ID", &oidc.client_id)
            .add("scopes", oidc.scopes.join(" "))
            .add("user claim", &oidc.user_claim)
            .add("groups claim", &oidc.groups_claim);
    }
    sheet.render()
}
