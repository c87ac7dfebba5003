//! The format of the file that `bell apply` reads, and the checks that need no cluster.

use std::collections::BTreeSet;
use std::path::Path;

use bellwether_types::text::excerpt;
use serde::Deserialize;

use super::networks::NetworkEntry;
use super::policies::PolicyEntry;
use crate::args::CreateArgs;
use crate::exit::Failure;
use crate::parse;
use crate::spec_file::{Draft, SpecFile, VmState, draft_from, read_structured};

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct File {
    networks: Vec<NetworkEntry>,
    vms: Vec<SpecFile>,
    backup_policies: Vec<PolicyEntry>,
}

/// The `state` key of a network or a backup policy in the file: whether that object should exist.
#[derive(Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Presence {
    #[default]
    Present,
    Absent,
}

pub struct Wanted {
    pub networks: Vec<NetworkEntry>,
    /// The VMs in dependency order: a VM comes after every VM that must start before it.
    pub vms: Vec<(Draft, Option<VmState>)>,
    pub absent_vms: Vec<String>,
    pub policies: Vec<PolicyEntry>,
}

impl Wanted {
    pub fn names_a_network(&self) -> bool {
        let has_one = |vm: &Draft| vm.nics.iter().any(|nic| nic.network.is_some());
        self.vms.iter().any(|(vm, _)| vm.wants_default_nic || has_one(vm))
    }
}

pub fn read(path: &Path) -> Result<Wanted, Failure> {
    let directory = path.parent().unwrap_or(Path::new(""));
    check(read_structured(path)?, directory).map_err(|mut failure| {
        failure.message = format!("{}: {}", path.display(), failure.message);
        failure
    })
}

fn check(file: File, directory: &Path) -> Result<Wanted, Failure> {
    if file.networks.is_empty() && file.vms.is_empty() && file.backup_policies.is_empty() {
        return Err(Failure::usage("the file has no networks, vms or backup_policies")
            .remedy("`bell apply --help` shows an example"));
    }
    check_names("network", file.networks.iter().map(|it| it.name.as_str()))?;
    check_names("VM", file.vms.iter().map(|it| it.rest.name.as_deref().unwrap_or_default()))?;
    check_names("backup policy", file.backup_policies.iter().map(|it| it.name.as_str()))?;
    let mut vms = Vec::new();
    let mut absent_vms = Vec::new();
    for mut entry in file.vms {
        let name = entry.rest.name.clone().unwrap_or_default();
        match entry.rest.state.take() {
            Some(VmState::Absent) => absent_vms.push(name),
            state => {
                let draft = draft_from(&CreateArgs::default(), entry, directory);
                vms.push((draft.map_err(|failure| about("VM", &name, failure))?, state));
            }
        }
    }
    let networks = file.networks;
    let policies = file.backup_policies;
    Ok(Wanted { networks, vms: in_start_order(vms)?, absent_vms, policies })
}

/// Adds the entry's kind and name to a failure.
pub fn about(kind: &str, name: &str, mut failure: Failure) -> Failure {
    let prefix = format!("{kind} {name}: ");
    if !failure.message.starts_with(&prefix) {
        failure.message.insert_str(0, &prefix);
    }
    failure
}

fn check_names<'a>(kind: &str, names: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    for (index, name) in names.enumerate() {
        if name.is_empty() {
            return Err(Failure::usage(format!("{kind} number {} has no name", index + 1)));
        }
        parse::name(name).map_err(|error| Failure::usage(error.to_string()))?;
        if !seen.insert(name) {
            return Err(Failure::usage(format!("the {kind} `{}` is given twice", excerpt(name))));
        }
    }
    Ok(())
}

fn in_start_order<T>(mut waiting: Vec<(Draft, T)>) -> Result<Vec<(Draft, T)>, Failure> {
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let names: BTreeSet<String> = waiting.iter().map(|(vm, _)| vm.spec.name.clone()).collect();
        let (ready, rest): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(vm, _)| {
            !vm.rules.start_after.iter().flat_map(|list| &list.vms).any(|it| names.contains(it))
        });
        if ready.is_empty() {
            let names = excerpt(&Vec::from_iter(names).join(", ")).to_string();
            return Err(Failure::usage(format!("`start_after` forms a cycle among {names}")));
        }
        ordered.extend(ready);
        waiting = rest;
    }
    Ok(ordered)
}

#[cfg(test)]
pub(super) fn from_text(text: &str) -> Result<Wanted, Failure> {
    check(
        bellwether_input::from_toml(text).map_err(|it| Failure::usage(it.to_string()))?,
        Path::new(""),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, rest: &str) -> String {
        format!("[[vms]]\nname = \"{name}\"\nimage = \"debian\"\n{rest}\n")
    }

    fn refusal(text: &str) -> String {
        from_text(text).err().unwrap().message
    }

    #[test]
    fn vms_are_sorted_by_start_dependencies() {
        let text = vm("web", "start_after = [\"db\", \"elsewhere\"]") + &vm("db", "");
        let wanted = from_text(&text).unwrap();
        let names: Vec<_> = wanted.vms.iter().map(|(vm, _)| vm.spec.name.as_str()).collect();
        assert_eq!(names, ["db", "web"]);
    }

    #[test]
    fn errors_name_the_faulty_entry() {
        let cycle = vm("a", "start_after = [\"b\"]") + &vm("b", "start_after = [\"a\"]");
        assert!(refusal(&cycle).contains("cycle among a, b"));
        assert!(refusal(&(vm("a", "") + &vm("a", ""))).contains("`a` is given twice"));
        assert!(refusal(&vm("a", "memory = \"1GB\"")).starts_with("VM a: "));
        assert!(refusal(&vm("a", "state = \"on\"")).contains("running"));
        assert!(refusal("[[vms]]\nmemory = 64").contains("VM number 1 has no name"));
        assert!(refusal("").contains("no networks"));
    }
}
