//! Keeps the top-level modules of the controller and of the VMM free of import cycles.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::{read, rust_files};
use crate::source;

/// A program whose top-level modules are layers.
pub struct Program {
    name: &'static str,
    /// The directory of its modules, relative to the repository.
    directory: &'static str,
    /// Each module may use only those before it.
    layers: &'static [&'static str],
}

pub const CONTROLLER: Program = Program {
    name: "controller",
    directory: "controller/src",
    layers: &[
        "base",
        "config",
        "scope",
        "tasks",
        "storage",
        "network",
        "vms",
        "consoles",
        "backup",
        "transfer",
        "dr",
        "sagas",
        "fencing",
        "certificates",
        "recovery",
        "maintenance",
        "members",
        "notify",
        "directory",
        "audit",
        "identity",
        "monitor",
        "validate",
        "forward",
        "guard",
        "web",
        "api",
        // These wire the others together.
        "lead",
        "serve",
        "program",
        "lib",
        "main",
    ],
};

pub const VMM: Program = Program {
    name: "VMM",
    directory: "hypervisor/src",
    layers: &[
        "base",
        "kvm",
        "devices",
        "boot",
        "machine",
        "migration",
        "protection",
        "fencing",
        "driver",
        "api",
        "cli",
        "lib",
        "main",
    ],
};

/// The code of one file, without comments, strings and its tests.
struct File {
    name: String,
    module: String,
    code: String,
}

pub fn check(root: &Path, program: &Program) -> Result<Vec<String>> {
    let directory = &root.join(program.directory);
    let mut files = Vec::new();
    for path in rust_files(directory)? {
        files.push(File::new(&path.strip_prefix(directory)?.to_string_lossy(), &read(&path)?));
    }
    let problems = problems(program, &files);
    Ok(problems.iter().map(|problem| format!("{}/{problem}", program.directory)).collect())
}

impl File {
    fn new(name: &str, source: &str) -> Self {
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or(source);
        let module = name.split(['/', '.']).next().unwrap_or(name).to_owned();
        Self { name: name.into(), module, code: source::without_comments_and_strings(product) }
    }

    /// The methods that this file adds to `AdminApi` for other modules. Such a method can be called without an import,
    /// so imports alone do not show the dependency.
    fn api_methods(&self) -> impl Iterator<Item = &str> {
        let blocks = self.code.split("\nimpl AdminApi {").skip(1);
        let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "}"));
        lines.filter_map(|line| {
            line.strip_prefix("    pub ")?.split("fn ").nth(1)?.split(['(', '<']).next()
        })
    }

    fn calls(&self, method: &str) -> bool {
        let code = String::from_iter(self.code.split_whitespace());
        let in_api = self.code.contains("impl AdminApi").then_some("self");
        in_api.into_iter().chain(["api"]).any(|it| code.contains(&format!("{it}.{method}(")))
    }
}

fn problems(program: &Program, files: &[File]) -> Vec<String> {
    let rank = |module: &str| program.layers.iter().position(|it| *it == module);
    let methods =
        files.iter().flat_map(|it| it.api_methods().map(|name| (name, it.module.as_str())));
    let methods = BTreeMap::from_iter(methods);
    let mut problems = Vec::new();
    for file in files {
        let name = &file.name;
        let Some(own) = rank(&file.module) else {
            problems.push(format!("{name}: its module is not among the {}'s layers", program.name));
            continue;
        };
        let is_above = |module: &str| rank(module).is_some_and(|it| it > own);
        let mut paths = source::paths(&file.code, "crate");
        if name.strip_prefix(&file.module).is_some_and(|rest| matches!(rest, ".rs" | "/mod.rs")) {
            paths.extend(source::paths(&file.code, "super"));
        }
        let upward = paths.iter().filter(|path| path.split("::").nth(1).is_some_and(is_above));
        problems.extend(upward.map(|path| format!("{name} uses {path} of a higher layer")));
        let upward =
            methods.iter().filter(|(method, module)| is_above(module) && file.calls(method));
        problems.extend(
            upward.map(|(method, module)| {
                format!("{name} calls {method} of the higher layer {module}")
            }),
        );
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_and_method_calls_go_only_downward() {
        let files = [
            (
                "vms/clone.rs",
                "use crate::{base::commit, backup::Access};\nimpl AdminApi {\n    pub async fn clone_vm(&self) {}\n}",
            ),
            ("tasks/mod.rs", "use super::dr;\nfn run() { api\n.clone_vm() }"),
            ("backup/restore.rs", "use crate::vms::clone;\nfn run() { api.clone_vm() }"),
            ("extras.rs", ""),
        ];
        assert_eq!(
            problems(&CONTROLLER, &files.map(|(name, source)| File::new(name, source))),
            [
                "vms/clone.rs uses crate::backup::Access of a higher layer",
                "tasks/mod.rs uses super::dr of a higher layer",
                "tasks/mod.rs calls clone_vm of the higher layer vms",
                "extras.rs: its module is not among the controller's layers",
            ]
        );
    }

    #[test]
    fn devices_import_nothing_above_them() {
        let files = [
            File::new(
                "devices/nvram.rs",
                "use crate::{GuestMemory, base::gate, machine::Machine};",
            ),
            File::new("machine/mod.rs", "use crate::devices::Bus;"),
            File::new("units.rs", ""),
        ];
        assert_eq!(
            problems(&VMM, &files),
            [
                "devices/nvram.rs uses crate::machine::Machine of a higher layer",
                "units.rs: its module is not among the VMM's layers",
            ]
        );
    }
}
