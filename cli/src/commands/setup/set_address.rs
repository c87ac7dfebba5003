//! `bell node set-address`, which works on this host's files and needs no quorum.

use std::net::SocketAddr;
use std::path::PathBuf;

use bellwether_ceph::CephDir;
use bellwether_member::{MEMBER_FILE, MemberConfig, MemberRole};
use bellwether_pki::IdentityFiles;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::host::{Layout, absolute, is_root};
use super::services::Services;
use crate::args::SetAddressArgs;
use crate::commands::Session;
use crate::commands::cluster::member_failure;
use crate::contexts::Context;
use crate::exit::{Exit, Failure};

/// The change to the configuration of this host's controller or agent.
struct Edit {
    data_dir: PathBuf,
    old: MemberConfig,
    new: MemberConfig,
}

pub async fn set_address(session: &Session<'_>, args: &SetAddressArgs) -> Result<(), Failure> {
    let layout = Layout::new(None)?;
    let edits = data_dirs(&layout, args)?.into_iter().map(|data_dir| edit(data_dir, args));
    let edits = edits.collect::<Result<Vec<_>, _>>()?;
    let members = Vec::from_iter(edits.iter().map(|edit| &edit.old));
    for controller in &args.controllers {
        if let Some(doubt) = controller.check_known(&members).map_err(|it| member_failure(&it))? {
            session.output.warning(&doubt);
        }
    }
    for Edit { data_dir, old, .. } in edits.iter().filter(|it| it.old.address != it.new.address) {
        if CephDir::beside(data_dir).has_monitor_at(old.address) {
            let remedy = format!(
                "take the host out of Ceph first with `bell storage ceph remove-disk {} --all`",
                old.name
            );
            return Err(super::conflict(
                "a Ceph monitor uses this host's address, and cannot change it",
                remedy,
            ));
        }
    }
    for edit in &edits {
        edit.new.save(&edit.data_dir).map_err(|error| member_failure(&error))?;
    }
    if let Err(Failure { message, .. }) = update_contexts(session, &edits) {
        session.output.warning(&format!("The contexts were not updated: {message}"));
    }
    let mut members = Vec::new();
    for Edit { data_dir, new, .. } in &edits {
        let is_packaged = *data_dir == layout.data_dir(new.role);
        let restarted = is_packaged && Services::detect(&layout).restart_unit(new.role).await?;
        if !restarted {
            let command =
                format!("bellwether-{} run --data-dir {}", new.role, shell_word(data_dir));
            session
                .output
                .note(&format!("Restart the {}; VMs keep running:\n  {command}", new.role));
        }
        members.push(json!({
            "role": new.role.as_str(), "name": new.name, "address": new.address.to_string(),
            "restarted": restarted,
        }));
    }
    let line = |Edit { new, .. }: &Edit| {
        format!("{} {} has the address {}\n", new.role, new.name, new.address)
    };
    session.output.result(&json!({ "members": members }), || edits.iter().map(line).collect())
}

fn data_dirs(layout: &Layout, args: &SetAddressArgs) -> Result<Vec<PathBuf>, Failure> {
    if !args.data_dirs.is_empty() {
        return args.data_dirs.iter().map(|dir| absolute("--data-dir", dir)).collect();
    }
    let dirs = [MemberRole::Controller, MemberRole::Agent].map(|role| layout.data_dir(role));
    let dirs: Vec<_> = dirs.into_iter().filter(|dir| dir.join(MEMBER_FILE).exists()).collect();
    if dirs.is_empty() {
        let how = if is_root() { "" } else { " as root" };
        let message = format!("there is no controller or agent in {}", layout.base.display());
        return Err(Failure::new(Exit::NotFound, message).remedy(format!(
            "run this{how} on the host whose address changes, or give --data-dir"
        )));
    }
    Ok(dirs)
}

fn edit(data_dir: PathBuf, args: &SetAddressArgs) -> Result<Edit, Failure> {
    let old = MemberConfig::load(&data_dir).map_err(|error| member_failure(&error))?;
    let mut new = old.clone();
    if let Some(address) = args.address {
        new.set_address(address).map_err(|error| member_failure(&error))?;
    }
    args.controllers.iter().for_each(|controller| new.set_controller_address(controller));
    Ok(Edit { data_dir, old, new })
}

/// Updates the endpoints of the contexts whose certificate is from this host's cluster.
fn update_contexts(session: &Session<'_>, edits: &[Edit]) -> Result<(), Failure> {
    let file = session.contexts()?;
    if !file.path().exists() {
        return Ok(());
    }
    file.change(|all| {
        for context in all.contexts.values_mut() {
            let cluster = IdentityFiles::load(&context.identity).map(|files| files.cluster()).ok();
            let own = edits.iter().filter(|edit| Some(edit.new.cluster_id) == cluster);
            own.for_each(|edit| update_endpoints(context, edit));
        }
        Ok(())
    })
}

/// Replaces the changed addresses in a context. The new ones go first, because stale addresses that this host does not
/// know about may remain in the list.
fn update_endpoints(context: &mut Context, Edit { old, new, .. }: &Edit) {
    let addresses = |config: &MemberConfig| -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        if config.role == MemberRole::Controller {
            addresses.push(config.api_addr());
        }
        addresses.extend(config.controllers.iter().map(|it| it.api_addr()));
        addresses
    };
    let before = addresses(old);
    let after = addresses(new);
    context.endpoints.retain(|it| after.contains(it) || !before.contains(it));
    for address in after.into_iter().rev().filter(|it| !before.contains(it)) {
        if !context.endpoints.contains(&address) {
            context.endpoints.insert(0, address);
        }
    }
}
