//! Asks libvirt about a domain.

use roxmltree::Document;
use uuid::Uuid;

use super::virsh::Domain;
use super::{Host, Monitor, State, Status};
use crate::source_vm::encoding;

pub(super) fn inspect(host: &Host, file_name: &str, description: &[u8]) -> Status {
    let Some(uuid) = uuid_of(file_name, description) else {
        return Status::unknown("its description has no UUID");
    };
    let domain = Domain { virsh: host.virsh.clone(), uuid, timeout: host.timeout };
    status(domain).unwrap_or_else(Status::unknown)
}

/// The UUID by which libvirt knows the domain. Its guest may see another.
fn uuid_of(file_name: &str, description: &[u8]) -> Option<Uuid> {
    let xml = encoding::decode(file_name, description).ok()?;
    let document = Document::parse(xml.trim_start()).ok()?;
    let element = document.root_element().children().find(|it| it.has_tag_name("uuid"))?;
    element.text()?.trim().parse().ok()
}

fn status(domain: Domain) -> Result<Status, String> {
    // It may be defined on another host, or under another URI.
    if !domain.is_listed(&["--all"])? {
        return Err(format!("`virsh list --all` has no domain with the UUID {}", domain.uuid));
    }
    let description = domain.inactive_xml()?.into_bytes();
    let info = domain.info()?;
    let autostarts = match (info.field("Autostart"), info.field("Autostart Once")) {
        (Some("enable"), _) | (_, Some("enable")) => Some(true),
        (Some("disable"), _) => Some(false),
        _ => None,
    };
    // A domain has an ID while it has a process, also if it is paused or has crashed.
    let state = match (info.field("Id"), info.field("Managed save")) {
        (Some(id), _) if id.parse::<u32>().is_ok() => State::Running(Monitor::libvirt(domain)),
        (Some("-"), Some("yes")) => State::Saved,
        (Some("-"), Some("no")) => State::Off,
        _ => return Err("`virsh dominfo` does not show whether it runs or is saved".into()),
    };
    Ok(Status { state, description: Some(description), autostarts, is_ha_resource: None })
}
