//! Compares the model with what `bell` lists, and with the bytes of the disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::encryption::read_disk;
use serde_json::{Value, json};

use crate::model::{Contents, Disk, Key, Model, Nic, Vm};
use crate::settings::{SETTINGS, Settings};

/// The `bell` list commands whose output is compared with the model after every command.
pub const VM_LISTS: &[&str] = &["vm list", "disk list"];
pub const REPLICATION_LISTS: &[&str] = &["replication status", "dr plan list"];
pub const OTHER_LISTS: &[&str] =
    &["task list", "image list", "backup list", "backup status", "backup policy list"];
/// The replication states that count as healthy. `behind` is included because it occurs on a busy machine. If a
/// replication never catches up, the next failover or test failover reveals that.
const STEADY_STATES: [&str; 3] = ["replicating", "behind", "receiving"];

/// The output of the list commands at one site, keyed by command.
pub struct Listing {
    pub site: usize,
    pub lists: BTreeMap<&'static str, Value>,
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn read(path: &str) -> Result<Contents> {
    Ok(Contents::of(&read_disk(path.as_ref())?))
}

pub fn same<T: PartialEq + Debug>(what: &str, expected: T, found: T) -> Result<()> {
    ensure!(expected == found, "{what}: expected {expected:?}, found {found:?}");
    Ok(())
}

/// Checks that `found` equals the prediction. If there is no prediction, stores `found` as the prediction.
pub fn agree<T: PartialEq + Debug>(what: &str, predicted: &mut Option<T>, found: T) -> Result<()> {
    match predicted {
        Some(expected) => same(what, &*expected, &found)?,
        None => *predicted = Some(found),
    }
    Ok(())
}

impl Listing {
    fn list(&self, command: &str) -> &[Value] {
        self.lists.get(command).map_or(&[], items)
    }

    /// Fails while any work is under way.
    pub fn check_idle(&self) -> Result<()> {
        let backups = self.lists.get("backup status").map_or(&[][..], |it| items(&it["vms"]));
        let is_busy = |vm: &&Value| vm["task"] != 0 || vm["restoring_backup"] != "";
        let is_moving = |it: &&Value| !STEADY_STATES.contains(&text(&it["state"]));
        let mut work = (self.list("task list").iter())
            .chain(self.list("vm list").iter().filter(is_busy))
            .chain(self.list("disk list").iter().filter(|disk| disk["state"] != "ready"))
            .chain(backups.iter().filter(|vm| !vm["running"].is_null()))
            .chain(self.list("replication status").iter().filter(is_moving));
        work.next().map_or(Ok(()), |work| Err(anyhow::anyhow!("this has not ended: {work}")))
    }

    /// Compares the listing with the model. Values that the cluster chooses, and that the model does not know yet, are
    /// copied into the model.
    pub fn compare(&self, model: &mut Model) -> Result<()> {
        let attached = self.compare_vms(model)?;
        self.compare_detached(model, &attached)?;
        if self.lists.contains_key(OTHER_LISTS[0]) {
            self.compare_images(model)?;
            self.compare_backups(model)?;
            self.compare_policy(model)?;
        }
        if self.lists.contains_key(REPLICATION_LISTS[0]) {
            self.compare_replications(model)?;
        }
        Ok(())
    }

    /// Compares the site's VMs with the model, and returns the paths of their disks.
    fn compare_vms(&self, model: &mut Model) -> Result<BTreeSet<&str>> {
        let mut listed = Vec::from_iter(self.list("vm list"));
        let (mut attached, site) = (BTreeSet::new(), &mut model.sites[self.site]);
        for vm in model.vms.iter_mut().filter(|vm| vm.site == self.site || vm.standby().is_some()) {
            let is_it = |it: &&Value| match &vm.id {
                Some(id) => it["id"] == **id,
                None => it["spec"]["name"] == *vm.name,
            };
            let (name, at) = (vm.name.clone(), listed.iter().position(is_it));
            let found = listed.remove(at.with_context(|| format!("VM {name} is missing"))?);
            let paths = writable_disks(found).map(|disk| text(&disk["path"]));
            if vm.site == self.site {
                self.compare_vm(vm, found).with_context(|| format!("VM {name}"))?;
                attached.extend(paths);
            } else {
                same(&format!("the standby of VM {name}"), "stopped", text(&found["state"]))?;
                compare_checkpoints(vm, self.site, found)
                    .with_context(|| format!("the standby of VM {name}"))?;
                let name_of = |path: &str| text(&found["managed_disks"][path]).to_owned();
                site.left_behind.extend(paths.map(|path| (path.to_owned(), name_of(path))));
            }
        }
        site.left_behind.retain(|path, _| !attached.contains(path.as_str()));
        let names = Vec::from_iter(listed.iter().map(|vm| text(&vm["spec"]["name"])));
        ensure!(names.is_empty(), "these VMs should not exist: {names:?}");
        Ok(attached)
    }

    fn compare_vm(&self, vm: &mut Vm, found: &Value) -> Result<()> {
        agree("ID", &mut vm.id, text(&found["id"]).to_owned())?;
        same("name", vm.name.as_str(), text(&found["spec"]["name"]))?;
        let power = format!("{:?}", vm.power).to_lowercase();
        same("state", power.as_str(), text(&found["state"]))
            .with_context(|| format!("reason {}, pending {}", found["reason"], found["pending"]))?;
        let next_spec = Some(&found["next_spec"]).filter(|it| !it.is_null());
        let next = json!({"spec": next_spec.unwrap_or(&found["spec"])});
        for setting in SETTINGS {
            compare_setting(&mut vm.settings, setting.pointer, found)?;
            if setting.is_hardware {
                compare_setting(&mut vm.next, setting.pointer, &next)
                    .context("after the next stop")?;
            }
        }
        let disks = Vec::from_iter(writable_disks(found));
        same("number of disks", vm.disks.len(), disks.len())?;
        for (index, (disk, found)) in vm.disks.iter_mut().zip(disks).enumerate() {
            let mut volumes = self.list("disk list").iter();
            let volume = volumes.find(|it| it["path"] == found["path"]);
            let volume = volume.with_context(|| format!("{} is not listed", found["path"]))?;
            compare_disk(disk, volume)
                .and(same("IOPS limit", Some(disk.limits.iops), found["iops"].as_u64()))
                .and(same("bandwidth limit", Some(disk.limits.mib_s), found["mib_s"].as_u64()))
                .with_context(|| format!("disk {index}"))?;
        }
        compare_nics(&mut vm.nics, found)?;
        compare_checkpoints(vm, self.site, found)
    }

    fn compare_detached(&self, model: &mut Model, attached: &BTreeSet<&str>) -> Result<()> {
        let site = &mut model.sites[self.site];
        let mut listed = Vec::from_iter(self.list("disk list"));
        site.left_behind.retain(|path, _| listed.iter().any(|it| it["path"] == **path));
        listed.retain(|it| {
            let path = text(&it["path"]);
            !attached.contains(path) && !site.left_behind.contains_key(path)
        });
        for disk in &mut site.detached {
            let is_it = |it: &&Value| match &disk.path {
                Some(path) => it["path"] == **path,
                None => it["name"] == disk.name(),
            };
            let at = listed.iter().position(is_it);
            let found = listed.remove(at.with_context(|| format!("{disk:?} is missing"))?);
            compare_disk(disk, found).with_context(|| format!("disk {}", found["name"]))?;
        }
        let names = Vec::from_iter(listed.iter().map(|disk| text(&disk["name"])));
        ensure!(names.is_empty(), "these disks should not exist: {names:?}");
        Ok(())
    }

    fn compare_images(&self, model: &Model) -> Result<()> {
        let image = |it: &Value| Ok((text(&it["name"]).to_owned(), read(text(&it["path"]))?));
        let found = self.list("image list").iter().map(image).collect::<Result<_>>()?;
        same("images", &model.sites[self.site].images, &found)
    }

    fn compare_backups(&self, model: &mut Model) -> Result<()> {
        let mut listed = Vec::from_iter(self.list("backup list"));
        for backup in &mut model.sites[self.site].backups {
            let is_it = |it: &&Value| {
                it["vm_id"].as_str() == backup.vm.id.as_deref()
                    && backup.id.as_ref().is_none_or(|id| it["id"] == **id)
            };
            let at = listed.iter().position(is_it);
            let at = at.with_context(|| format!("a backup of {} is missing", backup.last_name))?;
            backup.id = Some(text(&listed.remove(at)["id"]).to_owned());
        }
        ensure!(listed.is_empty(), "these backups should not exist: {}", json!(listed));
        let backups = &model.sites[self.site].backups;
        let has_backup =
            |vm: &&Vm| backups.iter().any(|it| it.vm.key == vm.key && !it.has_travelled);
        for vm in model.vms_at(self.site).filter(has_backup) {
            let mut rows = items(&self.lists["backup status"]["vms"]).iter();
            let is_shown = rows.any(|row| row["vm"] == *vm.name && row["last_at_ms"] != 0);
            ensure!(is_shown, "`backup status` has no backup of {}", vm.name);
        }
        Ok(())
    }

    fn compare_policy(&self, model: &Model) -> Result<()> {
        // Compare only the VMs at this site. The model does not predict whether the backup policy still lists a VM that
        // runs at the other site.
        let is_here = |name: &&str| model.vms_at(self.site).any(|vm| vm.name == *name);
        let covered = |it: &Value| -> BTreeSet<String> {
            items(&it["covered"]).iter().map(text).filter(is_here).map(String::from).collect()
        };
        let names = |keys: &BTreeSet<Key>| -> BTreeSet<String> {
            let vms = model.vms_at(self.site).filter(|vm| keys.contains(&vm.key));
            vms.map(|vm| vm.name.clone()).collect()
        };
        let expected = model.sites[self.site].policy.as_ref().map(names);
        same(
            "the backup policy's VMs",
            expected,
            self.list("backup policy list").first().map(covered),
        )
    }

    fn compare_replications(&self, model: &Model) -> Result<()> {
        let names = |list: &Value| -> BTreeSet<String> {
            items(list).iter().map(|it| text(it).to_owned()).collect()
        };
        let expected = model.vms.iter().filter(|vm| vm.is_replicated()).map(|vm| {
            let members = BTreeSet::from_iter(model.group_of(vm).into_iter().map(|it| it.name));
            (members, if vm.site == self.site { "owner" } else { "replica" })
        });
        let listed = self.list("replication status").iter();
        let found = listed.map(|it| (names(&it["vms"]), text(&it["role"])));
        same("replications", BTreeSet::from_iter(expected), found.collect())?;

        let members = |keys: &BTreeSet<Key>| -> BTreeSet<String> {
            keys.iter().filter_map(|key| Some(model.find(*key)?.name.clone())).collect()
        };
        // The plan may still use a renamed VM's old name, which the stopped copy at the other site has kept. Map that
        // name to the VM's current name.
        let present = |name: String| {
            let vm = model.vms.iter().find(|vm| vm.standby() == Some(name.as_str()));
            vm.map_or(name, |vm| vm.name.clone())
        };
        let tiers = |plan: &Value| -> BTreeSet<String> {
            items(&plan["tiers"]).iter().flat_map(|tier| names(&tier["vms"])).map(present).collect()
        };
        let expected = model.sites[self.site].plan.as_ref().map(members);
        same("the recovery plan's VMs", expected, self.list("dr plan list").first().map(tiers))
    }
}

pub fn writable_disks(vm: &Value) -> impl Iterator<Item = &Value> {
    items(&vm["spec"]["disks"]).iter().filter(|disk| disk["read_only"] == false)
}

fn compare_setting(settings: &mut Settings, pointer: &'static str, vm: &Value) -> Result<()> {
    let found = vm.pointer(pointer).unwrap_or(&Value::Null);
    let expected = settings.entry(pointer).or_insert_with(|| found.clone());
    ensure!(expected == found, "{pointer}: expected {expected}, found {found}");
    Ok(())
}

fn compare_disk(disk: &mut Disk, volume: &Value) -> Result<()> {
    let contents = read(text(&volume["path"]))?;
    same("size of the file", disk.contents.bytes, contents.bytes)?;
    agree("hash of the bytes", &mut disk.contents.hash, contents.hash.unwrap_or_default())?;
    same("size in `disk list`", Some(contents.bytes), volume["bytes"].as_u64())?;
    let is_encrypted = volume["encrypted"] == true;
    ensure!(is_encrypted || !disk.is_encrypted, "broken promise: the disk has become plain");
    disk.is_encrypted = is_encrypted;
    agree("path", &mut disk.path, text(&volume["path"]).to_owned())?;
    agree("name", &mut disk.name, text(&volume["name"]).to_owned())?;
    agree("storage", &mut disk.storage, text(&volume["storage"]).to_owned())
}

fn compare_nics(nics: &mut [Nic], vm: &Value) -> Result<()> {
    let listed = items(&vm["spec"]["nics"]);
    same("number of NICs", nics.len(), listed.len())?;
    same("number of NICs on a network", nics.len(), items(&vm["networks"]).len())?;
    for ((nic, spec), attachment) in nics.iter_mut().zip(listed).zip(items(&vm["networks"])) {
        agree("MAC address", &mut nic.mac, text(&attachment["mac"]).to_owned())?;
        let found = json!({
            "network": attachment["network"],
            "link": spec["link"],
            "mbit_s": spec["mbit_s"],
            "firewall": attachment["firewall"],
        });
        agree("NIC", &mut nic.settings, found)?;
    }
    Ok(())
}

/// Compares a VM's listed checkpoints with the model. A site lists only the checkpoints that were taken there.
pub fn compare_checkpoints(vm: &Vm, site: usize, found: &Value) -> Result<()> {
    let listed = items(&found["checkpoints"]).iter();
    let listed = BTreeSet::from_iter(listed.map(|it| (text(&it["name"]), text(&it["state"]))));
    let expected = vm.checkpoints.iter().filter(|it| it.vm.site == site);
    same("checkpoints", expected.map(|it| (it.name.as_str(), "taken")).collect(), listed)
}
