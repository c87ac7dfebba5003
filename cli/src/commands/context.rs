//! `bell context …`.

use std::net::SocketAddr;

use bellwether_member::KnownController;
use bellwether_proto::v1;
use serde_json::{Value, json};

use super::Session;
use super::cluster::cluster_status;
use crate::args::{ContextAdd, ContextCommand};
use crate::client::Cluster;
use crate::client::login::Login;
use crate::contexts::{Context, ContextFile, Contexts};
use crate::exit::{Exit, Failure};
use crate::output::{contexts as contexts_table, escape};

pub async fn run(session: &Session<'_>, command: ContextCommand) -> Result<(), Failure> {
    match command {
        ContextCommand::List => list(session),
        ContextCommand::Use { name } => use_context(session, &name),
        ContextCommand::Show { name } => show(session, name.as_deref()),
        ContextCommand::Add(args) => add(session, args),
        ContextCommand::Refresh { name } => refresh(session, name.as_deref()).await,
        ContextCommand::Remove { name } => remove(session, &name),
    }
}

fn to_json(all: &Contexts, name: &str, context: &Context) -> Value {
    let endpoints: Vec<_> = context.endpoints.iter().map(ToString::to_string).collect();
    json!({
        "name": name, "current": all.current.as_deref() == Some(name),
        "endpoints": endpoints, "identity": context.identity,
    })
}

fn list(session: &Session<'_>) -> Result<(), Failure> {
    let all = session.contexts()?.load()?;
    let json = all.contexts.iter().map(|(name, context)| to_json(&all, name, context)).collect();
    session.output.table(
        &json,
        &contexts_table(&all),
        "there are no contexts; see `bell context add --help`",
    )
}

fn use_context(session: &Session<'_>, name: &str) -> Result<(), Failure> {
    session.contexts()?.change(|all| {
        all.choose(Some(name))?;
        all.current = Some(name.to_owned());
        Ok(())
    })?;
    show(session, Some(name))
}

fn show(session: &Session<'_>, name: Option<&str>) -> Result<(), Failure> {
    let all = session.contexts()?.load()?;
    let (name, context) = all.choose(name.or(session.global.context.as_deref()))?;
    let only = Contexts {
        current: all.current.clone(),
        contexts: [(name.to_owned(), context.clone())].into(),
    };
    session.output.table(&to_json(&all, name, context), &contexts_table(&only), "")
}

fn add(session: &Session<'_>, args: ContextAdd) -> Result<(), Failure> {
    let identity = std::path::absolute(&args.identity).map_err(|error| {
        Failure::usage(format!("--identity {}: {error}", args.identity.display()))
    })?;
    let context = Context { endpoints: args.endpoints, identity, auto_refresh: false };
    // Load the identity now, so that a wrong one is noticed here rather than during the next outage.
    Cluster::open(&args.name, &context, None)?;
    session.contexts()?.change(|all| {
        all.contexts.insert(args.name.clone(), context);
        if args.r#use || all.current.is_none() {
            all.current = Some(args.name.clone());
        }
        Ok(())
    })?;
    show(session, Some(&args.name))
}

async fn refresh(session: &Session<'_>, name: Option<&str>) -> Result<(), Failure> {
    let file = session.contexts()?;
    let all = file.load()?;
    let (name, context) = all.choose(name.or(session.global.context.as_deref()))?;
    let cluster = Cluster::open(name, context, session.global.timeout)?;
    let current = match Login::load(&context.identity)? {
        Some(mut login) => {
            let web_urls = super::access::current_session(&cluster).await?.web_urls;
            let current = login.learn(&web_urls).await?;
            login.save(&context.identity)?;
            current
        }
        None => endpoints(&cluster_status(&cluster).await?)?,
    };
    set_endpoints(&file, name, current)?;
    show(session, Some(name))
}

/// Updates the endpoints of the context in use, if it has `auto_refresh` set. A caller that already has the cluster's
/// `status` passes it to avoid another request. A failure is only a warning, because the caller's own command has
/// succeeded.
pub async fn auto_refresh(session: &Session<'_>, status: Option<&v1::ClusterStatus>) {
    let refreshed = async {
        let file = session.contexts()?;
        let all = file.load()?;
        let (name, context) = all.choose(session.global.context.as_deref())?;
        if !context.auto_refresh {
            return Ok(());
        }
        let current = match status {
            Some(status) => endpoints(status)?,
            None => {
                let cluster = Cluster::open(name, context, session.global.timeout)?;
                endpoints(&cluster_status(&cluster).await?)?
            }
        };
        if current == context.endpoints { Ok(()) } else { set_endpoints(&file, name, current) }
    };
    if let Err(Failure { message, .. }) = refreshed.await {
        session.output.warning(&format!("The context's controllers were not updated: {message}"));
    }
}

fn endpoints(status: &v1::ClusterStatus) -> Result<Vec<SocketAddr>, Failure> {
    let endpoints = status.controllers.iter().filter_map(|it| it.member.clone()).map(endpoint);
    let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
    if endpoints.is_empty() {
        return Err(Failure::new(
            Exit::Refused,
            "cannot refresh the context: the cluster reported no controllers",
        ));
    }
    Ok(endpoints)
}

fn set_endpoints(
    file: &ContextFile,
    name: &str,
    endpoints: Vec<SocketAddr>,
) -> Result<(), Failure> {
    file.change(|all| {
        let context = all.contexts.get_mut(name);
        context.ok_or_else(|| gone(name)).map(|context| context.endpoints = endpoints)
    })
}

fn endpoint(member: v1::Member) -> Result<SocketAddr, Failure> {
    let id = member.id;
    let name = member.name.clone();
    let known = KnownController::try_from(member).map_err(|error| {
        Failure::new(Exit::Refused, format!("controller {name} (ID {id}): {error}"))
    })?;
    Ok(known.api_addr())
}

fn gone(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no context `{name}`"))
        .remedy("`bell context list` shows the available contexts")
}

fn remove(session: &Session<'_>, name: &str) -> Result<(), Failure> {
    let file = session.contexts()?;
    file.change(|all| {
        let context = all.contexts.remove(name).ok_or_else(|| gone(name))?;
        all.current.take_if(|current| current == name);
        if context.identity == Login::dir(&file, name) {
            Login::delete(&context.identity)
        } else {
            Ok(())
        }
    })?;
    session
        .output
        .result(&json!({ "removed": name }), || format!("context {} removed", escape(name)))
}
