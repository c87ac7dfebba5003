//! Finds the VM or the node that a request names.

use bellwether_core::{Node, Vm};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;

pub fn find_vm(controller: &Controller, scope: &Scope, name: &str) -> Result<Vm, Error> {
    scope.find_vm(&controller.state(), name).cloned()
}

pub fn find_node(controller: &Controller, name: &str) -> Result<Node, Error> {
    let state = controller.state();
    state
        .find_node(name)
        .cloned()
        .ok_or_else(|| Error::not_found(format!("there is no node `{name}`; see `bell node list`")))
}
