//! The administrator's identity and context on the first host.

use std::path::Path;

use bellwether_member::{MemberConfig, MemberRole, make_admin};
use bellwether_pki::{Ca, IdentityFiles};
use bellwether_types::text::{Escaped, shell_word};

use super::conflict;
use super::host::{Host, is_root};
use super::run::{Made, Run};
use crate::commands::cluster::member_failure;
use crate::commands::{Session, check_path};
use crate::contexts::Context;
use crate::exit::{Exit, Failure};

/// The name of a new cluster, and by default of its context.
pub const CLUSTER_NAME: &str = "bellwether";
pub const ADMIN_NAME: &str = "admin";

/// The name of the existing context for this host's cluster, or else an unused name for a new context.
pub fn context_name(session: &Session<'_>, host: &Host) -> Result<String, Failure> {
    let file = session.contexts()?;
    check_path("the configuration file", file.path())?;
    let all = file.load()?;
    let is_ours = |context: &Context| {
        let cluster = IdentityFiles::load(&context.identity).map(|files| files.cluster());
        host.controller.as_ref().is_some_and(|member| cluster.ok() == Some(member.cluster_id))
    };
    let existing = || all.contexts.iter().find(|(_, it)| is_ours(it)).map(|(name, _)| name.clone());
    let name = session.global.context.clone().or_else(existing);
    let name = name.unwrap_or_else(|| CLUSTER_NAME.to_owned());
    match all.contexts.get(&name) {
        Some(context) if !is_ours(context) => Err(conflict(
            format!("the context `{name}` in {} is for another cluster", file.path().display()),
            "name the new context with --context NAME, or remove the old one with `bell context remove`",
        )),
        _ => Ok(name),
    }
}

/// Returns the context, after creating it and its identity if they are missing.
pub fn ensure_context(
    run: &mut Run<'_>,
    name: &str,
    controller: &MemberConfig,
) -> Result<Context, Failure> {
    let file = run.session.contexts()?;
    if let Some(context) = file.load()?.contexts.remove(name) {
        return Ok(context);
    }
    run.create_dirs(file.dir(), 0o700)?;
    let identity = file.dir().join(controller.cluster_id.to_string());
    if !IdentityFiles::exist(&identity) {
        let ca = Ca::load(&run.host.layout.data_dir(MemberRole::Controller))
            .map_err(|error| Failure::new(Exit::Refused, error.to_string()))?;
        run.will_create([identity.clone()]);
        make_admin(&ca, ADMIN_NAME, &identity).map_err(|error| member_failure(&error))?;
    }
    let context = Context { endpoints: vec![controller.api_addr()], identity, auto_refresh: true };
    let previous = file.change(|all| {
        all.contexts.insert(name.to_owned(), context.clone());
        Ok(all.current.replace(name.to_owned()))
    })?;
    run.record(Made::Context { name: name.to_owned(), previous });
    Ok(context)
}

/// Undoes the changes that [`ensure_context`] made to the contexts file.
pub fn remove_context(
    session: &Session<'_>,
    name: &str,
    previous: Option<String>,
) -> Result<(), Failure> {
    let file = session.contexts()?;
    file.change(|all| {
        all.contexts.remove(name);
        if all.current.as_deref() == Some(name) {
            all.current = previous;
        }
        Ok(())
    })?;
    file.remove_if_empty()
}

/// The user who ran this command through sudo.
pub fn sudo_user() -> Option<String> {
    std::env::var("SUDO_USER").ok().filter(|user| is_root() && user != "root")
}

/// If run under sudo, explains why `bell` without sudo will not find the cluster, and what to do.
pub fn sudo_advice(identity: &Path, controller: &MemberConfig) -> Option<String> {
    let user = sudo_user()?;
    Some(format!(
        "The administrator identity is in {}, and only root can read it, so run `sudo bell`.\n\
         To run bell as {} instead:\n  \
         sudo cp -r {} ~/.bellwether-admin && sudo chown -R {} ~/.bellwether-admin\n  \
         bell context add {} --endpoint {} --identity ~/.bellwether-admin",
        Escaped(identity.display()),
        Escaped(&user),
        shell_word(identity),
        shell_word(&user),
        controller.cluster_name,
        controller.api_addr(),
    ))
}
