//! `bell protection`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use serde_json::{Map, json};

use super::Session;
use crate::client::Monitoring;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Table, escape, protections};

const WHAT: &str = "test the protection of the VMs";

pub async fn run(session: &Session<'_>, vms: Vec<String>) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let output = session.output;
    let request = v1::ListProtectionRequest { vms, test: true };
    let call = async |mut client: Monitoring| client.list_protection(request.clone()).await;
    let mut stream = cluster.query(WHAT, &Subject::Cluster, call).await?;
    let broken = |status| Failure::from_status(WHAT, &Subject::Cluster, &status);
    let mut all = Vec::new();
    while let Some(vm) = stream.message().await.map_err(broken)? {
        all.push(vm);
    }
    let exposed = all.iter().filter(|vm| protections(vm).any(|(_, it)| is_problem(it))).count();
    let ceph = super::ceph::find(&cluster).await?;
    let luns = super::luns::in_use(&cluster).await?;
    let json = json!({
        "ok": exposed == 0,
        "ceph": ceph.as_ref().map(to_json),
        "luns": Map::from_iter(luns.iter().map(|(storage, lun)| (storage.clone(), to_json(lun)))),
        "vms": Vec::from_iter(all.iter().map(to_json)),
    });
    let shown = output.table(&json, &table(&all), "there are no VMs; see `bell vm create --help`");
    if let Some(ceph) = ceph {
        output.note(&escape(&format!("Ceph is {}. Redundancy: {}.", ceph.health, ceph.redundancy)));
    }
    for (storage, lun) in &luns {
        output.note(&escape(&super::luns::summary(storage, lun)));
    }
    if exposed == 0 {
        return shown;
    }
    let message = format!("{exposed} of {} VMs are not protected as configured", all.len());
    Err(Failure::new(Exit::Refused, message).details(problems(&all)))
}

fn is_problem(status: &v1::ProtectionStatus) -> bool {
    !matches!(status.state.as_str(), "ready" | "off")
}

fn table(vms: &[v1::VmProtection]) -> Table {
    let cell = |status: &v1::ProtectionStatus| match (status.state.as_str(), &status.detail) {
        ("ready", detail) if !detail.is_empty() => format!("ready, {detail}"),
        ("not_ready", _) => "NOT READY".to_owned(),
        (state, _) => state.to_owned(),
    };
    let mut header = vec!["VM", "FAILOVER", "BACKUP", "REPLICATION"];
    let has_standbys = vms.iter().flat_map(|vm| &vm.standby).any(|it| it.state != "off");
    if has_standbys {
        header.push("STANDBY");
    }
    let mut table = Table::new(&header);
    for vm in vms {
        let cells = [vm.vm.clone()].into_iter().chain(protections(vm).map(|it| cell(it.1)));
        table.row(cells.take(header.len()).collect());
    }
    table
}

/// One line for each cause, with the VMs that it affects.
fn problems(vms: &[v1::VmProtection]) -> Vec<String> {
    let mut causes = std::collections::BTreeMap::<_, Vec<&str>>::new();
    for vm in vms {
        for (name, status) in protections(vm).filter(|(_, it)| is_problem(it)) {
            causes.entry((name, status.detail.as_str())).or_default().push(&vm.vm);
        }
    }
    let line = |((protection, cause), vms): ((&str, &str), Vec<&str>)| {
        let vms = match vms[..] {
            [first, _, _, _, ..] => format!("{first} and {} more", vms.len() - 1),
            _ => vms.join(", "),
        };
        let cause = if cause.is_empty() { "ask an administrator for the cause" } else { cause };
        format!("{protection} of {vms}: {cause}")
    };
    causes.into_iter().map(line).collect()
}
