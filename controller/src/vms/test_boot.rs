//! The temporary VM of a test boot, on a network of its own.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::placement::planner::{self, PlacementRequest};
use bellwether_core::state::Runner;
use bellwether_core::version::TEST_VMS;
use bellwether_core::vm::portable::{PortableVm, Purpose};
use bellwether_core::{Desired, Node, Place, State, Vm};
use bellwether_proto::v1;
use bellwether_types::capability::NETWORKS;
use bellwether_types::{RestartPolicy, VmId};
use tokio::time::{Instant, sleep};

use super::temporary::{self, delete_test_vm, mark_test_vm};
use crate::base::agents;
use crate::base::commit::refusal;
use crate::base::error::Error;
use crate::network::service::{create_network, delete_network};
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::tasks::Task;

const WAIT_S_DEFAULT: u32 = 600;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct TestVm<'a> {
    task: &'a Arc<Task>,
    /// The task's caller needs no rights for the network, the start or the clean-up.
    pub own: Requester,
    /// The name of the VM, and of its network.
    pub name: String,
    pub id: VmId,
}

impl<'a> TestVm<'a> {
    pub fn of(task: &'a Arc<Task>, prefix: &str) -> Self {
        let name = format!("{prefix}{}", task.suffix());
        Self { task, own: Requester::unlimited(task.by.clone()), name, id: task.new_vm_id(0) }
    }

    /// A copy of `vm` that is marked as this task's, and that no policy, rule or restart applies to.
    pub fn draft(&self, vm: &Vm) -> Vm {
        let controller = &self.task.controller;
        let portable = PortableVm::of(&controller.state(), vm).for_purpose(Purpose::Test);
        let mut vm = portable.into_vm(self.id).0;
        vm.spec.restart = RestartPolicy::default();
        vm.profile.heartbeat_restart_s = 0;
        mark_test_vm(controller, &mut vm, self.task);
        vm
    }

    /// Creates the isolated network, and returns its bridge. Returns `None` if no node manages networks.
    pub async fn create_network(&self) -> Result<Option<String>, Error> {
        let controller = &self.task.controller;
        if !controller.state().nodes.values().any(|it| it.capabilities.contains(NETWORKS)) {
            return Ok(None);
        }
        if !(self.task.is_resumed && self.has_network()) {
            let (name, kind) = (self.name.clone(), "isolated".into());
            let request = v1::CreateNetworkRequest { name, kind, ..<_>::default() };
            create_network(controller, &self.own, request).await?;
        }
        Ok(Some(controller.state().network(&self.name).map_err(refusal)?.bridge.clone()))
    }

    fn has_network(&self) -> bool {
        self.task.controller.state().network(&self.name).is_ok()
    }

    /// Runs a part of the test that needs the VM. Fails with ABORTED if the cluster interrupts it.
    pub async fn unless_interrupted<T>(
        &self,
        part: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let interruption = |state: &State| self.interruption(state, true);
        let part = temporary::unless_interrupted(&self.task.controller, interruption, part);
        self.task.unless_cancelled(part).await
    }

    /// Returns why the test cannot run, if the cause is the cluster and not the guest.
    pub fn interruption(&self, state: &State, is_created: bool) -> Option<String> {
        if let Some(why) = temporary::shut_down(state) {
            return Some(why);
        }
        let Some(vm) = state.vms.get(&self.id) else {
            if is_created {
                return Some("the test VM was deleted".into());
            }
            if !state.nodes.values().any(Node::is_online) {
                return Some("no node is online".into());
            }
            return None;
        };
        let is_saved = matches!(vm.place, Place::Sealed { .. }) && vm.task.is_none();
        if is_saved || state.shutdown.parked.contains_key(&vm.id) {
            return Some("the test VM was saved or shut down".into());
        }
        if vm.pending.is_some() && vm.place == Place::Stopped {
            return why_no_node(state, vm);
        }
        temporary::lost_node(state, vm)
    }

    /// A `wait_s` of 0 means the default.
    pub async fn await_agent(&self, wait_s: u32) -> Result<(), Error> {
        let controller = &self.task.controller;
        let wait_s = if wait_s == 0 { WAIT_S_DEFAULT } else { wait_s };
        self.task.progress.step("waiting for the guest agent");
        let deadline = Instant::now() + Duration::from_secs(wait_s.into());
        while Instant::now() < deadline {
            let vm = find_vm(controller, &self.own.scope, &self.id.to_string())?;
            if vm.desired != Desired::Running || vm.halted.is_some() {
                return Err(Error::refused("the guest stopped before its agent answered"));
            }
            let has_agent = |it: &Runner| {
                controller
                    .observed()
                    .report(it.node, vm.id, it.epoch)
                    .is_some_and(|it| it.guest_agent)
            };
            if vm.place.runner().is_some_and(has_agent) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        self.check_node_answers().await?;
        Err(Error::refused(format!(
            "the guest agent did not answer within {wait_s} s; check that the guest starts qemu-guest-agent, or allow \
             more time"
        )))
    }

    /// Fails if the test VM's node was lost too recently for the cluster to know.
    async fn check_node_answers(&self) -> Result<(), Error> {
        let controller = &self.task.controller;
        let vm = find_vm(controller, &self.own.scope, &self.id.to_string())?;
        let node = vm.place.runner().and_then(|it| controller.state().nodes.get(&it.node).cloned());
        let Some(node) = node else { return Ok(()) };
        match agents::inspect_in_detail(controller, &node, &vm.spec).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::aborted(format!("node {} is unreachable", node.name))),
        }
    }

    /// Deletes the VM and the network, if they exist.
    pub async fn clean_up(&self) -> Result<(), Error> {
        let controller = &self.task.controller;
        let is_marked = controller.state().version >= TEST_VMS;
        let mut also = String::new();
        if self.has_network() && !is_marked {
            also = format!(", and then `bell network delete {}`", self.name);
        }
        let deleted = delete_test_vm(controller, &self.own, self.id, self.task).await;
        deleted.map_err(|it| Error::aborted(format!("{}{also}", it.message())))?;
        if self.has_network() {
            let request = v1::NetworkRequest { name: self.name.clone() };
            delete_network(controller, &self.own, request).await?;
        }
        Ok(())
    }
}

/// Why no node can run the test VM now, if none can. A node on which its start has failed counts as able, because the
/// VM's disks may be the cause.
pub fn why_no_node(state: &State, vm: &Vm) -> Option<String> {
    let tried = BTreeSet::new();
    let request =
        PlacementRequest { vm, wanted: None, tried: &tried, leaving: None, task: vm.task };
    let none = planner::choose(state, &request).err()?;
    Some(format!("no node can run the test VM: {}", none.why()))
}
