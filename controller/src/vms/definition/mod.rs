//! Makes a VM match a definition, for Terraform and Ansible (ADR 0062).
//!
//! Nothing is stored. Each request compares again, and calls the handlers of the single operations with the caller's rights.

mod devices;
mod execute;
mod plan;
mod references;

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_proto::v1;
use bellwether_proto::v1::definitions_server::Definitions;
use tokio::sync::Mutex;
use tonic::Status;

use self::plan::Plan;
use crate::base::leadership::while_leading;
use crate::base::lock;
use crate::scope::handler::{AdminApi, serve_scoped};

serve_scoped! {
    impl Definitions for AdminApi {
        fn plan_vm(v1::DefineVmRequest) -> v1::VmPlan;
        fn define_vm(v1::DefineVmRequest) -> v1::VmPlan;
    }
}

/// The VM's name, the caller, and whether the request is a forced stop.
type Key = (String, String, bool);
type Turn = Arc<Mutex<Option<(Option<v1::VmDefinition>, Status)>>>;

/// Makes a repeated request wait for the first, and share its failure.
#[derive(Default)]
struct Turns(std::sync::Mutex<BTreeMap<Key, Turn>>);

impl Turns {
    fn of(&self, key: Key) -> Turn {
        let mut all = lock(&self.0);
        all.retain(|_, it| Arc::strong_count(it) > 1);
        Arc::clone(all.entry(key).or_default())
    }
}

impl AdminApi {
    async fn plan_vm(&self, request: v1::DefineVmRequest) -> Result<v1::VmPlan, Status> {
        let plan = Plan::new(self, &request).await?;
        let obstacle = match plan.check_references(self) {
            Ok(()) => String::new(),
            Err(status) => status.message().to_owned(),
        };
        Ok(v1::VmPlan { obstacle, ..plan.into_message() })
    }

    async fn define_vm(&self, request: v1::DefineVmRequest) -> Result<v1::VmPlan, Status> {
        let name = self.defined_vm(&request)?.map(|vm| vm.spec.name.clone());
        let name =
            name.or(request.definition.as_ref().and_then(|it| it.name.clone())).unwrap_or_default();
        // A forced stop must not wait for the request that it is meant to end.
        let is_urgent =
            request.force && request.definition.as_ref().is_some_and(|it| it.state() == "stopped");
        let mut turn = self
            .controller
            .part::<Turns>()
            .of((name, self.by.clone(), is_urgent))
            .lock_owned()
            .await;
        if let Some((_, status)) = turn.take().filter(|it| it.0 == request.definition) {
            return Err(status);
        }
        // A client that disconnects must not drop a handler halfway.
        let (api, definition) = (self.clone(), request.definition.clone());
        let work = async move {
            let done = while_leading(&api.controller, Box::pin(execute::run(&api, request))).await;
            done.inspect_err(|status| *turn = Some((definition, status.clone())))
        };
        tokio::spawn(work).await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// The VM that a request is about, unless it is still to be created.
    fn defined_vm(&self, request: &v1::DefineVmRequest) -> Result<Option<Vm>, Status> {
        if request.vm.is_empty() {
            let name = request.definition.as_ref().and_then(|it| it.name.as_deref());
            let name = name.ok_or_else(|| {
                Status::invalid_argument("give `vm`, or a name in the definition")
            })?;
            return Ok(self.find_vm(name).ok());
        }
        let heir = request
            .vm
            .parse()
            .ok()
            .and_then(|id| Some(self.controller.state().heir_of(id)?.id.to_string()));
        let found = self.find_vm(&request.vm);
        found.or_else(|missing| heir.and_then(|id| self.find_vm(&id).ok()).ok_or(missing)).map(Some)
    }
}
