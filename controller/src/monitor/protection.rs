//! The one place that decides whether each protection of a VM (failover, backup, replication, standby) would work.
//! `ListProtection`, the overview, the metrics, the validation and the events all take it from [`Protections`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::readiness::{Host, Protection, Status};
use bellwether_core::standby::Condition;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::{NodeId, VmId};
use futures::{StreamExt, TryStreamExt, stream};

use super::{blocking, scan};
use crate::backup::health;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::dr;
use crate::scope::Scope;
use crate::vms::readiness::Readiness;
use crate::vms::{readiness, standby};

/// The most VMs that a request can name.
pub const NAMED_MAX: usize = 1_000;
/// How long a request waits for the readiness tests that it has asked for.
const TESTS_MAX: Duration = Duration::from_secs(15);

/// Evaluates the protections of any number of VMs. It uses the results that are already
/// known, and waits for no test.
pub struct Protections<'a> {
    controller: &'a Arc<Controller>,
    hosts: BTreeMap<NodeId, Host>,
    now_ms: u64,
    tests: Tests,
}

/// The state of the readiness tests that a request has asked for.
#[derive(Default)]
struct Tests {
    /// Test results from before this time are too old to show that a VM is ready.
    since_ms: u64,
    /// The names of the repositories that have not answered in time.
    slow_repositories: BTreeSet<String>,
}

impl Tests {
    async fn run(controller: &Arc<Controller>) -> Self {
        let probes = health::probe_now(controller, TESTS_MAX);
        let replicas = dr::refresh_readiness(controller);
        let (since_ms, slow_repositories, ()) =
            tokio::join!(readiness::test_now(controller, TESTS_MAX), probes, replicas);
        Self { since_ms, slow_repositories }
    }
}

impl<'a> Protections<'a> {
    pub fn new(controller: &'a Arc<Controller>) -> Self {
        let (hosts, now_ms) = (readiness::hosts(controller), controller.clock.now_ms());
        Self { controller, hosts, now_ms, tests: Tests::default() }
    }

    pub fn status(&self, state: &State, vm: &Vm, protection: Protection) -> Status {
        match protection {
            Protection::Failover => self.failover(state, vm),
            Protection::Backup => self.backup(state, vm),
            Protection::Replication => self.replication(state, vm.id),
            Protection::Standby => self.standby(state, vm),
        }
    }

    fn failover(&self, state: &State, vm: &Vm) -> Status {
        let host = vm.runs_on().and_then(|node| self.hosts.get(&node)).copied().unwrap_or_default();
        let on_ceph = match vm.runs_on() {
            Some(node) if state.uses_ceph(vm) => Some(node),
            _ => None,
        };
        let survey = self.controller.part::<Readiness>().survey.lock();
        let status = survey.status(state, vm, host, self.now_ms);
        if status.is_ready()
            && let Some(Err(why)) = on_ceph.map(|it| state.check_ceph_survives(it))
        {
            return Status::NotReady(why.to_string());
        }
        if status.is_ready()
            && let Some(Err(why)) = vm.runs_on().map(|it| state.check_luns_survive(vm, it))
        {
            return Status::NotReady(why.to_string());
        }
        match status {
            Status::Ready(_) if !survey.is_tested_since(vm.id, self.tests.since_ms) => {
                Status::Unknown("its test has not finished; a node or a storage is slow".into())
            }
            status => status,
        }
    }

    fn standby(&self, state: &State, vm: &Vm) -> Status {
        let condition = state.standby_condition(&self.controller.observed(), vm);
        match condition {
            Condition::Off => Status::Off("it is not fault-tolerant".into()),
            Condition::Waiting => Status::Off("it is not running".into()),
            Condition::Starting(why) | Condition::Failed(why) => Status::NotReady(why),
            Condition::Ready(node, report) => {
                match standby::why_blocked(self.controller, state, vm) {
                    Some(why) => Status::NotReady(why),
                    None if report.latency_us == 0 => {
                        Status::Ready(format!("on {}", state.node_name(node)))
                    }
                    None => Status::Ready(format!(
                        "on {}, adds {:.1} ms, sends {:.1} MiB/s",
                        state.node_name(node),
                        report.latency_us as f64 / 1e3,
                        report.bytes_per_s as f64 / f64::from(1 << 20),
                    )),
                }
            }
        }
    }

    fn backup(&self, state: &State, vm: &Vm) -> Status {
        let status = health::of_vm(self.controller, state, vm);
        let mut repositories = vm.profile.last_backups.keys();
        match repositories.find(|name| self.tests.slow_repositories.contains(*name)) {
            Some(name) if status.is_ready() => {
                Status::Unknown(format!("repository {name} has not answered in time"))
            }
            _ => status,
        }
    }

    fn replication(&self, state: &State, vm: VmId) -> Status {
        match state.replication_of(vm) {
            Some(replication) => dr::failover_readiness(self.controller, state, replication),
            None => Status::Off("it is not replicated".into()),
        }
    }

    /// The VMs that have a replica at this site, and have never run here.
    fn replicas(&self) -> Vec<(VmId, String, Status)> {
        let state = self.controller.state();
        let members = state.dr.replications.values().flat_map(|it| &it.vms);
        let replicas = members.filter(|(id, _)| !state.vms.contains_key(id));
        replicas.map(|(id, vm)| (*id, vm.name.clone(), self.replication(&state, *id))).collect()
    }

    pub fn describe(&self, scope: &Scope, state: &State, vm: &Vm) -> v1::VmProtection {
        let [failover, backup, replication, standby] = Protection::ALL.map(|protection| {
            let status = self.status(state, vm, protection);
            // Details need cluster-wide permissions, because a reason can name other VMs, nodes, paths and
            // repositories.
            let needed = [Permission::VmView, permission(protection)];
            let shows_detail = needed.iter().all(|it| scope.has(*it, ""));
            let detail = if shows_detail { status.detail() } else { "" };
            Some(v1::ProtectionStatus { state: status.as_str().into(), detail: detail.into() })
        });
        let (vm, vm_id) = (vm.spec.name.clone(), vm.id.to_string());
        v1::VmProtection { vm, vm_id, failover, backup, replication, standby }
    }
}

fn describe_replica(id: VmId, vm: String, replication: Status) -> v1::VmProtection {
    let elsewhere = || Status::Off("the other site owns it".into());
    let [failover, backup, replication] = [elsewhere(), elsewhere(), replication].map(|it| {
        Some(v1::ProtectionStatus { state: it.as_str().into(), detail: it.detail().into() })
    });
    v1::VmProtection {
        vm,
        vm_id: id.to_string(),
        standby: failover.clone(),
        failover,
        backup,
        replication,
    }
}

/// The cluster-wide permission that a caller needs to see why a protection would not work.
pub const fn permission(protection: Protection) -> Permission {
    match protection {
        Protection::Failover | Protection::Standby => Permission::ClusterView,
        Protection::Backup => Permission::BackupView,
        Protection::Replication => Permission::DrView,
    }
}

pub async fn list(
    controller: Arc<Controller>,
    scope: Scope,
    request: v1::ListProtectionRequest,
) -> Result<BoxStream<v1::VmProtection>, Error> {
    if request.vms.len() > NAMED_MAX {
        let text = format!("name at most {NAMED_MAX} VMs, or none to get all");
        return Err(Error::invalid(text));
    }
    let state = controller.state();
    let sees_replicas = scope.has(permission(Protection::Replication), "");
    for name in
        request.vms.iter().filter(|name| !sees_replicas || state.find_replicated_vm(name).is_err())
    {
        scope.find_vm(&state, name)?;
    }
    // Run the readiness tests inside the stream, because a client waits only briefly for a reply to begin.
    let all = stream::once(describe_all(Arc::clone(&controller), scope, request));
    Ok(Box::pin(all.map_ok(|all| stream::iter(all).map(Ok)).try_flatten()))
}

async fn describe_all(
    controller: Arc<Controller>,
    scope: Scope,
    request: v1::ListProtectionRequest,
) -> Result<Vec<v1::VmProtection>, Error> {
    // The tests put load on the whole cluster, so a user with rights on only some pools gets the latest stored results
    // instead.
    let may_test = request.test && scope.has(Permission::ClusterView, "");
    let tests = if may_test { Tests::run(&controller).await } else { Tests::default() };
    let list = move || {
        let protections = Protections { tests, ..Protections::new(&controller) };
        let mut all = Vec::new();
        let mut replicas = Vec::new();
        if scope.has(permission(Protection::Replication), "") {
            for (id, name, replication) in protections.replicas() {
                replicas.push(describe_replica(id, name, replication));
            }
        }
        for name in &request.vms {
            let state = controller.state();
            let own =
                scope.find_vm(&state, name).map(|vm| protections.describe(&scope, &state, vm));
            let replica =
                || replicas.iter().find(|it| it.vm == *name || it.vm_id == *name).cloned();
            all.push(own.or_else(|unknown| replica().ok_or(unknown))?);
        }
        if request.vms.is_empty() {
            scan::each_vm(&controller, |state, vm, _, _| {
                if scope.sees(&vm.profile.pool) {
                    all.push(protections.describe(&scope, state, vm));
                }
            });
            all.extend(replicas);
        }
        Ok::<_, Error>(all)
    };
    blocking(list).await?
}

/// Runs the tests now, and returns a message for each VM protection that would fail or whose status is unknown.
pub async fn problems(controller: &Arc<Controller>) -> Result<Vec<String>, Error> {
    let (tests, controller) = (Tests::run(controller).await, Arc::clone(controller));
    blocking(move || {
        let protections = Protections { tests, ..Protections::new(&controller) };
        let mut problems = Vec::new();
        let mut note = |name: &str, protection: Protection, status: Status| {
            let (verb, why) = match status {
                Status::NotReady(why) => ("would", why),
                Status::Unknown(why) => ("might", why),
                Status::Off(_) | Status::Ready(_) => return,
            };
            problems.push(format!("VM {name} {verb} not {}: {why}", protection.action()));
        };
        scan::each_vm(&controller, |state, vm, _, _| {
            for protection in Protection::ALL {
                note(&vm.spec.name, protection, protections.status(state, vm, protection));
            }
        });
        for (_, name, status) in protections.replicas() {
            note(&name, Protection::Replication, status);
        }
        problems
    })
    .await
}
