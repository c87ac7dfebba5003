//! Walks through all VMs without holding up commits or lease renewals.
//!
//! A listing runs on its own thread, outside the async runtime. A commit has to copy the state if a reader still holds
//! it, so a listing releases the state after each chunk of VMs.

use std::ops::Bound;
use std::sync::Arc;

use bellwether_core::{State, Vm};
use bellwether_types::VmId;
use tokio::sync::Semaphore;

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;

/// How many VMs are visited at a time. A chunk is about a tenth of a millisecond of work.
pub const CHUNK_VMS: usize = 512;

/// These semaphores limit the CPUs that listings use. Complete lists have their own, so that a request for one page
/// never waits behind a complete list.
pub static PAGES: Semaphore = Semaphore::const_new(2);

pub static COMPLETE_LISTS: Semaphore = Semaphore::const_new(1);

/// Runs `list` on its own thread, once it has a permit from `turns`.
pub async fn run_listing<T: Send + 'static>(
    controller: &Arc<Controller>,
    scope: &Scope,
    turns: &'static Semaphore,
    list: impl FnOnce(&Controller, &Scope) -> T + Send + 'static,
) -> Result<T, Error> {
    let turn = turns.acquire().await;
    let controller = Arc::clone(controller);
    let scope = scope.clone();
    let listed = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        list(&controller, &scope)
    });
    listed.await.map_err(|error| Error::internal(format!("list the VMs: {error}")))
}

/// Calls `visit` with the VMs that the caller may see, in chunks. They come in the order of their IDs, which is
/// also their order in memory.
pub fn scan(controller: &Controller, scope: &Scope, mut visit: impl FnMut(&State, &[&Vm])) {
    let mut after = Bound::<VmId>::Unbounded;
    let sees_all = scope.sees("");
    loop {
        let state = controller.state();
        let next = state.vms.range((after, Bound::Unbounded)).take(CHUNK_VMS);
        let mut chunk: Vec<&Vm> = next.map(|(_, vm)| vm).collect();
        let Some(last) = chunk.last() else { return };
        after = Bound::Excluded(last.id);
        chunk.retain(|vm| sees_all || scope.sees(&vm.profile.pool));
        visit(&state, &chunk);
    }
}
