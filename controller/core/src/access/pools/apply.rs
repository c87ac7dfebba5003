//! Commands that change pools, and the accounting of their VMs and volumes. See [`crate::access::pools`].

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::VmId;
use bellwether_types::text::excerpt;

use super::{Amounts, Pool, PoolChange};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, in_field};
use crate::state::{Level, State};
use crate::storage::catalog::apply::check_size;
use crate::storage::catalog::{Finished, Volume, VolumeKind, VolumeState, check_name};
use crate::vm::profile::apply::no_vm;
use crate::vm::profile::check_text;

const POOLS_MAX: usize = 1_000;
/// The most networks that one pool can be granted. The same limit applies to its images and to its storages.
const GRANTED_MAX: usize = 256;
/// The longest pool name. It is limited because the pool's name is the prefix of its anti-affinity groups' names.
const NAME_LEN_MAX: usize = 40;

impl State {
    pub(crate) fn change_pools(&mut self, at: u64, change: PoolChange) -> Applied {
        match change {
            PoolChange::Set { name, pool } => self.set_pool(at, name, pool),
            PoolChange::Delete { name } => self.delete_pool(at, &name),
            PoolChange::Assign { vm, pool } => self.assign_pool(at, vm, pool),
            PoolChange::Reserve { path, bytes } => self.reserve_size(&path, bytes),
        }
    }

    fn set_pool(&mut self, at: u64, name: String, pool: Pool) -> Applied {
        let is_valid = check_name("pool", &name).is_ok() && !name.contains(['.', '_']);
        if !is_valid || name.len() > NAME_LEN_MAX {
            return Err(Rejection::invalid(format!(
                "`{}` is not a valid pool name: use up to {NAME_LEN_MAX} letters, digits and hyphens, starting \
                 with a letter or digit",
                excerpt(&name)
            )).with_field("name"));
        }
        check_text("description", &pool.description).map_err(in_field("description"))?;
        let known = self.pools.all.get(&name);
        if known == Some(&pool) {
            return Ok(Outcome::Unchanged);
        }
        if known.is_none() && self.pools.all.len() >= POOLS_MAX {
            return Err(Rejection::conflict(format!("the limit is {POOLS_MAX} pools; delete one")));
        }
        let old = known.cloned().unwrap_or_default();
        let is_image = |name: &str| self.find_volume(VolumeKind::Image, name).is_some();
        check_granted("network", &pool.networks, &old.networks, |it| self.network(it).is_ok())?;
        check_granted("image", &pool.images, &old.images, is_image)?;
        check_granted("storage", &pool.storages, &old.storages, |it| self.storage(it).is_ok())?;
        let done = if known.is_some() { "changed" } else { "created" };
        self.pools.all.insert(name.clone(), pool);
        self.done_in(at, &name, format!("pool {name} was {done}"))
    }

    fn delete_pool(&mut self, at: u64, name: &str) -> Applied {
        self.pools.get(name)?;
        if self.used_by_pool(name).vms > 0 {
            return Err(Rejection::conflict(format!(
                "cannot delete pool {name}: it has VMs; delete them, or take them out with `bell pool remove`. \
                 `bell vm list --pool {name}` shows them"
            )));
        }
        // A later pool of this name may be someone else's, and a policy must not be left with nothing to cover.
        let mut policies = self.backups.policies.iter();
        if let Some((policy, _)) = policies.find(|(_, it)| it.settings.pools.contains(name)) {
            return Err(Rejection::conflict(format!(
                "cannot delete pool {name}: backup policy {policy} covers it; take the pool out of that policy, or \
                 delete the policy"
            )));
        }
        let own = self.catalog.volumes.iter().filter(|(_, volume)| volume.pool == name);
        let (exports, others): (Vec<_>, Vec<_>) =
            own.partition(|(_, volume)| volume.kind == VolumeKind::Export);
        if let Some((_, volume)) = others.first() {
            return Err(Rejection::conflict(format!(
                "cannot delete pool {name}: it has the {} {}; delete that first",
                volume.kind.as_str(),
                volume.name
            )));
        }
        // The pool's exports are kept until they expire, but no longer belong to any pool.
        for path in Vec::from_iter(exports.into_iter().map(|(path, _)| path.clone())) {
            self.edit_volume(&path, |volume| volume.pool.clear());
        }
        self.pools.all.remove(name);
        self.auth.forget_pool(name);
        // A later pool of this name may be someone else's, so no restored VM must return to it.
        for deleted in &mut self.backups.deleted_vms {
            deleted.pool.take_if(|pool| pool.as_str() == name);
        }
        // Detach past events and tasks from the pool, so that the users of a later pool with the same name cannot see
        // them.
        let of_events = self.events.iter_mut().map(|event| &mut event.pool);
        let of_tasks = self.tasks.values_mut().map(|task| &mut task.pool);
        of_events.chain(of_tasks).filter(|pool| pool.as_str() == name).for_each(String::clear);
        self.done(at, format!("pool {name} was deleted"))
    }

    fn assign_pool(&mut self, at: u64, id: VmId, pool: String) -> Applied {
        let mut vm = self.vms.get(&id).ok_or_else(|| no_vm(id))?.clone();
        let old = std::mem::replace(&mut vm.profile.pool, pool.clone());
        if old == pool {
            return Ok(Outcome::Unchanged);
        }
        self.check_vm_quota(&vm)?;
        let name = vm.spec.name.clone();
        if let Some(task) = vm.task.and_then(|task| self.tasks.get_mut(&task)) {
            task.pool.clone_from(&pool);
        }
        // An event is visible only in the pool that its VM is in when the event is raised. So raise the event for the
        // old pool before the VM is moved.
        if !old.is_empty() {
            self.event(
                at,
                Level::Info,
                EventSubject::vm(id),
                format!("VM {name} has left pool {old}"),
            );
        }
        self.vms.insert(id, vm);
        if !pool.is_empty() {
            self.event(
                at,
                Level::Info,
                EventSubject::vm(id),
                format!("VM {name} has joined pool {pool}"),
            );
        }
        Ok(Outcome::Done)
    }

    fn reserve_size(&mut self, path: &str, bytes: u64) -> Applied {
        check_size(bytes)?;
        self.check_unfinished(&Finished::from([(path.to_owned(), bytes)]))?;
        self.edit_volume(path, |volume| volume.peak_bytes = bytes);
        Ok(Outcome::Done)
    }

    /// Checks that the pools' quotas allow these volumes to grow to these sizes.
    pub(crate) fn check_sizes_quota(&self, sizes: &Finished) -> Result<(), Rejection> {
        let mut growth = BTreeMap::<&str, Amounts>::new();
        for (path, bytes) in sizes {
            let Some(volume) = self.catalog.volumes.get(path) else { continue };
            let grown = Volume { bytes: *bytes, ..volume.clone() };
            let sum = growth.entry(volume.pool.as_str()).or_default();
            *sum = sum.plus(grown.share().minus(volume.share()));
        }
        growth.into_iter().try_for_each(|(pool, growth)| self.check_quota(pool, growth))
    }

    /// Checks that a pool's quota allows adding these volumes. Volumes that the pool already counts are skipped.
    pub(crate) fn check_joining_quota(
        &self,
        pool: &str,
        sizes: &Finished,
    ) -> Result<(), Rejection> {
        let joins = |path: &str| self.catalog.volumes.get(path).is_some_and(|it| it.pool != pool);
        let bytes = sizes.iter().filter(|(path, _)| joins(path)).map(|(_, bytes)| *bytes);
        self.check_quota(pool, Amounts::disk(bytes.fold(0, u64::saturating_add)))
    }

    /// Logs an event that concerns no VM or node, and makes it visible to the users of `pool`.
    pub(crate) fn done_in(&mut self, at: u64, pool: &str, text: String) -> Applied {
        let outcome = self.done(at, text);
        if let Some(event) = self.events.back_mut() {
            pool.clone_into(&mut event.pool);
        }
        outcome
    }

    /// Records or replaces a volume. Every change of a volume goes through this function, which keeps the index of each
    /// pool's usage up to date.
    pub(crate) fn put_volume(&mut self, path: String, mut volume: Volume) {
        if volume.state == VolumeState::Deleting {
            volume.pool.clear();
        }
        self.index.pools.add(&volume.pool, volume.share());
        if let Some(old) = self.catalog.volumes.insert(path, volume) {
            self.index.pools.remove(&old.pool, old.share());
        }
    }

    /// Changes a volume, if it exists.
    pub(crate) fn edit_volume(&mut self, path: &str, edit: impl FnOnce(&mut Volume)) {
        if let Some(mut volume) = self.catalog.volumes.get(path).cloned() {
            edit(&mut volume);
            self.put_volume(path.to_owned(), volume);
        }
    }

    /// The pool of a VM, if it has one, and how much of that pool's quota the VM uses.
    pub(crate) fn pool_share(&self, id: VmId) -> Option<(String, Amounts)> {
        let vm = self.vms.get(&id).filter(|vm| !vm.profile.pool.is_empty())?;
        Some((vm.profile.pool.clone(), vm.share()))
    }

    /// Updates pool usage after a command has changed a VM. `before` is the VM's earlier [`State::pool_share`].
    pub(crate) fn settle_pool(&mut self, id: VmId, before: Option<(String, Amounts)>) {
        if let Some((pool, share)) = before {
            self.index.pools.remove(&pool, share);
        }
        if let Some((pool, share)) = self.pool_share(id) {
            self.index.pools.add(&pool, share);
        }
    }

    /// Moves a VM's volumes into the VM's pool. A volume that is shared with a VM of another pool stays where it is
    /// until the first change after the sharing ends. The quota is not checked, because the VM already uses the
    /// volumes.
    pub(crate) fn move_volumes_to_pool(&mut self, id: VmId) {
        if self.pools.all.is_empty() {
            return;
        }
        let Some(vm) = self.vms.get(&id) else { return };
        let pool = vm.profile.pool.clone();
        let paths = self.volumes_joining(vm).into_iter().map(|(path, _)| path.clone());
        for path in Vec::from_iter(paths) {
            self.edit_volume(&path, |volume| volume.pool.clone_from(&pool));
        }
    }
}

/// Checks that the networks, images and storages newly granted to a pool exist. Names that were granted before are not
/// checked, so that an image can be deleted and replaced.
fn check_granted(
    what: &str,
    names: &BTreeSet<String>,
    old: &BTreeSet<String>,
    exists: impl Fn(&str) -> bool,
) -> Result<(), Rejection> {
    if names.len() > GRANTED_MAX {
        return Err(Rejection::invalid(format!("a pool can have at most {GRANTED_MAX} {what}s")));
    }
    if let Some(name) = names.difference(old).find(|name| !exists(name)) {
        let name = excerpt(name);
        let text = format!("there is no {what} `{name}`; see `bell {what} list`");
        return Err(Rejection::not_found(text));
    }
    Ok(())
}
