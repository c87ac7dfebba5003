//! The `Pools` service.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::access::pools::{Amounts, Pool, PoolChange};
use bellwether_core::command::Change;
use bellwether_proto::v1;
use bellwether_proto::v1::pools_server::{Pools, PoolsServer};
use tonic::service::Routes;

use super::Scope;
use crate::base::caller::Caller;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::serve;

struct PoolsApi {
    controller: Arc<Controller>,
}

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes.add_service(PoolsServer::new(PoolsApi { controller: Arc::clone(controller) }))
}

serve! {
    impl Pools for PoolsApi {
        fn list_pools(v1::ListPoolsRequest, caller) -> v1::ListPoolsReply;
        fn get_pool(v1::PoolRequest, caller) -> v1::Pool;
        fn set_pool(v1::Pool) -> v1::Pool;
        fn delete_pool(v1::PoolRequest) -> v1::Done;
        fn assign_pool(v1::AssignPoolRequest, caller) -> v1::Done;
    }
}

impl PoolsApi {
    async fn list_pools(
        &self,
        _: v1::ListPoolsRequest,
        caller: Caller,
    ) -> Result<v1::ListPoolsReply, Error> {
        let (state, scope) = (self.controller.state(), Scope::viewing(&caller));
        let seen = state.pools.all.iter().filter(|(name, _)| scope.sees(name));
        let pools = seen.map(|(name, pool)| view(&state, name, pool)).collect();
        Ok(v1::ListPoolsReply { pools })
    }

    async fn get_pool(&self, request: v1::PoolRequest, caller: Caller) -> Result<v1::Pool, Error> {
        let state = self.controller.state();
        let pool = Scope::viewing(&caller).find_pool(&state, &request.name)?;
        Ok(view(&state, &request.name, pool))
    }

    async fn set_pool(&self, request: v1::Pool) -> Result<v1::Pool, Error> {
        let v1::Pool { name, description, quota, networks, images, storages, used: _ } = request;
        let v1::PoolAmounts { vms, vcpus, memory_mib, disk_bytes } = quota.unwrap_or_default();
        let pool = Pool {
            description,
            quota: Amounts { vms, vcpus, memory_mib, disk_bytes },
            networks: networks.into_iter().collect(),
            images: images.into_iter().collect(),
            storages: storages.into_iter().collect(),
        };
        self.change(PoolChange::Set { name: name.clone(), pool }).await?;
        let state = self.controller.state();
        Ok(view(&state, &name, state.pools.get(&name).map_err(refusal)?))
    }

    async fn delete_pool(&self, request: v1::PoolRequest) -> Result<v1::Done, Error> {
        self.change(PoolChange::Delete { name: request.name }).await
    }

    async fn assign_pool(
        &self,
        request: v1::AssignPoolRequest,
        caller: Caller,
    ) -> Result<v1::Done, Error> {
        let scope = Scope::new(&caller, Permission::AccessManage);
        let vm = scope.find_vm(&self.controller.state(), &request.vm)?.id;
        self.change(PoolChange::Assign { vm, pool: request.pool }).await
    }

    async fn change(&self, change: PoolChange) -> Result<v1::Done, Error> {
        commit(&self.controller, Change::Pool(change)).await.map(|_| v1::Done {})
    }
}

fn view(state: &State, name: &str, pool: &Pool) -> v1::Pool {
    let amounts = |Amounts { vms, vcpus, memory_mib, disk_bytes }| {
        Some(v1::PoolAmounts { vms, vcpus, memory_mib, disk_bytes })
    };
    v1::Pool {
        name: name.into(),
        description: pool.description.clone(),
        quota: amounts(pool.quota),
        networks: pool.networks.iter().cloned().collect(),
        images: pool.images.iter().cloned().collect(),
        storages: pool.storages.iter().cloned().collect(),
        used: amounts(state.used_by_pool(name)),
    }
}
