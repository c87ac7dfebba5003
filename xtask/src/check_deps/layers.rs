//! Keeps the top-level modules of `controller/src` free of import cycles.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::{read, rust_files};
use crate::source;

/// Each module may use only those before it.
const LAYERS: [&str; 27] = [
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
];
/// The modules that wire the others together. No other module uses them.
const TOP: [&str; 5] = ["lead", "serve", "program", "lib", "main"];

/// The code of one file, without comments, strings and its tests.
struct File {
    name: String,
    module: String,
    code: String,
}

pub fn check(directory: &Path) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for path in rust_files(directory)? {
        files.push(File::new(&path.strip_prefix(directory)?.to_string_lossy(), &read(&path)?));
    }
    Ok(problems(&files))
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

fn problems(files: &[File]) -> Vec<String> {
    let rank = |module: &str| LAYERS.iter().chain(&TOP).position(|it| *it == module);
    let methods =
        files.iter().flat_map(|it| it.api_methods().map(|name| (name, it.module.as_str())));
    let methods = BTreeMap::from_iter(methods);
    let mut problems = Vec::new();
    for file in files {
        let name = &file.name;
        let Some(own) = rank(&file.module) else {
            problems.push(format!("{name}: its module is not among the controller's layers"));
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
            problems(&files.map(|(name, source)| File::new(name, source))),
            [
                "vms/clone.rs uses crate::backup::Access of a higher layer",
                "tasks/mod.rs uses super::dr of a higher layer",
                "tasks/mod.rs calls clone_vm of the higher layer vms",
                "extras.rs: its module is not among the controller's layers",
            ]
        );
    }
}
