//! `bell user …`.

use std::io::{IsTerminal, stdin};
use std::path::Path;

use bellwether_proto::v1;
use bellwether_schema::to_json;
use serde_json::json;

use super::secret::{read_new_password, read_stdin};
use super::{change, query, read_secret, roles, time_or_dash};
use crate::args::UserCommand;
use crate::client::{Sessions, Users};
use crate::commands::Session;
use crate::exit::Failure;
use crate::output::{Sheet, Table, escape};

pub async fn user(session: &Session<'_>, command: UserCommand) -> Result<(), Failure> {
    match command {
        UserCommand::Create { name, role, pool, description, password_file } => {
            let request = v1::CreateUserRequest {
                name,
                password: given_password(session, password_file.as_deref())?,
                description: description.unwrap_or_default(),
                role: role.unwrap_or_default(),
                pool: pool.unwrap_or_default(),
            };
            let call = async |mut api: Users| api.create_user(request.clone()).await;
            print_reply(session, &change(&session.cluster()?, "create the user", call).await?)
        }
        UserCommand::List => list(session).await,
        UserCommand::Show { name } => {
            let call =
                async |mut api: Users| api.get_user(v1::UserRequest { name: name.clone() }).await;
            let user = query(&session.cluster()?, "show the user", call).await?;
            session.output.result(&to_json(&user), || sheet(&user).render())
        }
        UserCommand::Set { name, description, disable, enable, remove_totp } => {
            let disabled = if disable || enable { Some(disable) } else { None };
            edit(
                session,
                v1::EditUserRequest { name, password: None, description, disabled, remove_totp },
            )
            .await
        }
        UserCommand::Password { name: Some(name), password_file } => {
            let password = Some(given_password(session, password_file.as_deref())?);
            edit(session, v1::EditUserRequest { name, password, ..Default::default() }).await
        }
        UserCommand::Password { name: None, .. } => change_own_password(session).await,
        UserCommand::Totp { code: Some(code) } => confirm_totp(session, code).await,
        UserCommand::Totp { code: None } => begin_totp(session).await,
        UserCommand::Logout { name } => {
            let call = async |mut api: Users| {
                api.end_sessions(v1::UserRequest { name: name.clone() }).await
            };
            change(&session.cluster()?, "end the sessions", call).await?;
            session
                .output
                .result(&json!({ "logged_out": name }), || escape(&format!("{name} is logged out")))
        }
        UserCommand::Delete { name, yes } => delete(session, &name, yes).await,
    }
}

/// Reads the password from `file`. Without a file, returns an empty password, which makes the cluster generate one.
fn given_password(session: &Session<'_>, file: Option<&Path>) -> Result<String, Failure> {
    file.map_or(Ok(String::new()), |file| read_secret(session, "password", Some(file)))
}

async fn list(session: &Session<'_>) -> Result<(), Failure> {
    let call = async |mut api: Users| api.list_users(v1::ListUsersRequest {}).await;
    let users = query(&session.cluster()?, "list the users", call).await?.users;
    let mut table = Table::new(&["NAME", "STATE", "ROLES", "LAST LOGIN", "DESCRIPTION"]);
    for user in &users {
        let name = user.name.clone();
        let description = user.description.clone();
        table.row(vec![
            name,
            state(user),
            roles(&user.grants),
            time_or_dash(user.last_login_ms),
            description,
        ]);
    }
    let json = users.iter().map(to_json).collect();
    session.output.table(&json, &table, "there are no local users; see `bell user create --help`")
}

fn state(user: &v1::User) -> String {
    let state = if user.disabled { "disabled" } else { "enabled" };
    format!("{state}{}", if user.totp { ", TOTP" } else { "" })
}

fn sheet(user: &v1::User) -> Sheet {
    let mut sheet = Sheet::new();
    sheet
        .add("Name", user.name.as_str())
        .add("Description", user.description.as_str())
        .add("State", state(user))
        .add("Roles", roles(&user.grants))
        .add("Created", time_or_dash(user.created_at_ms))
        .add("Last login", time_or_dash(user.last_login_ms));
    sheet
}

async fn edit(session: &Session<'_>, request: v1::EditUserRequest) -> Result<(), Failure> {
    let call = async |mut api: Users| api.edit_user(request.clone()).await;
    print_reply(session, &change(&session.cluster()?, "change the user", call).await?)
}

fn print_reply(session: &Session<'_>, reply: &v1::UserReply) -> Result<(), Failure> {
    let mut sheet = reply.user.as_ref().map_or(Sheet::new(), sheet);
    sheet.add("Password", reply.password.as_str());
    session.output.result(&to_json(reply), || sheet.render())?;
    if !reply.password.is_empty() {
        session.output.note(
            "The password is shown only once. Its user can change it with `bell user password`.",
        );
    }
    Ok(())
}

async fn delete(session: &Session<'_>, name: &str, yes: bool) -> Result<(), Failure> {
    let question =
        escape(&format!("Delete the user {name} with their grants, sessions and API tokens?"));
    let command = format!("user delete {}", bellwether_types::text::shell_word(name));
    session.confirm(yes, &command, &question, "`bell user set NAME --disable` can be undone")?;
    let call =
        async |mut api: Users| api.delete_user(v1::UserRequest { name: name.to_owned() }).await;
    change(&session.cluster()?, "delete the user", call).await?;
    session.output.result(&json!({ "deleted": name }), || escape(&format!("user {name} deleted")))
}

async fn change_own_password(session: &Session<'_>) -> Result<(), Failure> {
    let (old_password, new_password) = if stdin().is_terminal() {
        (read_secret(session, "current password", None)?, read_new_password(session)?)
    } else {
        let text = read_stdin().map_err(|error| Failure::usage(error.to_string()))?;
        let [old, new] = text.lines().collect::<Vec<_>>()[..] else {
            return Err(Failure::usage(
                "standard input must have two lines: the current and the new password",
            ));
        };
        (old.to_owned(), new.to_owned())
    };
    let request = v1::ChangePasswordRequest { old_password, new_password };
    let call = async |mut api: Sessions| api.change_password(request.clone()).await;
    change(&session.cluster()?, "change the password", call).await?;
    session.output.result(&json!({ "changed": true }), || "password changed".into())
}

async fn begin_totp(session: &Session<'_>) -> Result<(), Failure> {
    let request = v1::BeginTotpRequest { password: read_secret(session, "password", None)? };
    let call = async |mut api: Sessions| api.begin_totp(request.clone()).await;
    let secret = change(&session.cluster()?, "set up the second factor", call).await?;
    let text = || {
        Sheet::new().add("Secret", secret.secret.as_str()).add("URL", secret.url.as_str()).render()
    };
    session.output.result(&to_json(&secret), text)?;
    let question = "Add the secret to your authenticator app, and enter its code:";
    if !session.output.is_json()
        && let Some(code) = session.output.question(question)
    {
        return confirm_totp(session, code).await;
    }
    session
        .output
        .note("Add the secret to your authenticator app, then run `bell user totp --code DIGITS`.");
    Ok(())
}

async fn confirm_totp(session: &Session<'_>, code: String) -> Result<(), Failure> {
    let call = async |mut api: Sessions| {
        api.confirm_totp(v1::ConfirmTotpRequest { code: code.clone() }).await
    };
    change(&session.cluster()?, "confirm the second factor", call).await?;
    session.output.result(&json!({ "totp": true }), || "the second factor is on".into())
}
