//! `bell what-if …` and `bell explain …`: read-only queries.

use bellwether_proto::v1;

use super::{Session, vm};
use crate::args::{CreateArgs, ExplainCommand, WhatIfCommand};
use crate::client::{Cluster, Storages};
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, forecast, task_explanation, vm_explanation};
use crate::parse::DiskSource;
use crate::spec_file::{draft, stand_in_path};

pub async fn what_if(session: &Session<'_>, command: WhatIfCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let request = match command {
        WhatIfCommand::NodeDown(nodes) => {
            v1::WhatIfRequest { nodes_down: nodes.all(), ..Default::default() }
        }
        WhatIfCommand::SiteDown { site } => {
            v1::WhatIfRequest { site_down: site, ..Default::default() }
        }
        WhatIfCommand::RackDown { rack, site } => {
            let site_down = site.unwrap_or_default();
            v1::WhatIfRequest { site_down, rack_down: rack, ..Default::default() }
        }
        WhatIfCommand::Drain(nodes) => {
            v1::WhatIfRequest { drain: nodes.all(), ..Default::default() }
        }
        WhatIfCommand::AddVm(args) => {
            let add_vm = Some(new_vm(session, &cluster, &args).await?);
            v1::WhatIfRequest { add_vm, ..Default::default() }
        }
    };
    let reply = cluster
        .ask("compute the forecast", &Subject::Cluster, async |mut client| {
            client.what_if(request.clone()).await
        })
        .await?;
    session.output.result(&reply.to_json(), || forecast(&reply))
}

async fn new_vm(
    session: &Session<'_>,
    cluster: &Cluster,
    args: &CreateArgs,
) -> Result<v1::CreateVmRequest, Failure> {
    let draft = draft(args)?;
    let mut request = vm::create_request(session, cluster, &draft).await?;
    for (index, disk) in request.spec.get_or_insert_default().disks.iter_mut().enumerate() {
        if !disk.path.is_empty() {
            continue;
        }
        disk.path = stand_in_path(index);
        // The path tells the forecast which storage must have room.
        if let Some(DiskSource::New(new)) = draft.disks.get(index).map(|it| &it.source)
            && !new.storage.is_empty()
        {
            disk.path.insert_str(0, &storage_path(cluster, &new.storage).await?);
        }
    }
    Ok(v1::CreateVmRequest { start: true, arbiter: String::new(), ..request })
}

async fn storage_path(cluster: &Cluster, name: &str) -> Result<String, Failure> {
    let request = v1::ListStoragesRequest { name: name.to_owned(), only_luns: false };
    let call = async |mut client: Storages| client.list_storages(request.clone()).await;
    let mut reply = cluster.query("find the storage", &Subject::Cluster, call).await?;
    Ok(reply.storages.pop().unwrap_or_default().path)
}

pub async fn explain(session: &Session<'_>, command: ExplainCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        ExplainCommand::Vm { vm } => {
            let request = v1::VmRequest { vm: vm.clone() };
            let what = format!("explain VM {vm}");
            let reply = cluster
                .ask(&what, &Subject::Vm(vm), async |mut client| {
                    client.explain_vm(request.clone()).await
                })
                .await?;
            session.output.result(&reply.to_json(), || vm_explanation(&reply))
        }
        ExplainCommand::Task { id } => {
            let reply = cluster
                .ask(&format!("explain task {id}"), &Subject::Task(id), async |mut client| {
                    client.explain_task(v1::TaskRequest { id }).await
                })
                .await?;
            session.output.result(&reply.to_json(), || task_explanation(&reply))
        }
    }
}
