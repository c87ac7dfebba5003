//! Makes a VM match a definition, for Terraform and Ansible (ADR 0062).
//!
//! Nothing is stored. Each request compares again, and calls the handlers of the single operations with the caller's rights.

mod execute;
mod plan;
mod precheck;
mod references;
mod slots;
mod translate;

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_proto::v1;
use bellwether_proto::v1::definitions_server::Definitions;
use tokio::sync::Mutex;

use self::plan::Plan;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::leadership::while_leading;
use crate::scope::censor::censored;
use crate::scope::handler::serve_scoped;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};

serve_scoped! {
    service Definitions {
        fn plan_vm(v1::DefineVmRequest) -> v1::VmPlan = plan_vm;
        fn define_vm(v1::DefineVmRequest) -> v1::VmPlan = define_vm;
    }
}

/// The VM's name, the caller, and whether the request is a forced stop.
type Key = (String, String, bool);
type Turn = Arc<Mutex<Option<(Option<v1::VmDefinition>, Error)>>>;

/// Makes a repeated request wait for the first, and share its failure.
#[derive(Default)]
struct Turns(parking_lot::Mutex<BTreeMap<Key, Turn>>);

impl Turns {
    fn of(&self, key: Key) -> Turn {
        let mut all = self.0.lock();
        all.retain(|_, it| Arc::strong_count(it) > 1);
        Arc::clone(all.entry(key).or_default())
    }
}

async fn plan_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::DefineVmRequest,
) -> Result<v1::VmPlan, Error> {
    let plan = Plan::new(controller, requester, &request).await?;
    let obstacle = match plan.check_references(controller, &requester.scope) {
        Ok(()) => String::new(),
        Err(error) => error.message().to_owned(),
    };
    // A refusal can tell about nodes and other VMs, so a pool's user gets only one that an apply would give them too.
    let mut refusal = None;
    if !requester.scope.is_delegated() || plan.check(controller, requester, &request).is_ok() {
        refusal = plan.foreseen_refusal(controller, requester, &request);
    }
    let may_be_partial = plan.may_be_partial(&request);
    let mut reply = v1::VmPlan { obstacle, ..plan.into_message() };
    if let Some(error) = refusal {
        let is_certain = error.kind() == ErrorKind::Invalid && !may_be_partial;
        let field = if is_certain { &mut reply.problem } else { &mut reply.obstacle };
        if field.is_empty() {
            field.push_str(censored(controller, &requester.scope, error).message());
        }
    }
    Ok(reply)
}

async fn define_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::DefineVmRequest,
) -> Result<v1::VmPlan, Error> {
    let name = defined_vm(controller, &requester.scope, &request)?.map(|vm| vm.spec.name.clone());
    let name =
        name.or(request.definition.as_ref().and_then(|it| it.name.clone())).unwrap_or_default();
    // A forced stop must not wait for the request that it is meant to end.
    let is_urgent =
        request.force && request.definition.as_ref().is_some_and(|it| it.state() == "stopped");
    let mut turn =
        controller.part::<Turns>().of((name, requester.by.clone(), is_urgent)).lock_owned().await;
    if let Some((_, status)) = turn.take().filter(|it| it.0 == request.definition) {
        return Err(status);
    }
    // A client that disconnects must not drop a handler halfway.
    let definition = request.definition.clone();
    let controller = Arc::clone(controller);
    let requester = requester.clone();
    let work = async move {
        let done =
            while_leading(&controller, Box::pin(execute::run(&controller, &requester, request)))
                .await;
        done.inspect_err(|status| *turn = Some((definition, status.clone())))
    };
    tokio::spawn(work).await.map_err(|error| Error::internal(error.to_string()))?
}

/// The VM that a request is about, unless it is still to be created.
fn defined_vm(
    controller: &Controller,
    scope: &Scope,
    request: &v1::DefineVmRequest,
) -> Result<Option<Vm>, Error> {
    if request.vm.is_empty() {
        let name = request.definition.as_ref().and_then(|it| it.name.as_deref());
        let name = name.ok_or_else(|| Error::invalid("give `vm`, or a name in the definition"))?;
        return Ok(find_vm(controller, scope, name).ok());
    }
    let heir =
        request.vm.parse().ok().and_then(|id| Some(controller.state().heir_of(id)?.id.to_string()));
    let found = find_vm(controller, scope, &request.vm);
    found
        .or_else(|missing| heir.and_then(|id| find_vm(controller, scope, &id).ok()).ok_or(missing))
        .map(Some)
}
