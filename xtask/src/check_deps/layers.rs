//! Keeps the top-level modules of the controller and of the VMM free of import cycles, and gRPC out of the
//! controller's features.

use std::path::Path;

use anyhow::Result;

use super::{read, rust_files};
use crate::source;

/// A program whose top-level modules are layers.
struct Program {
    name: &'static str,
    /// The directory of its modules, relative to the repository.
    directory: &'static str,
    /// Each module may use only those before it.
    layers: &'static [&'static str],
}

const CONTROLLER: Program = Program {
    name: "controller",
    directory: "controller/src",
    layers: &[
        "base",
        "config",
        "scope",
        "tasks",
        "incidents",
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

const VMM: Program = Program {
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

/// The file that defines `AdminApi` and the macros of the service tables, and the one that serves it.
const FILES_WITH_ADMIN_API: [&str; 2] = ["scope/handler.rs", "api/mod.rs"];
/// The most files of the controller that may name tonic's `Status`.
const FILES_WITH_STATUS_MAX: usize = 80;

/// The code of one file, without comments, strings and its tests.
struct File {
    name: String,
    module: String,
    code: String,
}

pub fn check(root: &Path) -> Result<Vec<String>> {
    let controller = CONTROLLER.read(root)?;
    let mut problems = layer_problems(&CONTROLLER, &controller);
    problems.extend(grpc_problems(&controller));
    problems.extend(layer_problems(&VMM, &VMM.read(root)?));
    Ok(problems)
}

impl Program {
    fn read(&self, root: &Path) -> Result<Vec<File>> {
        let directory = root.join(self.directory);
        let mut files = Vec::new();
        for path in rust_files(&directory)? {
            files.push(File::new(&path.strip_prefix(&directory)?.to_string_lossy(), &read(&path)?));
        }
        Ok(files)
    }
}

impl File {
    fn new(name: &str, source: &str) -> Self {
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or(source);
        let module = name.split(['/', '.']).next().unwrap_or(name).to_owned();
        Self { name: name.into(), module, code: source::without_comments_and_strings(product) }
    }

    fn names(&self, identifier: &str) -> bool {
        self.code.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == identifier)
    }
}

fn layer_problems(program: &Program, files: &[File]) -> Vec<String> {
    let rank = |module: &str| program.layers.iter().position(|it| *it == module);
    let mut problems = Vec::new();
    for file in files {
        let name = format!("{}/{}", program.directory, file.name);
        let Some(own) = rank(&file.module) else {
            problems.push(format!("{name}: its module is not among the {}'s layers", program.name));
            continue;
        };
        let is_above = |module: &str| rank(module).is_some_and(|it| it > own);
        let mut paths = source::paths(&file.code, "crate");
        if file
            .name
            .strip_prefix(&file.module)
            .is_some_and(|rest| matches!(rest, ".rs" | "/mod.rs"))
        {
            paths.extend(source::paths(&file.code, "super"));
        }
        let upward = paths.iter().filter(|path| path.split("::").nth(1).is_some_and(is_above));
        problems.extend(upward.map(|path| format!("{name} uses {path} of a higher layer")));
    }
    problems
}

/// Features take the parts that they need and return the controller's own errors. Only the service tables convert.
fn grpc_problems(files: &[File]) -> Vec<String> {
    let directory = CONTROLLER.directory;
    let mut problems = Vec::new();
    for file in files {
        if file.names("AdminApi") && !FILES_WITH_ADMIN_API.contains(&file.name.as_str()) {
            problems.push(format!(
                "{directory}/{} names AdminApi; list a function in a service table instead",
                file.name
            ));
        }
    }
    let with_status = files.iter().filter(|file| file.names("Status")).count();
    if with_status > FILES_WITH_STATUS_MAX {
        problems.push(format!("{with_status} files of {directory} name Status, and at most {FILES_WITH_STATUS_MAX} may; return base::error::Error instead"));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_go_only_downward() {
        let files = [
            File::new("vms/clone.rs", "use crate::{base::commit, backup::Access};"),
            File::new("tasks/mod.rs", "use super::dr;"),
            File::new("backup/restore.rs", "use crate::vms::clone;"),
            File::new("extras.rs", ""),
        ];
        assert_eq!(
            layer_problems(&CONTROLLER, &files),
            [
                "controller/src/vms/clone.rs uses crate::backup::Access of a higher layer",
                "controller/src/tasks/mod.rs uses super::dr of a higher layer",
                "controller/src/extras.rs: its module is not among the controller's layers",
            ]
        );
    }

    #[test]
    fn features_do_not_name_admin_api() {
        let files = [
            File::new("vms/clone.rs", "impl AdminApi {}"),
            File::new("vms/start.rs", "// Not part of AdminApi."),
            File::new("scope/handler.rs", "pub struct AdminApi;"),
        ];
        assert_eq!(
            grpc_problems(&files),
            [
                "controller/src/vms/clone.rs names AdminApi; list a function in a service table instead"
            ]
        );
    }

    #[test]
    fn only_so_many_files_name_status() {
        let mut files = vec![File::new("vms/show.rs", "use bellwether_proto::v1::VmStatus;")];
        for _ in 0..FILES_WITH_STATUS_MAX {
            files.push(File::new("api/vms.rs", "use tonic::{Code, Status};"));
        }
        assert!(grpc_problems(&files).is_empty());
        files.push(File::new("vms/start.rs", "fn start() -> tonic::Status {}"));
        assert_eq!(grpc_problems(&files).len(), 1);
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
            layer_problems(&VMM, &files),
            [
                "hypervisor/src/devices/nvram.rs uses crate::machine::Machine of a higher layer",
                "hypervisor/src/units.rs: its module is not among the VMM's layers",
            ]
        );
    }
}
