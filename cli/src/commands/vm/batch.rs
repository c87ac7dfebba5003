//! Shared code for commands on several VMs: selecting the VMs, and reporting the outcome for each.

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::{Value, json};

use super::{get_to, list, name_of};
use crate::args::VmSelection;
use crate::client::Cluster;
use crate::commands::Session;
use crate::exit::{Exit, Failure};

/// The selected VMs, each once. Fails, before anything is changed, if a name is unknown or no VM has the tags.
pub async fn select(
    cluster: &Cluster,
    verb: &str,
    selection: &VmSelection,
) -> Result<Vec<v1::Vm>, Failure> {
    let mut vms: Vec<v1::Vm> = Vec::new();
    for name in &selection.names {
        let vm = get_to(cluster, verb, name).await?;
        if vms.iter().all(|known| known.id != vm.id) {
            vms.push(vm);
        }
    }
    if !selection.tags.is_empty() {
        let filter = v1::FindVmsRequest { tags: selection.tags.clone(), ..Default::default() };
        vms = list::find(cluster, &filter).await?;
    }
    if vms.is_empty() {
        Err(Failure::new(Exit::NotFound, format!("no VM matches {}", words(selection)))
            .remedy("`bell vm list` shows the VMs with their tags"))
    } else {
        Ok(vms)
    }
}

/// The selection as it is written on a command line.
pub fn words(selection: &VmSelection) -> String {
    let tags = selection.tags.iter().map(|tag| format!("--tag {}", shell_word(tag)));
    selection.names.iter().map(shell_word).chain(tags).collect::<Vec<_>>().join(" ")
}

/// Describes the VMs for a prompt: `2 VMs (a, b)`.
pub fn describe(vms: &[v1::Vm]) -> String {
    match vms.iter().map(name_of).collect::<Vec<_>>().as_slice() {
        [name] => format!("VM {name}"),
        names => format!("{} VMs ({})", names.len(), names.join(", ")),
    }
}

/// The outcome for one VM.
pub struct Report {
    pub name: String,
    /// The object that the command prints for a single VM.
    pub json: Value,
    /// Empty if there is nothing to print on standard output.
    pub text: String,
    pub failure: Option<Failure>,
}

impl Report {
    fn to_json(&self) -> Value {
        let mut object = self.json.as_object().cloned().unwrap_or_default();
        let error = |failure: &Failure| json!({ "message": failure.message, "exit_code": failure.exit as u8 });
        object.insert("name".into(), json!(self.name));
        object.insert("error".into(), json!(self.failure.as_ref().map(error)));
        object.into()
    }
}

/// Prints each VM's result, and fails with the reasons of those that failed.
pub fn report(session: &Session<'_>, reports: Vec<Report>) -> Result<(), Failure> {
    let texts = reports.iter().map(|report| report.text.as_str()).filter(|text| !text.is_empty());
    let json: Value = reports.iter().map(Report::to_json).collect();
    let shown = session.output.result(&json, || texts.collect::<Vec<_>>().join("\n"));
    let failed: Vec<_> =
        reports.iter().filter_map(|it| Some((&it.name, it.failure.as_ref()?))).collect();
    let Some((_, first)) = failed.first() else { return shown };
    let exit = match failed.iter().all(|(_, failure)| failure.exit == first.exit) {
        true => first.exit,
        // A script must not retry blindly if any request may have been carried out.
        false if failed.iter().any(|(_, failure)| failure.exit == Exit::Unknown) => Exit::Unknown,
        false => Exit::Refused,
    };
    Err(Failure {
        exit,
        is_untrusted: false,
        message: format!(
            "the command did not succeed for {} of {} VMs:",
            failed.len(),
            reports.len()
        ),
        details: failed
            .iter()
            .map(|(name, failure)| format!("{name}: {}", failure.message))
            .collect(),
        remedy: first.remedy.clone(),
    })
}
