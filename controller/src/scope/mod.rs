//! What a caller sees and may use, where that depends on the contents of a request.
//!
//! ```text
//!   guard --> check: the VM or task that the request names, and options that need a further permission
//!         --> handler, with a Scope: finds the VM, checks the changed VM that would result, commits by the VM's ID
//!                                    filters lists, and censors replies and errors
//! ```
//!
//! A VM's name can pass to another VM between the guard's check and the handler, so a handler relies only on its own
//! lookup.
//!
//! A caller is *delegated* if the permission that an RPC needs is granted to them only on pools.

pub mod censor;
mod check;
pub mod handler;
pub mod listing;
pub mod lookup;
mod paths;
mod requester;
mod service;
mod spec;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::access::pools::{Pool, no_pool};
use bellwether_core::state::Event;
use bellwether_core::storage::catalog::{Volume, VolumeKind};
use bellwether_core::tasks::cluster_task::AnyTask;
use bellwether_core::{State, Vm};
use bellwether_types::TaskId;

use crate::base::caller::Caller;
use crate::base::commit::refusal;
use crate::base::error::Error;

pub use check::check;
pub use requester::Requester;
pub use service::add_routes;

/// Whether the caller may see a task. A task belongs to the pool that its VM was in, even if the VM has since been
/// moved, renamed or deleted.
pub fn sees_task(caller: &Caller, _: &State, task: AnyTask<'_>) -> bool {
    Scope::viewing(caller).sees(task.pool())
}

/// Whether the caller may see an event, by the same rule as [`sees_task`].
pub fn sees_event(caller: &Caller, _: &State, event: &Event) -> bool {
    Scope::viewing(caller).sees(&event.pool)
}

/// The rights of a caller, and the permission that their request needs. An empty pool name stands for no pool.
#[derive(Clone)]
pub struct Scope {
    rights: Arc<Rights>,
    permission: Permission,
}

impl Scope {
    pub fn new(caller: &Caller, permission: Permission) -> Self {
        Self { rights: Arc::clone(&caller.rights), permission }
    }

    /// A scope with these rights, for resuming work that an earlier leader has admitted.
    pub fn with_rights(rights: Rights, permission: Permission) -> Self {
        Self { rights: Arc::new(rights), permission }
    }

    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    pub fn viewing(caller: &Caller) -> Self {
        Self::new(caller, Permission::VmView)
    }

    /// A scope with all rights, for work that the cluster starts by itself.
    pub fn unlimited() -> Self {
        Self { rights: Arc::new(Rights::all()), permission: Permission::VmView }
    }

    /// The permission that the request needs.
    pub fn permission(&self) -> Permission {
        self.permission
    }

    pub fn is_delegated(&self) -> bool {
        !self.rights.has(self.permission)
    }

    pub fn has(&self, permission: Permission, pool: &str) -> bool {
        self.rights.has_in(permission, Some(pool).filter(|pool| !pool.is_empty()))
    }

    /// Whether the request may operate on the objects in this pool.
    pub fn allows(&self, pool: &str) -> bool {
        self.has(self.permission, pool)
    }

    /// Whether the caller may see the objects in this pool.
    pub fn sees(&self, pool: &str) -> bool {
        self.allows(pool) || self.has(Permission::VmView, pool)
    }

    /// Refuses an action, such as "starting the VM", for which the caller lacks a permission.
    pub fn require(&self, permission: Permission, pool: &str, action: &str) -> Result<(), Error> {
        if self.has(permission, pool) {
            return Ok(());
        }
        let place = if pool.is_empty() { "the cluster".into() } else { format!("pool {pool}") };
        Err(Error::denied(format!(
            "{action} needs the permission {} on {place}; ask an administrator for a role that has it",
            permission.name()
        )))
    }

    /// The VM that a request is to work on. One that the caller does not see is reported like a missing one.
    pub fn find_vm<'a>(&self, state: &'a State, name: &str) -> Result<&'a Vm, Error> {
        let vm = state.find_vm(name).filter(|vm| self.sees(&vm.profile.pool)).ok_or_else(|| {
            Error::not_found(format!("there is no VM `{name}`; see `bell vm list`"))
        })?;
        self.require(self.permission, &vm.profile.pool, "this request").map(|()| vm)
    }

    pub fn find_task<'a>(&self, state: &'a State, id: u64) -> Result<AnyTask<'a>, Error> {
        state.any_task(TaskId(id)).filter(|task| self.sees(task.pool())).ok_or_else(|| {
            Error::not_found(format!(
                "there is no task {id}, or it ended long ago; see `bell task list --all`"
            ))
        })
    }

    pub fn find_pool<'a>(&self, state: &'a State, name: &str) -> Result<&'a Pool, Error> {
        match state.pools.all.get(name) {
            Some(pool) if self.sees(name) => Ok(pool),
            _ => Err(refusal(no_pool(name))),
        }
    }

    /// Chooses the pool of a new VM or disk. If none is given, a caller with cluster-wide rights gets no pool. Any
    /// other caller must have the permission on exactly one pool, and gets that one.
    pub fn pool_for_new(&self, state: &State, given: &str) -> Result<String, Error> {
        if !given.is_empty() {
            self.find_pool(state, given)?;
            return self.require(self.permission, given, "this request").map(|()| given.to_owned());
        }
        if !self.is_delegated() {
            return Ok(String::new());
        }
        let own = self.rights.pools.keys().map(String::as_str).filter(|pool| self.allows(pool));
        match Vec::from_iter(own).as_slice() {
            [only] => Ok((*only).to_owned()),
            several => Err(Error::invalid(format!(
                "choose a pool with --pool; yours are {}",
                several.join(", ")
            ))),
        }
    }

    /// Whether the caller may see a volume. An image is visible in the pools that it is granted to.
    pub fn sees_volume(&self, state: &State, volume: &Volume) -> bool {
        match volume.kind {
            VolumeKind::Image => self.sees_granted(state, |it| it.images.contains(&volume.name)),
            _ => self.sees(&volume.pool),
        }
    }

    pub fn sees_network(&self, state: &State, name: &str) -> bool {
        self.sees_granted(state, |pool| pool.networks.contains(name))
    }

    fn sees_granted(&self, state: &State, is_granted: impl Fn(&Pool) -> bool) -> bool {
        let own = self.rights.pools.keys().filter(|name| self.sees(name));
        self.sees("") || own.filter_map(|name| state.pools.all.get(name)).any(is_granted)
    }

    /// Whether a request for a VM or disk of `pool` may use a resource, such as an image or a storage. A caller who has
    /// the permission only on pools may use the resource only if `is_granted` returns true for that pool.
    fn may_use(&self, state: &State, pool: &str, is_granted: impl Fn(&Pool) -> bool) -> bool {
        !self.is_delegated() || state.pools.all.get(pool).is_some_and(is_granted)
    }
}
