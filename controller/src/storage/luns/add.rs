//! The task that makes a LUN a storage.
//!
//! The UUID of the file system is committed first. A server formats the LUN only while this task runs, and only if the
//! LUN lacks a complete file system with that UUID. So every step can be repeated.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::lun::{Lun, LunChange, LunHealth};
use bellwether_core::tasks::work::Target;
use bellwether_core::version;
use bellwether_proto::v1;
use bellwether_types::lun::parse_wwid;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::examine::{Contents, Findings};
use super::{Formatting, Shared};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::storage::storages::{add_storage, mount_point};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};

pub const ADD: Job = job!(AddLun, add);

const MOUNT_POINTS: &str = "/var/lib/bellwether/luns";
/// How many leases a new LUN may take until all nodes have mounted it: three minutes by default.
const START_LEASES: u32 = 60;
/// The step that records the LUN, and whether it may be formatted.
const RECORDED: &str = "recorded";
const SERVED: &str = "served";

pub async fn add_lun(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::AddLunRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &ADD, &request).await
}

struct Wanted {
    wwid: String,
    may_erase: bool,
    path: PathBuf,
    network: Option<Cidr>,
}

impl Wanted {
    fn of(request: &v1::AddLunRequest) -> Result<Self, Error> {
        let wwid = parse_wwid(&request.wwid).ok_or_else(|| {
            let text = format!(
                "`{}` is not a WWID; `bell storage luns` lists them",
                excerpt(&request.wwid)
            );
            Error::invalid(text).with_field("wwid")
        })?;
        let may_erase = !request.erase.is_empty();
        if may_erase && parse_wwid(&request.erase).as_ref() != Some(&wwid) {
            return Err(Error::invalid(format!("to erase the LUN, name it again: {wwid}"))
                .with_field("erase"));
        }
        let network = Some(&request.network).filter(|it| !it.is_empty()).map(|it| it.parse());
        Ok(Self {
            path: mount_point(&request.path)?
                .unwrap_or_else(|| PathBuf::from(MOUNT_POINTS).join(&wwid)),
            network: network
                .transpose()
                .map_err(|why: String| Error::invalid(why).with_field("network"))?,
            wwid,
            may_erase,
        })
    }
}

/// Allows a LUN to be formatted until it is dropped.
struct FormatPermit<'a>(&'a Controller, &'a str);

impl<'a> FormatPermit<'a> {
    fn new(controller: &'a Controller, wanted: &'a Wanted) -> Self {
        let formatting = Formatting { may_erase: wanted.may_erase };
        controller.part::<Shared>().formatting.lock().insert(wanted.wwid.clone(), formatting);
        Self(controller, &wanted.wwid)
    }
}

impl Drop for FormatPermit<'_> {
    fn drop(&mut self) {
        self.0.part::<Shared>().formatting.lock().remove(self.1);
    }
}

async fn add(
    controller: &Controller,
    requester: &Requester,
    request: v1::AddLunRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    version::require(&controller.state(), &controller.support(None), version::LUN_STORAGE)
        .map_err(refusal)?;
    let wanted = Wanted::of(&request)?;
    let new = match task.recall::<bool>(RECORDED) {
        None => Some(check(controller, &request.name, &wanted).await?),
        Some(_) => None,
    };
    let subject = format!("addition of LUN {}", wanted.wwid);
    let targets = vec![Target::Storage(wanted.wwid.clone())];
    task.begin(Begin { subject, targets, request: request.encode_to_vec(), ..Begin::default() })
        .await?;
    let mut notes = Vec::new();
    if let Some(Checked { record, may_format }) = new {
        let step = Step::new(RECORDED, &may_format);
        match record {
            Some(lun) => drop(task.commit(step, Change::Lun(LunChange::Add(lun))).await?),
            None => {
                task.note(step).await?;
                notes.push("the cluster had this LUN already, so its files were kept".to_owned());
                if wanted.may_erase {
                    let name = if request.name.is_empty() { &wanted.wwid } else { &request.name };
                    notes.push(format!(
                        "to erase them, run `bell storage remove {name}`, and add the LUN again"
                    ));
                }
            }
        }
    }
    let may_format = task.recall(RECORDED) == Some(true);
    if !may_format {
        notes.push("the LUN held a storage of this cluster, whose files were kept".to_owned());
    }
    if let Err(error) = serve(controller, requester, &request, &wanted, task, may_format).await {
        // The next leader continues a task that has only lost its leader, and this commit then fails.
        let _or_the_lun_stays =
            commit(controller, Change::Lun(LunChange::Remove { wwid: wanted.wwid })).await;
        return Err(error);
    }
    let mount_point = wanted.path.display().to_string();
    Ok(v1::WorkProgress { notes, mount_point, ..Default::default() })
}

struct Checked {
    /// `None` if the cluster has the LUN already, without a storage.
    record: Option<Lun>,
    may_format: bool,
}

async fn check(controller: &Controller, name: &str, wanted: &Wanted) -> Result<Checked, Error> {
    let Wanted { wwid, path, network, .. } = wanted;
    {
        let state = controller.state();
        if state.is_recovering() {
            return Err(Error::refused(
                "the cluster is recovering, and may yet find this LUN; retry once `bell cluster status` shows that it \
                 has recovered",
            ));
        }
        // An earlier attempt has ended before it added the storage. The server refuses data that was not to be erased.
        let is_unfinished = state.lun(wwid).is_some_and(|it| {
            state.storage_on(it).is_none() && (&it.path, it.network) == (path, *network)
        });
        if !is_unfinished {
            state.check_new_lun(wwid, path).map_err(refusal)?;
        }
        if name.is_empty() {
            state.check_default_at_rest().map_err(refusal)?;
        } else {
            state.check_new_storage(name, path).map_err(refusal)?;
        }
        if is_unfinished {
            return Ok(Checked { record: None, may_format: true });
        }
    }
    let request = v1::ExamineLunsRequest {
        wwid: wwid.clone(),
        network: network.map(|it| it.to_string()).unwrap_or_default(),
        path: path.display().to_string(),
        ..Default::default()
    };
    let refused = |why: String| {
        Error::refused(format!("LUN {wwid} cannot be used: {why}")).with_field("wwid")
    };
    let findings = Findings::collect(controller, request).await;
    let usable = findings.judge(wwid).map_err(refused)?;
    let own_uuid = match usable.contents {
        _ if wanted.may_erase => None,
        Contents::Blank => None,
        Contents::Own(uuid) => {
            let state = controller.state();
            if name.is_empty()
                && let Some(twin) = state.twin_of_lun(wwid, &uuid)
            {
                return Err(refused(format!(
                    "it has the same file system as {}, and the default storage needs an empty LUN; to destroy its \
                     files, give --erase {wwid}",
                    state.lun_name(twin)
                )));
            }
            Some(uuid)
        }
        Contents::Data(signatures) => {
            return Err(refused(format!(
                "it holds data ({signatures}); to destroy that, give --erase {wwid}"
            )));
        }
    };
    let lun = Lun {
        wwid: wwid.clone(),
        uuid: own_uuid.clone().unwrap_or_else(|| uuid::Uuid::new_v4().to_string()),
        path: path.clone(),
        network: *network,
        uses_multipath: usable.uses_multipath,
        epoch: usable.epoch,
        server: None,
        previous: None,
        is_removed: false,
        health: LunHealth::default(),
    };
    Ok(Checked { record: Some(lun), may_format: own_uuid.is_none() })
}

async fn serve(
    controller: &Controller,
    requester: &Requester,
    request: &v1::AddLunRequest,
    wanted: &Wanted,
    task: &Task,
    may_format: bool,
) -> Result<(), Error> {
    if task.value(SERVED).is_none() {
        let _permit = may_format.then(|| FormatPermit::new(controller, wanted));
        let limit = Duration::from_millis(controller.timing.lease_ms) * START_LEASES;
        let mounted =
            timeout(limit, task.unless_cancelled(await_mounts(controller, task, &wanted.wwid)))
                .await;
        mounted.map_err(|_| {
            Error::aborted(format!("timed out while {}", task.progress.latest().step))
        })??;
        task.note(Step::new(SERVED, &()).cannot_be_undone()).await?;
    }
    let is_added = controller.state().storage(&request.name).is_ok_and(|it| it.path == wanted.path);
    if !request.name.is_empty() && !is_added {
        let storage = v1::AddStorageRequest {
            name: request.name.clone(),
            path: wanted.path.display().to_string(),
        };
        add_storage(controller, requester, storage).await?;
    }
    Ok(())
}

async fn await_mounts(controller: &Controller, task: &Task, wwid: &str) -> Result<(), Error> {
    loop {
        let step = {
            let state = controller.state();
            let lun = state.lun(wwid).ok_or_else(|| Error::aborted("the LUN was removed"))?;
            let missing =
                state.compute_nodes().find(|it| it.is_online() && !state.has_mounted(lun, it.id));
            let step = match (lun.server, missing) {
                (None, _) => "choosing the LUN's server".to_owned(),
                (Some(server), _) if !lun.health.is_served => {
                    format!("preparing the LUN on {}", state.node_name(server))
                }
                (_, Some(node)) => format!("mounting the LUN on {}", node.name),
                (_, None) => return Ok(()),
            };
            [&[step][..], &lun.health.problems].concat().join("; ")
        };
        task.progress.step(&step);
        sleep(Duration::from_millis(controller.timing.lease_ms / 20)).await;
    }
}
