//! The files, networks and rules that a caller may give a VM. A VM may keep those that it already has.

use std::path::Path;

use bellwether_core::access::auth::Permission;
use bellwether_core::placement::affinity::Groups;
use bellwether_core::storage::catalog::{DEFAULT_STORAGE, Volume, VolumeKind};
use bellwether_core::vm::hardware;
use bellwether_core::vm::profile::{Edit, Profile};
use bellwether_core::{HardwareChange, State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Holder, Values};
use bellwether_types::vm::{DiskSpec, NicSpec};
use bellwether_types::{DiskFormat, Mac, Spoofing};

use super::Scope;
use crate::base::error::Error;

impl Scope {
    /// Checks that the caller may give a VM the files, networks and rules of `after`. `before` is the VM before the
    /// request, or `None` for a new VM. `after` has no pending changes, and no disks that are still to be created.
    pub fn check_vm(&self, state: &State, before: Option<&Vm>, after: &Vm) -> Result<(), Error> {
        // Treat pending changes as applied, so that a user cannot keep something that an administrator has removed.
        let before =
            before.map(|vm| Vm { changes: Vec::new(), ..hardware::changed(vm, &vm.changes) });
        self.check_files(state, before.as_ref(), after)?;
        self.check_nics(state, before.as_ref(), after)?;
        before.iter().try_for_each(|before| self.check_firewalls(before, after))?;
        self.check_rules(state, before.as_ref(), after)
    }

    /// Checks that the caller may make an edit's changes to plain settings.
    pub fn check_edit(&self, old: &Profile, edit: &Edit) -> Result<(), Error> {
        self.check_settings(&old.setting_values(), &edit.setting_values())
    }

    /// Checks new values against what the table of settings allows a pool's users. A setting that `old` lacks has its
    /// default.
    fn check_settings(&self, old: &Values, new: &Values) -> Result<(), Error> {
        if !self.is_delegated() {
            return Ok(());
        }
        for (setting, value) in new.iter() {
            if let Err(denial) = setting.check_in_pool(&old.get_or_default(setting), value) {
                return Err(not_in_a_pool(&denial.action, denial.remedy));
            }
        }
        Ok(())
    }

    /// Checks that a change of NICs does not bypass the VM's firewall. Firewall rules are tied to a NIC's MAC address,
    /// so they would not cover a new NIC.
    fn check_firewalls(&self, before: &Vm, after: &Vm) -> Result<(), Error> {
        let (old, new) = (all_nics(before), all_nics(after));
        let has_rules = |mac: &Mac| !before.profile.firewall(*mac).is_empty();
        if self.may_use_host_paths() || !old.iter().any(|(mac, _)| has_rules(mac)) {
            return Ok(());
        }
        let is_removed = |mac: &Mac| new.iter().all(|(other, _)| other != mac);
        let is_known = |mac: &Mac, nic: &NicSpec| {
            old.iter().any(|(other, was)| other == mac && is_same_port(was, nic))
        };
        let loses_rules = old.iter().any(|(mac, _)| has_rules(mac) && is_removed(mac));
        if loses_rules || new.iter().any(|(mac, nic)| !has_rules(mac) && !is_known(mac, nic)) {
            let action = "adding, moving or removing a NIC of a VM with firewall rules";
            self.require(Permission::NetworkFirewall, "", action)?;
        }
        Ok(())
    }

    /// Refuses to clone a VM with pending changes to its files or NICs, unless the caller may use host paths. A clone
    /// ignores pending changes, so it would get a file or a NIC that an administrator has removed from the source.
    pub fn check_clone_source(&self, source: &Vm) -> Result<(), Error> {
        use HardwareChange as To;
        let is_pending = source.changes.iter().any(|change| {
            matches!(
                change,
                To::AddDisk(_) | To::AddLargeDisk(_) | To::SetDisk(_) | To::RemoveDisk(_)
            ) || matches!(change, To::AddNic(_) | To::SetNic(_) | To::RemoveNic(_))
                || matches!(change, To::Kernel(_) | To::Initrd(_))
        });
        if is_pending && !self.may_use_host_paths() {
            Err(Error::refused(format!(
                "VM {} has a pending change to its disks, NICs, kernel or initrd, which its next stop applies: {}",
                source.spec.name,
                source.not_stopped_text()
            )))
        } else {
            Ok(())
        }
    }

    pub fn may_use_host_paths(&self) -> bool {
        self.rights.has(Permission::HostPaths)
    }

    fn check_files(&self, state: &State, before: Option<&Vm>, after: &Vm) -> Result<(), Error> {
        if self.may_use_host_paths() {
            return Ok(());
        }
        let (old, new, pool) = (before.map(|vm| &vm.spec), &after.spec, &after.profile.pool);
        let is_image = |volume: &Volume| {
            volume.kind == VolumeKind::Image
                && self.may_use(state, pool, |pool| pool.images.contains(&volume.name))
        };
        let is_disk = |volume: &Volume| {
            volume.kind == VolumeKind::Disk && (volume.pool == *pool || !self.is_delegated())
        };
        for disk in &new.disks {
            // Compare the paths as exact text, which is how volumes are looked up. Comparing `Path` values would ignore
            // differences such as doubled slashes.
            let is_same = |known: &DiskSpec| {
                (known.path.as_os_str(), known.format) == (disk.path.as_os_str(), disk.format)
                    && (disk.read_only || !known.read_only)
            };
            if old.is_some_and(|old| old.disks.iter().any(is_same)) {
                continue;
            }
            if !state.volume_at(&disk.path).is_some_and(|it| is_disk(it) || is_image(it)) {
                return Err(not_managed(&disk.path, "a managed disk or an image"));
            }
            self.check_format(disk)?;
        }
        let keeps_kernel = old.is_some_and(|it| it.kernel == new.kernel);
        let kernel = if keeps_kernel { None } else { new.kernel.as_ref() };
        let keeps_initrd = old.is_some_and(|it| it.initrd == new.initrd);
        let initrd = if keeps_initrd { None } else { new.initrd.as_ref() };
        let mut boot_files = kernel.into_iter().chain(initrd);
        let foreign = boot_files.find(|path| !state.volume_at(path).is_some_and(is_image));
        foreign.map_or(Ok(()), |path| Err(not_managed(path, "an image")))
    }

    /// Checks that the caller may use the disk's format. A guest can write a qcow2 header to its disk, and such a
    /// header can name any file of the host.
    pub fn check_format(&self, disk: &DiskSpec) -> Result<(), Error> {
        match disk.format {
            DiskFormat::Raw => Ok(()),
            DiskFormat::Qcow2 => self.require(Permission::HostPaths, "", "a disk in qcow2 format"),
        }
    }

    /// Checks that the caller may give a VM these NICs, without checking its other settings. A copy of a VM needs only
    /// this check.
    pub fn check_nics(&self, state: &State, before: Option<&Vm>, after: &Vm) -> Result<(), Error> {
        if self.may_use_host_paths() {
            return Ok(());
        }
        let known = before.map(all_nics).unwrap_or_default();
        for (mac, nic) in all_nics(after) {
            let old = known.iter().find(|(known, _)| *known == mac).map(|(_, old)| old);
            // A caller with rights only on pools must use the generated MAC address. Any other address could belong to
            // a host or a router, which the cluster cannot check.
            if self.is_delegated() && old.is_none() && mac != Mac::of(after.id, mac.0[5]) {
                return Err(not_in_a_pool("choose a MAC address", "leave it out"));
            }
            let spoofs = |nic: &NicSpec| nic.options.spoofing == Spoofing::Allow;
            if old.is_some_and(|old| is_same_port(old, &nic) && (spoofs(old) || !spoofs(&nic))) {
                continue;
            }
            if spoofs(&nic) {
                self.require(Permission::HostPaths, "", "a NIC with spoofing=allow")?;
            }
            if nic.has_trunk() {
                self.require(Permission::HostPaths, "", "a NIC with a trunk")?;
            }
            let network = state.catalog.networks.iter().find(|(_, network)| network.has(&nic));
            let is_usable = network.is_some_and(|(name, _)| {
                self.may_use(state, &after.profile.pool, |pool| pool.networks.contains(name))
            });
            if !is_usable || nic.existing_tap().is_some() {
                return Err(Error::denied(format!(
                    "NIC {mac} is not on a network that you may use for this VM; see `bell network list`. A \
                     bridge, VLAN or tap device needs the permission host.paths"
                )));
            }
        }
        Ok(())
    }

    fn check_rules(&self, state: &State, before: Option<&Vm>, after: &Vm) -> Result<(), Error> {
        let nodes = |vm: &Vm| (vm.spec.possible_owners.clone(), vm.rules.preferred_owners.clone());
        if nodes(after) != before.map(nodes).unwrap_or_default() {
            self.check_may_place()?;
        }
        if !self.is_delegated() {
            return Ok(());
        }
        let old = before.map(settings_outside_profile).unwrap_or_default();
        self.check_settings(&old, &settings_outside_profile(after))?;
        let pool = &after.profile.pool;
        let check = |kind: &str, old: Option<&Groups>, new: &Groups| {
            let is_foreign = |(group, strength): (&String, _)| {
                old.is_none_or(|old| old.get(group) != Some(strength))
                    && pool_of_group(state, group) != Some(pool.as_str())
            };
            if new.iter().any(is_foreign) {
                Err(not_in_a_pool(
                    &format!("use an {kind} group that other VMs may be in"),
                    &format!("begin its name with `{pool}-`"),
                ))
            } else {
                Ok(())
            }
        };
        check("affinity", before.map(|vm| &vm.profile.affinity), &after.profile.affinity)?;
        check("anti-affinity", before.map(|vm| &vm.rules.anti_affinity), &after.rules.anti_affinity)
    }

    /// Replaces the name of each NIC's network with its bridge and VLAN.
    pub fn resolve_networks(&self, state: &State, nics: &mut [v1::Nic]) -> Result<(), Error> {
        for nic in nics.iter_mut().filter(|nic| !nic.network.is_empty()) {
            if !nic.bridge.is_empty() || !nic.tap.is_empty() || nic.vlan != 0 {
                return Err(Error::invalid(
                    "a NIC on a named network has no bridge, VLAN or tap; leave those empty",
                ));
            }
            let name = std::mem::take(&mut nic.network);
            let network = match state.catalog.networks.get(&name) {
                Some(network) if self.sees_network(state, &name) => network,
                _ => return Err(missing("network", &name)),
            };
            (nic.bridge, nic.vlan) = (network.bridge.clone(), network.vlan.into());
        }
        Ok(())
    }

    /// Checks that the caller may use a new disk's image and storage, and chooses a storage if the request names none.
    /// The disk's pool must already be set.
    pub fn place_disk(&self, state: &State, disk: &mut v1::NewDisk) -> Result<(), Error> {
        let has_image = self.may_use(state, &disk.pool, |pool| pool.images.contains(&disk.image));
        if !disk.image.is_empty() && !has_image {
            return Err(missing("image", &disk.image));
        }
        if disk.storage.is_empty() {
            let pool = state.pools.all.get(&disk.pool);
            disk.storage = pool.map_or(DEFAULT_STORAGE, |pool| pool.first_storage()).into();
        }
        self.check_storage(state, &disk.pool, &disk.storage)
    }

    pub fn check_storage(&self, state: &State, pool: &str, storage: &str) -> Result<(), Error> {
        if self.may_use(state, pool, |pool| pool.has_storage(storage)) {
            Ok(())
        } else {
            Err(Error::not_found(format!(
                "pool {pool} has no storage `{}`; see `bell pool show {pool}`",
                excerpt(storage)
            )))
        }
    }

    /// Refuses a static IP address from a caller with rights only on pools, because the cluster cannot tell whether
    /// another machine uses that address.
    pub fn check_cloud_init(&self, config: Option<&v1::CloudInit>) -> Result<(), Error> {
        if self.is_delegated() && config.is_some_and(|config| !config.address.is_empty()) {
            Err(not_in_a_pool("choose a static address", "use DHCP"))
        } else {
            Ok(())
        }
    }

    /// Checks that the caller may grow this disk. A caller whose rights are limited to pools may grow only the managed
    /// disks of the VM's pool, because other files do not count against the pool's quota.
    pub fn check_resize(&self, state: &State, vm: &Vm, path: &Path) -> Result<(), Error> {
        let is_own = state.volume_at(path).is_some_and(|volume| volume.pool == vm.profile.pool);
        if is_own || !self.is_delegated() {
            Ok(())
        } else {
            Err(not_in_a_pool("grow a disk outside the pool", "see `bell disk list`"))
        }
    }
}

/// The plain settings that [`Scope::check_edit`] does not check.
fn settings_outside_profile(vm: &Vm) -> Values {
    let mut values = vm.spec.setting_values();
    values.extend(vm.rules.setting_values());
    values.extend(vm.arbiter.setting_values());
    values
}

/// Whether the changed NIC has no more network access than the old one.
fn is_same_port(old: &NicSpec, new: &NicSpec) -> bool {
    let (was, is) = (&old.options, &new.options);
    (&old.bridge, was.vlan, old.existing_tap()) == (&new.bridge, is.vlan, new.existing_tap())
        && (!new.has_trunk() || new.trunk() == old.trunk())
        && (is.isolated || !was.isolated)
}

/// Finds the pool that a group belongs to, from the group's name `POOL-...`. If several pools match, the one with the
/// longest name wins.
fn pool_of_group<'a>(state: &State, group: &'a str) -> Option<&'a str> {
    group.rmatch_indices('-').map(|(at, _)| &group[..at]).find(|name| state.pools.contains(name))
}

fn missing(what: &str, name: &str) -> Error {
    Error::not_found(format!("there is no {what} `{}`; see `bell {what} list`", excerpt(name)))
}

/// The error for a file that the caller may not use. It is the same for a host file and for another pool's disk, so
/// that it reveals neither.
fn not_managed(path: &Path, expected: &str) -> Error {
    Error::denied(format!(
        "`{}` is not {expected} that you may use for this VM; see `bell disk list` and `bell image list`. Any \
         other file needs the permission host.paths",
        excerpt(&path.display().to_string())
    ))
}

fn not_in_a_pool(action: &str, remedy: &str) -> Error {
    Error::denied(format!(
        "a role on a pool does not let you {action}; {remedy}, or ask an administrator"
    ))
}
