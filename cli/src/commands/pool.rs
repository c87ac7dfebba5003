//! `bell pool …`.

use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::size::describe;
use bellwether_types::text::shell_word;
use serde_json::json;

use super::{Session, vm};
use crate::args::{PoolArgs, PoolCommand};
use crate::client::{Cluster, Pools};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Sheet, Table, escape};

const SEE_POOLS: &str = "`bell pool list` shows the pools";

pub async fn run(session: &Session<'_>, command: PoolCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    match command {
        PoolCommand::Create(args) => {
            if all(cluster).await?.iter().any(|pool| pool.name == args.name) {
                let text = format!("a pool named {} already exists", args.name);
                return Err(Failure::new(Exit::Conflict, text).remedy("`bell pool set` changes it"));
            }
            show(session, &set(cluster, v1::Pool::default(), args).await?)
        }
        PoolCommand::List => list(session, &all(cluster).await?),
        PoolCommand::Show { name } => show(session, &get(cluster, &name).await?),
        PoolCommand::Set(args) => {
            let pool = get(cluster, &args.name).await?;
            show(session, &set(cluster, pool, args).await?)
        }
        PoolCommand::Delete { name, yes } => delete(session, cluster, name, yes).await,
        PoolCommand::Add { name, vm } => {
            assign(cluster, &vm, Some(&name)).await?;
            let json = json!({ "vm": vm, "pool": name });
            session.output.result(&json, || escape(&format!("VM {vm} is in pool {name}")))
        }
        PoolCommand::Remove { name, vm } => {
            let found = vm::get(cluster, &vm).await?;
            if found.pool != name {
                return Err(Failure::new(Exit::Conflict, format!("VM {vm} is not in pool {name}"))
                    .remedy("`bell vm show` shows the pool of a VM"));
            }
            assign(cluster, &found.id, None).await?;
            let json = json!({ "vm": vm, "pool": "" });
            session.output.result(&json, || escape(&format!("VM {vm} has left pool {name}")))
        }
    }
}

async fn all(cluster: &Cluster) -> Result<Vec<v1::Pool>, Failure> {
    let call = async |mut client: Pools| client.list_pools(v1::ListPoolsRequest {}).await;
    Ok(cluster.query("list the pools", &Subject::Cluster, call).await?.pools)
}

pub async fn get(cluster: &Cluster, name: &str) -> Result<v1::Pool, Failure> {
    let request = v1::PoolRequest { name: name.to_owned() };
    let call = async |mut client: Pools| client.get_pool(request.clone()).await;
    cluster.query(&format!("find pool {name}"), &Subject::Cluster, call).await
}

/// Updates the pool `old` with the settings that the command line gives.
async fn set(cluster: &Cluster, old: v1::Pool, args: PoolArgs) -> Result<v1::Pool, Failure> {
    let names = |given: Option<Vec<String>>, old: Vec<String>| {
        Vec::from_iter(given.unwrap_or(old).into_iter().filter(|name| !name.is_empty()))
    };
    let quota = old.quota.unwrap_or_default();
    let pool = v1::Pool {
        name: args.name,
        description: args.description.unwrap_or(old.description),
        quota: Some(v1::PoolAmounts {
            vms: args.vms.unwrap_or(quota.vms),
            vcpus: args.vcpus.unwrap_or(quota.vcpus),
            memory_mib: args.memory.unwrap_or(quota.memory_mib),
            disk_bytes: args.disk.unwrap_or(quota.disk_bytes),
        }),
        networks: names(args.networks, old.networks),
        images: names(args.images, old.images),
        storages: names(args.storages, old.storages),
        used: None,
    };
    let call = async |mut client: Pools| client.set_pool(pool.clone()).await;
    cluster.change(&format!("save pool {}", pool.name), &Subject::Cluster, call).await
}

async fn delete(
    session: &Session<'_>,
    cluster: &Cluster,
    name: String,
    yes: bool,
) -> Result<(), Failure> {
    let word = shell_word(&name);
    let question = format!("Delete pool {word}, with the grants and tokens on it?");
    session.confirm(yes, &format!("pool delete {word}"), &question, SEE_POOLS)?;
    let request = v1::PoolRequest { name: name.clone() };
    let call = async |mut client: Pools| client.delete_pool(request.clone()).await;
    cluster.change(&format!("delete pool {name}"), &Subject::Cluster, call).await?;
    session.output.result(&json!({ "deleted": name }), || format!("pool {} deleted", escape(&name)))
}

/// `None` takes the VM out of its pool.
async fn assign(cluster: &Cluster, vm: &str, pool: Option<&str>) -> Result<(), Failure> {
    let request =
        v1::AssignPoolRequest { vm: vm.to_owned(), pool: pool.unwrap_or_default().to_owned() };
    let call = async |mut client: Pools| client.assign_pool(request.clone()).await;
    cluster.change(&format!("change the pool of VM {vm}"), &Subject::Cluster, call).await.map(drop)
}

/// The VMs, vCPUs, memory and disk space, each as `USED of QUOTA`.
fn usage(pool: &v1::Pool) -> [String; 4] {
    let used = pool.used.unwrap_or_default();
    let quota = pool.quota.unwrap_or_default();
    let of = |used: u64, quota: u64, text: fn(u64) -> String| match quota {
        0 => text(used),
        _ => format!("{} of {}", text(used), text(quota)),
    };
    [
        of(used.vms, quota.vms, |count| count.to_string()),
        of(used.vcpus, quota.vcpus, |count| count.to_string()),
        of(used.memory_mib, quota.memory_mib, |mib| describe(mib.saturating_mul(1 << 20))),
        of(used.disk_bytes, quota.disk_bytes, describe),
    ]
}

fn list(session: &Session<'_>, pools: &[v1::Pool]) -> Result<(), Failure> {
    let mut table = Table::new(&["NAME", "VMS", "VCPUS", "MEMORY", "DISK", "DESCRIPTION"]);
    for pool in pools {
        let [vms, vcpus, memory, disk] = usage(pool);
        table.row(vec![pool.name.clone(), vms, vcpus, memory, disk, pool.description.clone()]);
    }
    let json = pools.iter().map(to_json).collect();
    session.output.table(&json, &table, "no pools yet; see `bell pool create --help`")
}

fn show(session: &Session<'_>, pool: &v1::Pool) -> Result<(), Failure> {
    let listed = |names: &[String], otherwise: &str| match names {
        [] => otherwise.to_owned(),
        names => names.join(", "),
    };
    session.output.result(&to_json(pool), || {
        let [vms, vcpus, memory, disk] = usage(pool);
        Sheet::new()
            .add("Pool", &pool.name)
            .add("Description", &pool.description)
            .add("VMs", vms)
            .add("vCPUs", vcpus)
            .add("Memory", memory)
            .add("Disk", disk)
            .add("Networks", listed(&pool.networks, "none"))
            .add("Images", listed(&pool.images, "none"))
            .add("Storages", listed(&pool.storages, "default"))
            .render()
    })
}
