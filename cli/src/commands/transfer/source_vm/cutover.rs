//! `bell vm cutover`: lists, tests, finishes or discards warm imports.
//!
//! ```text
//! select -> plan each VM -> refuse, or confirm -> cut over one after the other
//! ```

mod changes;
mod discard;
mod execute;
mod plan;
mod test_boot;

use bellwether_proto::v1;
use bellwether_types::text::{excerpt, shell_word};

use super::wave::{self, Action};
use super::{disk_directories, mappings, run, search, warn_of_unused_mappings};
use crate::args::CutoverArgs;
use crate::command_line::cluster_options;
use crate::commands::Session;
use crate::commands::transfer::warm_copies::{self, COPYING, READY};
use crate::commands::vm::list::has_tag;
use crate::exit::{Exit, Failure};
use crate::output::{ToJson, import_plan, now_ms};

const CUTOVER: Action =
    Action { command: "cutover", noun: "cutover", doing: "cutting over", done: "cut over" };
const NONE: &str = "there are no warm imports; `bell vm import --warm` begins one";

pub async fn cutover(session: &Session<'_>, args: &CutoverArgs) -> Result<(), Failure> {
    let directories = disk_directories(&args.disk_dir)?;
    let networks = mappings(&args.map_network)?;
    let description = args.description.as_deref().map(search::read).transpose()?;
    let cluster = session.cluster()?;
    let imports = select(warm_copies::list(&cluster).await?, args)?;
    if args.list {
        return list(session, &imports);
    }
    if imports.is_empty() {
        return Err(nothing_selected(args));
    }
    if args.test.test {
        return test_boot::test_all(session, &cluster, args, &imports).await;
    }
    if description.is_some() && imports.len() > 1 {
        return Err(Failure::usage(format!(
            "--description is for one VM, not for {}",
            imports.len()
        ))
        .remedy("omit it, or cut that VM over by itself"));
    }
    let given = plan::Given { args, description, directories, networks };
    if args.discard {
        return discard::discard_all(session, &cluster, &given, imports).await;
    }
    let count = imports.len();
    let mut vms = Vec::new();
    for import in imports {
        let _meter = wave::show_planning(session.output, vms.len(), count);
        let vm = plan::plan(session, &cluster, &given, import).await?;
        // Only the first VM keeps its disks open, so that it begins at once.
        if !vms.is_empty() {
            vm.work.opened.take();
        }
        vms.push(vm);
    }
    wave::block_duplicates(&mut vms);
    warn_of_unused_mappings(session.output, &args.map_network, &vms);
    if args.dry_run {
        return wave::show(session.output, CUTOVER, &vms);
    }
    wave::approve(session, CUTOVER, args.yes, &mut vms)?;
    let cut_over = async |vm: &_| execute::cut_over(session, &cluster, vm).await;
    run::each(session, &cluster, CUTOVER, &vms, cut_over).await
}

/// The selected imports, each once. Named ones are in the order of the command line.
fn select(
    mut all: Vec<v1::WarmImport>,
    args: &CutoverArgs,
) -> Result<Vec<v1::WarmImport>, Failure> {
    if args.names.is_empty() {
        all.retain(|import| args.tags.iter().all(|tag| has_tag(&import.tags, tag)));
        return Ok(all);
    }
    let mut named: Vec<v1::WarmImport> = Vec::new();
    for name in &args.names {
        let Some(import) = all.iter().find(|it| it.name == *name) else {
            let message = format!("there is no warm import `{}`", excerpt(name));
            return Err(Failure::new(Exit::NotFound, message).remedy(
                "`bell vm cutover --list` shows the warm imports, and `bell vm list` the VMs that are cut over already",
            ));
        };
        if !named.contains(import) {
            named.push(import.clone());
        }
    }
    Ok(named)
}

fn nothing_selected(args: &CutoverArgs) -> Failure {
    if args.tags.is_empty() {
        return Failure::new(Exit::NotFound, NONE);
    }
    let words = Vec::from_iter(args.tags.iter().map(|tag| format!("--tag {}", shell_word(tag))));
    Failure::new(Exit::NotFound, format!("no warm import matches {}", words.join(" ")))
        .remedy("`bell vm cutover --list` shows them with their tags")
}

fn list(session: &Session<'_>, imports: &[v1::WarmImport]) -> Result<(), Failure> {
    let output = session.output;
    let table = import_plan::warm_imports(imports, now_ms());
    output.table(
        &imports.to_json(),
        &table,
        "no warm imports; `bell vm import --warm` begins one",
    )?;
    if output.is_json() || imports.is_empty() {
        return Ok(());
    }
    for import in imports {
        if let Some(test) = import.last_test.as_ref().filter(|test| !test.error.is_empty()) {
            output.warning(&format!("{}: its last test has failed: {}", import.name, test.error));
        }
    }
    output.note(&format!(
        "`bell {}vm cutover NAME --discard` deletes a copy",
        cluster_options(session.global)
    ));
    Ok(())
}

/// The blocker if a copy is incomplete, or another task uses it.
fn why_not_ready(import: &v1::WarmImport) -> Option<String> {
    match import.state.as_str() {
        READY => None,
        COPYING => Some(format!(
            "task {} is still copying its disks; wait for that, or repeat `bell vm import --warm` if it was \
             interrupted",
            import.task
        )),
        _ => Some(format!(
            "task {0} is using its copy; wait for that, or run `bell task cancel {0}`",
            import.busy_task
        )),
    }
}
