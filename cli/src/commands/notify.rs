//! `bell notify …`.

use std::path::Path;

use bellwether_input::read_text;
use bellwether_proto::v1;
use bellwether_schema::to_json;
use serde_json::{Value, json};

use super::Session;
use super::access::read_secret;
use super::directory::read_ca;
use crate::args::{AddMailArgs, AddWebhookArgs, NotifyCommand, NotifyTarget};
use crate::client::Notifications;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Table, escape, local};

pub async fn run(session: &Session<'_>, command: NotifyCommand) -> Result<(), Failure> {
    match command {
        NotifyCommand::AddWebhook(args) => set(session, webhook(session, args)?).await,
        NotifyCommand::AddMail(args) => set(session, mail(session, args)?).await,
        NotifyCommand::List => list(session).await,
        NotifyCommand::Test { name } => {
            let request = v1::NotificationRequest { name: name.clone() };
            let call =
                async |mut client: Notifications| client.test_notification(request.clone()).await;
            session.cluster()?.change(&format!("notify {name}"), &Subject::Cluster, call).await?;
            session.output.result(&json!({ "tested": name }), || {
                escape(&format!("{name} accepted the test message"))
            })
        }
        NotifyCommand::Remove { name } => {
            let request = v1::NotificationRequest { name: name.clone() };
            let call =
                async |mut client: Notifications| client.delete_notification(request.clone()).await;
            session
                .cluster()?
                .change(&format!("remove target {name}"), &Subject::Cluster, call)
                .await?;
            session
                .output
                .result(&json!({ "removed": name }), || escape(&format!("target {name} removed")))
        }
    }
}

fn target(args: NotifyTarget) -> Result<v1::Notification, Failure> {
    let NotifyTarget { name, level, nodes, vms, pools, text, trust } = args;
    let text = text.unwrap_or_default();
    let ca_pem = read_ca(&trust)?;
    Ok(v1::Notification { name, level, nodes, vms, pools, text, ca_pem, ..Default::default() })
}

fn webhook(session: &Session<'_>, args: AddWebhookArgs) -> Result<v1::Notification, Failure> {
    let target = target(args.target)?;
    let url = read_secret(session, "webhook URL", args.url_file.as_deref())?;
    let secret = args
        .secret_file
        .map(|file| read_secret(session, "signing key", Some(&file)))
        .transpose()?;
    let headers = args.headers_file.as_deref().map(read_headers).transpose()?;
    let webhook = v1::WebhookSettings {
        url,
        secret: secret.unwrap_or_default(),
        clear_headers: args.no_headers || headers.is_some(),
        headers: headers.unwrap_or_default(),
        ..Default::default()
    };
    Ok(v1::Notification { webhook: Some(webhook), ..target })
}

fn read_headers(file: &Path) -> Result<Vec<String>, Failure> {
    let text = read_text(file).map_err(|error| {
        Failure::usage(format!("cannot read the headers: {}: {error}", file.display()))
    })?;
    Ok(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

fn mail(session: &Session<'_>, args: AddMailArgs) -> Result<v1::Notification, Failure> {
    let AddMailArgs { server, from, to, user, password_file, insecure, target: common } = args;
    let target = target(common)?;
    let password = match user {
        Some(_) => read_secret(session, "mail password", password_file.as_deref())?,
        None => String::new(),
    };
    let mail =
        v1::MailSettings { server, insecure, user: user.unwrap_or_default(), password, from, to };
    Ok(v1::Notification { mail: Some(mail), ..target })
}

async fn set(session: &Session<'_>, request: v1::Notification) -> Result<(), Failure> {
    let name = &request.name;
    let call = async |mut client: Notifications| client.set_notification(request.clone()).await;
    let target = session
        .cluster()?
        .change(&format!("set up target {name}"), &Subject::Cluster, call)
        .await?;
    if let (Some(given), Some(stored)) = (&request.webhook, &target.webhook)
        && stored.header_names.len() < given.headers.len()
    {
        let message =
            format!("target {name} is set up without headers, which need cluster version 4");
        return Err(Failure::new(Exit::Conflict, message).remedy("upgrade all controllers"));
    }
    session.output.result(&to_json(&target), || escape(&format!("target {name} is set up")))?;
    session.output.note(&format!("To send a test message:\n  bell notify test {name}"));
    Ok(())
}

async fn list(session: &Session<'_>) -> Result<(), Failure> {
    let call = async |mut client: Notifications| {
        client.list_notifications(v1::ListNotificationsRequest {}).await
    };
    let all =
        session.cluster()?.query("list the targets", &Subject::Cluster, call).await?.notifications;
    let mut table = Table::new(&["NAME", "TO", "FILTER", "WAITING", "LAST SENT", "STATE"]);
    for it in &all {
        let to = it
            .webhook
            .iter()
            .map(|hook| hook.url.clone())
            .chain(it.mail.iter().map(|mail| mail.to.join(", ")));
        let sent = if it.last_sent_ms == 0 { "never".to_owned() } else { local(it.last_sent_ms) };
        let state = if it.last_error.is_empty() {
            "ok".to_owned()
        } else {
            format!("failing: {}", it.last_error)
        };
        table.row(vec![
            it.name.clone(),
            to.collect(),
            filter(it),
            it.pending.to_string(),
            sent,
            state,
        ]);
    }
    let json: Value = all.iter().map(to_json).collect();
    session.output.table(&json, &table, "no notification targets yet; see `bell notify --help`")
}

fn filter(target: &v1::Notification) -> String {
    let mut parts = vec![target.level.clone()];
    for (kind, names) in [("node", &target.nodes), ("VM", &target.vms), ("pool", &target.pools)] {
        parts.extend(names.iter().map(|name| format!("{kind} {name}")));
    }
    if !target.text.is_empty() {
        parts.push(format!("\"{}\"", target.text));
    }
    parts.join(", ")
}
