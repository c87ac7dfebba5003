//! Walks through all VMs without holding up commits or lease renewals.
//!
//! A listing runs on its own thread, outside the async runtime. A commit has to copy the state if a reader still holds
//! it, so a listing releases the state after each chunk of VMs.

use std::ops::Bound;

use bellwether_core::{State, Vm};
use bellwether_types::VmId;
use tokio::sync::Semaphore;
use tonic::Status;

use super::handler::AdminApi;

/// How many VMs are visited at a time. A chunk is about a tenth of a millisecond of work.
pub const CHUNK_VMS: usize = 512;

/// These semaphores limit the CPUs that listings use. Complete lists have their own, so that a request for one page
/// never waits behind a complete list.
pub static PAGES: Semaphore = Semaphore::const_new(2);

pub static COMPLETE_LISTS: Semaphore = Semaphore::const_new(1);

impl AdminApi {
    /// Runs `list` on its own thread, once it has a permit from `turns`.
    pub async fn listing<T: Send + 'static>(
        &self,
        turns: &'static Semaphore,
        list: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (api, turn) = (self.clone(), turns.acquire().await);
        let listed = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            list(&api)
        });
        listed.await.map_err(|error| Status::internal(format!("list the VMs: {error}")))
    }

    /// Calls `visit` with the VMs that the caller may see, in chunks. They come in the order of their IDs, which is
    /// also their order in memory.
    pub fn scan(&self, mut visit: impl FnMut(&State, &[&Vm])) {
        let mut after = Bound::<VmId>::Unbounded;
        let sees_all = self.scope.sees("");
        loop {
            let state = self.controller.state();
            let next = state.vms.range((after, Bound::Unbounded)).take(CHUNK_VMS);
            let mut chunk: Vec<&Vm> = next.map(|(_, vm)| vm).collect();
            let Some(last) = chunk.last() else { return };
            after = Bound::Excluded(last.id);
            chunk.retain(|vm| sees_all || self.scope.sees(&vm.profile.pool));
            visit(&state, &chunk);
        }
    }
}
