//! Creates, changes, copies and deletes VMs.

use std::fs;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::wait_for;
use bellwether_types::vm::settings::Purpose;
use serde_json::{Value, json};

use super::{Need, Operation};
use crate::OVERDUE_AFTER;
use crate::choice::{Choose, require};
use crate::compare::{items, same, text};
use crate::driver::{Scope, Soak};
use crate::faults::Fault;
use crate::guest::CMDLINE;
use crate::model::{Contents, Disk, Limits, Model, Nic, Vm};
use crate::release::{V0_3, V0_4};
use crate::settings::{
    self, AFFINITY, ANTI_AFFINITY, CDROM, GUEST_VALUE, MEMORY, QUARANTINE_ALLOW, QUARANTINED,
    SETTINGS, VCPUS,
};
use crate::setup::{CD_IMAGE, STORAGES};

const SCOPE: Scope = Scope::Vms;

pub const OPERATIONS: &[Operation] = &[
    operation!("vm create", 10, create),
    operation!("vm create --start", 2, create_started, Need::Release(V0_3)),
    operation!("vm set", 14, set),
    operation!("vm grow and monitor", 1, grow_and_monitor, Need::Release(V0_3)),
    operation!("vm create --os", 1, clone_windows, Need::Program("swtpm"), Need::Release(V0_3)),
    operation!("vm rename", 6, rename),
    operation!("vm set --after", 2, set_start_order),
    operation!("vm screenshot and send-keys", 2, use_screen),
    operation!("vm list --wide", 1, read_load, Need::Release(V0_4)),
    operation!("pool add and remove", 1, visit_pool),
    operation!("vm quarantine", 4, quarantine),
    operation!("vm quarantine --release", 6, release),
    operation!("vm cdrom", 4, change_cd),
    operation!("vm clone", 3, clone),
    operation!("vm clone --detach", 1, clone_detached, Need::Release(V0_3)),
    operation!("vm import of another product", 2, import_source_vm, Need::Release(V0_4)),
    operation!("vm export and import", 3, export_and_import, Need::Program("qemu-img")),
    operation!(
        "vm export --detach",
        1,
        export_detached,
        Need::Program("qemu-img"),
        Need::Release(V0_3)
    ),
    operation!("apply", 4, apply),
    operation!("vm delete", 6, delete),
];

async fn create(soak: &mut Soak) -> Result<()> {
    create_vm(soak, false).await
}

async fn create_vm(soak: &mut Soak, needs_pc: bool) -> Result<()> {
    let (vm, line) = choose_new_vm(soak, needs_pc)?;
    soak.step(vm.site, line).changes(|model| model.add(vm)).await?;
    soak.focus = soak.model.vms.last().map(|vm| vm.key);
    Ok(())
}

/// Creates a VM with `--start`. The test injects no fault into this command: if the creation succeeded and the start
/// failed, a retry would be refused because the VM exists.
async fn create_started(soak: &mut Soak) -> Result<()> {
    let (mut vm, line) = choose_new_vm(soak, false)?;
    vm.boot();
    let is_detached = soak.rng.one_in(2);
    let step = soak.step(vm.site, format!("{line} --start"));
    if is_detached {
        step.changes_when_detached(|model| model.add(vm)).await
    } else {
        step.uninterrupted().changes(|model| model.add(vm)).await
    }
}

/// A VM from an image, and the command that creates it.
fn choose_new_vm(soak: &mut Soak, needs_pc: bool) -> Result<(Vm, String)> {
    let (name, site) = (soak.new_vm_name()?, soak.site());
    let images = soak.model.sites[site].images.iter().filter(|(name, _)| *name != CD_IMAGE);
    let (image, contents) = soak.rng.one_of(images)?;
    let storage = soak.rng.one_of(STORAGES)?;
    let disk = Disk { storage: Some(storage.into()), ..Disk::new(None, *contents) };
    let has_pc = soak.model.vms.iter().any(|vm| vm.is_pc);
    let is_pc = soak.rng.one_in(if has_pc { 6 } else { 2 }) || needs_pc;
    let mut vm = Vm { is_pc, ..Vm::new(site, &name, vec![disk]) };
    let mut nic = "--no-nic";
    if soak.rng.one_in(3) && soak.has_bridge {
        (nic, vm.nics) = ("--nic network=lan", vec![Nic::new(None)]);
    }
    let machine = if vm.is_pc { "pc-1 --display vga" } else { "virt-1" };
    let seed = soak.rng.option("--no-cloud-init", 2);
    let line = format!(
        "vm create {name} --image {image} --storage {storage} --memory 32M --machine {machine} {nic} {seed} {}",
        soak.kernel(site)
    );
    Ok((vm, line))
}

async fn set(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let (mut line, mut changed) = (format!("vm set {}", vm.name), vm.clone());
    for setting in SETTINGS.iter().filter(|it| it.choices.len() > 1) {
        if soak.release < V0_4 && settings::named(setting.pointer).is_some() {
            continue;
        }
        let (pointer, present) =
            (setting.pointer, [&vm.settings, &vm.next][usize::from(setting.is_hardware)]);
        let is_new = |choice: &&(_, &str)| present.get(pointer) != Some(&settings::parse(choice.1));
        let (option, value) = soak.rng.one_of(setting.choices.iter().filter(is_new))?;
        if !soak.rng.one_in(5) {
            continue;
        }
        line = format!("{line} {option}");
        if setting.is_hardware {
            changed.next.insert(pointer, settings::parse(value));
        }
        if !setting.is_hardware || vm.is_stopped() {
            changed.settings.insert(pointer, settings::parse(value));
        }
    }
    // Avoid giving a VM both an affinity group and an anti-affinity group. A copy of that VM would have to be kept both
    // with it and apart from it, so the copy would lose one of the groups.
    let has_both = [AFFINITY, ANTI_AFFINITY].iter().all(|it| changed.settings[it] != json!({}));
    require(line.contains("--") && !has_both)?;
    soak.step(vm.site, line).uninterrupted().changes_vm(&vm, |vm| *vm = changed).await
}

/// Adds a vCPU and memory to a running VM. Its maximums are removed again, so that the model need not know which changes
/// are immediate.
async fn grow_and_monitor(soak: &mut Soak) -> Result<()> {
    create_vm(soak, false).await?;
    let vm = soak.model.vms.last().context("no VM was created")?.clone();
    let set = |options: &str| format!("vm set {} {options}", vm.name);
    let machine = if vm.is_pc { "pc-1" } else { "virt-1" };
    soak.command(
        vm.site,
        &set(&format!("--machine {machine} --max-vcpus 2 --max-memory 1G --monitor true")),
    )
    .await?;
    soak.step(vm.site, format!("vm start {}", vm.name))
        .uninterrupted()
        .changes_vm(&vm, Vm::boot)
        .await?;
    let resize = |mib: u32| {
        move |vm: &mut Vm| {
            let size = [(VCPUS, json!(2)), (MEMORY, json!(mib))];
            vm.settings.extend(size.clone());
            vm.next.extend(size);
        }
    };
    soak.step(vm.site, set("--vcpus 2 --memory 160M"))
        .uninterrupted()
        .changes_vm(&vm, resize(160))
        .await?;
    let running = soak.model.vm(vm.key).clone();
    super::power::power_off(soak, &running).await?;
    let line = set("--memory 32M --max-vcpus none --max-memory none --monitor off");
    soak.step(vm.site, line).uninterrupted().changes_vm(&vm, resize(32)).await
}

/// Creates a VM for Windows, and checks its clone. Both are deleted again, because the model has no NVRAM disks.
async fn clone_windows(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    for line in [
        "vm create win --os windows --hyperv=off --memory 128M --disk size=4M --no-nic",
        &format!("vm cdrom insert win {CD_IMAGE} --drive 2"),
        "vm clone win win-copy",
    ] {
        soak.command(site, line).await?;
    }
    let copy = soak.command(site, "vm show win-copy").await?;
    let has_secure_boot = copy["spec"]["hardware"]["secure_boot"] == true;
    ensure!(has_secure_boot && copy["second_cdrom_image"] == CD_IMAGE, "the clone is {copy}");
    for name in ["win", "win-copy"] {
        soak.command(site, &format!("vm delete {name} --delete-disks --yes")).await?;
    }
    soak.verify(site, SCOPE).await
}

async fn rename(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    rename_vm(soak, &vm).await
}

async fn rename_vm(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let name = soak.free_name()?;
    soak.scope = Scope::BothSites;
    let effect = |model: &mut Model| {
        let backups = model.sites.iter_mut().flat_map(|site| &mut site.backups);
        backups.filter(|it| it.vm.key == vm.key).for_each(|it| it.last_name.clone_from(&name));
        model.vm(vm.key).name.clone_from(&name);
    };
    soak.step(vm.site, format!("vm set {} --name {name}", vm.name)).changes(effect).await
}

/// Checks that a start dependency still refers to a VM after that VM is renamed. The dependency is then removed, so
/// that the model need not know what each start waits for.
async fn set_start_order(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    let first = soak.vm(|it| it.site == vm.site && it.key != vm.key)?;
    soak.free_name()?;
    let set = |after: &str| format!("vm set {} --after {after}", vm.name);
    soak.step(vm.site, set(&first.name)).changes_nothing().await?;
    rename_vm(soak, &first).await?;
    let shown = soak.query(vm.site, &format!("vm show {}", vm.name)).await?;
    let expected = json!([soak.model.vm(first.key).name]);
    same("the start order", &expected, &shown["rules"]["start_after"])?;
    soak.step(vm.site, set("none")).changes_nothing().await
}

async fn use_screen(soak: &mut Soak) -> Result<()> {
    let has_screen = |vm: &Vm| vm.is_pc && vm.is_running();
    // Running VMs with a screen rarely arise by chance. If the run is far advanced and there is none, create one.
    if soak.performed >= OVERDUE_AFTER && !soak.model.vms.iter().any(has_screen) {
        create_vm(soak, true).await?;
        let vm = soak.model.vms.last().context("no VM was created")?.clone();
        soak.step(vm.site, format!("vm start {}", vm.name)).changes_vm(&vm, Vm::boot).await?;
    }
    let vm = soak.vm(has_screen)?;
    let file = soak.new_directory(vm.site, "screen")?.join("screen.png");
    soak.command(vm.site, &format!("vm send-keys {} shift", vm.name)).await?;
    soak.command(vm.site, &format!("vm screenshot {} --to {}", vm.name, file.display())).await?;
    soak.check_guests(|it| it.key == vm.key).await
}

/// A running VM is measured, whatever has happened to it and to the leader. The forecasts read the history's files.
async fn read_load(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_running)?;
    soak.log(vm.site, &format!("bell vm list --wide # until {} is measured", vm.name));
    wait_for("the load of a running VM", soak.timeout, async || {
        let vms = soak.json(vm.site, "vm list --wide").await?;
        let row = items(&vms).iter().find(|row| row["load"]["vm"] == *vm.name);
        let load = &row.context("the list lacks the VM")?["load"];
        ensure!(load["usage"]["memory_bytes"].as_u64() > Some(0), "{load}");
        let storages = soak.json(vm.site, "storage list").await?;
        let has_trend = items(&storages).iter().any(|it| it["growth_bytes_per_day"].is_u64());
        ensure!(has_trend, "{storages}");
        Ok(Some(()))
    })
    .await
}

async fn visit_pool(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|_| true)?;
    soak.command(vm.site, "pool create team").await?;
    soak.step(vm.site, format!("pool add team {}", vm.name)).changes_nothing().await?;
    soak.command(vm.site, &format!("pool remove team {}", vm.name)).await?;
    soak.step(vm.site, "pool delete team --yes").uninterrupted().changes_nothing().await
}

async fn quarantine(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_stopped)?;
    let allowed = format!("10.0.{}.0/24", soak.rng.below(4));
    let changes = [(QUARANTINED, json!(true)), (QUARANTINE_ALLOW, json!([allowed]))];
    let line = format!("vm quarantine {} --allow {allowed}", vm.name);
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.settings.extend(changes)).await
}

async fn release(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(Vm::is_quarantined)?;
    let changes = [(QUARANTINED, json!(false)), (QUARANTINE_ALLOW, json!([]))];
    let line = format!("vm quarantine {} --release", vm.name);
    let effect = |vm: &mut Vm| {
        vm.settings.extend(changes);
        vm.disks.iter_mut().for_each(|disk| disk.is_quarantined = false);
    };
    soak.step(vm.site, line).changes_vm(&vm, effect).await
}

async fn change_cd(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_pc && vm.is_running_or_stopped())?;
    let (verb, image) = if vm.settings[CDROM] == "" { ("insert", CD_IMAGE) } else { ("eject", "") };
    let line = format!("vm cdrom {verb} {} {image}", vm.name);
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.settings.extend([(CDROM, json!(image))])).await
}

async fn clone(soak: &mut Soak) -> Result<()> {
    let (name, vm) = (soak.new_vm_name()?, soak.vm(Vm::is_running_or_stopped)?);
    let line = format!("vm clone {} {name}", vm.name);
    soak.step(vm.site, line).changes(|model| model.add(vm.copy(&name, Purpose::Clone))).await
}

async fn clone_detached(soak: &mut Soak) -> Result<()> {
    let (name, vm) = (soak.new_vm_name()?, soak.vm(Vm::is_running_or_stopped)?);
    let line = format!("vm clone {} {name}", vm.name);
    soak.step(vm.site, line)
        .changes_when_detached(|model| model.add(vm.copy(&name, Purpose::Clone)))
        .await
}

/// Imports a VM from a Proxmox configuration, by a copy, by an adoption, or warm.
async fn import_source_vm(soak: &mut Soak) -> Result<()> {
    let (name, site, data) = (soak.new_vm_name()?, soak.site(), soak.random_disk());
    let directory = soak.pair.cluster(site).storage().join("staging");
    fs::create_dir_all(&directory)?;
    let disk = directory.join("vm-100-disk-0.raw");
    fs::write(&disk, &data)?;
    let mut config =
        format!("name: {name}\nmemory: 32\nostype: l26\nvirtio0: local:100/vm-100-disk-0.raw\n");
    let mut vm = Vm::new(site, &name, vec![Disk::new(None, Contents::of(&data))]);
    if soak.has_bridge {
        let [.., high, low] = soak.model.new_key().to_be_bytes();
        let mac = format!("bc:24:11:00:{high:02x}:{low:02x}");
        config += &format!("net0: virtio={mac},bridge=lan,firewall=1\n");
        vm.nics.push(Nic::new(Some(mac)));
    }
    fs::write(directory.join("100.conf"), config)?;
    let line = format!("vm import {} --yes --machine virt-1", directory.display());
    if soak.rng.one_in(2) {
        fs::write(&disk, soak.random_disk())?;
        soak.command(site, &format!("{line} --warm")).await?;
        if soak.rng.one_in(3) {
            // The name and the MAC address are free again afterwards, and the source is whole.
            soak.command(site, &format!("vm cutover {name} --discard --yes")).await?;
            soak.command(site, &format!("{line} --warm")).await?;
        }
        fs::write(&disk, &data)?;
        // After a fault the soak waits for all tasks to end, which that of a warm copy never does by itself.
        let cutover = soak.step(site, format!("vm cutover {name} --yes")).uninterrupted();
        cutover.changes(|model| model.add(vm)).await?;
    } else {
        let line = format!("{line} {}", soak.rng.option("--adopt", 2));
        soak.step(site, line).changes(|model| model.add(vm)).await?;
    }
    fs::remove_dir_all(directory)?;
    let boot = format!("vm set {name} {}", soak.kernel(site));
    soak.step(site, boot).changes_nothing().await
}

async fn export_and_import(soak: &mut Soak) -> Result<()> {
    copy_through_ova(soak, false).await
}

async fn export_detached(soak: &mut Soak) -> Result<()> {
    copy_through_ova(soak, true).await
}

/// Exports a VM as an OVA and imports it. Only the hardware and the disk contents are guaranteed to be kept.
async fn copy_through_ova(soak: &mut Soak, is_detached: bool) -> Result<()> {
    let (name, vm, site) = (soak.new_vm_name()?, soak.vm(Vm::is_stopped)?, soak.site());
    require(!vm.disks.iter().any(|disk| disk.is_encrypted))?;
    let file = soak.new_directory(site, "ova")?.join("export.ova");
    let (mut export, mut fault) = (format!("vm export {}", vm.name), None);
    if is_detached {
        let waited = soak.detach_and_wait(vm.site, &export).await?;
        let ova = text(&waited["result"]["volume"]["name"]);
        check_export_listed(soak, vm.site, ova, true).await?;
        if soak.rng.one_in(3) {
            // Delete the export, so that the download below has to write a new one.
            let delete = format!("vm export --delete {ova} --yes");
            soak.step(vm.site, delete).uninterrupted().changes_nothing().await?;
            check_export_listed(soak, vm.site, ova, false).await?;
        } else {
            export = format!("{export} --from {ova}");
            let faults = [Fault::DOWNLOAD_LOSES_CLIENT, Fault::DOWNLOAD_LOSES_LEADER];
            fault = soak.rng.one_of(faults)?.sometimes(soak);
        }
    }
    // A random fault could leave an OVA on the storage for a day. Repeating a download with `--from` leaves none.
    let export = format!("{export} --to {}", file.display());
    soak.step(vm.site, export).uninterrupted().with_fault(fault).changes_nothing().await?;

    let mut copy = Vm { site, is_pc: false, ..vm.copy(&name, Purpose::Clone) };
    for settings in [&mut copy.settings, &mut copy.next] {
        settings.retain(|pointer, _| [MEMORY, VCPUS].contains(pointer));
    }
    copy.disks.iter_mut().for_each(|disk| disk.limits = Limits::NONE);
    copy.nics.fill(Nic::default());
    let network = if vm.nics.is_empty() { "" } else { "--network lan" };
    let import = format!("vm import {} --name {name} --machine virt-1 {network}", file.display());
    soak.step(site, import).changes(|model| model.add(copy)).await?;
    fs::remove_file(file)?;
    let boot = format!("vm set {name} {}", soak.kernel(site));
    soak.step(site, boot).changes_nothing().await
}

async fn check_export_listed(
    soak: &mut Soak,
    site: usize,
    ova: &str,
    expected: bool,
) -> Result<()> {
    let exports = soak.command(site, "vm export --list").await?;
    let is_listed = items(&exports).iter().any(|it| text(&it["name"]) == ova);
    same(&format!("whether export {ova} is listed"), expected, is_listed)
}

/// Runs `bell apply` with a file that lists a VM's disks but omits its optional settings. That resets those settings to
/// their defaults.
async fn apply(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_stopped() && vm.nics.is_empty() && !vm.is_pc)?;
    let disks = Vec::from_iter(vm.disks.iter().map(|disk| json!({"name": disk.name()})));
    let file = json!({"vms": [{
        "name": vm.name,
        "memory": "32M",
        "kernel": soak.pair.cluster(vm.site).binaries().guest,
        "cmdline": CMDLINE.replace('~', " "),
        "disks": disks,
    }]});
    soak.log(vm.site, &format!("echo '{file}' > apply.json"));
    let line =
        format!("apply --yes -f {}", soak.write_file(vm.site, "apply.json", file.to_string())?);
    let effect = |vm: &mut Vm| {
        let mut defaults = settings::defaults();
        defaults
            .retain(|pointer, _| ![QUARANTINED, QUARANTINE_ALLOW, GUEST_VALUE].contains(pointer));
        vm.next = settings::only_hardware(&defaults);
        vm.settings.extend(defaults);
        vm.disks.iter_mut().for_each(|disk| disk.limits = Limits::NONE);
    };
    soak.step(vm.site, line).changes_vm(&vm, effect).await
}

pub fn is_deletable_once_stopped(vm: &Vm) -> bool {
    !vm.is_replicated() && vm.checkpoints.is_empty()
}

async fn delete(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.is_stopped() && is_deletable_once_stopped(vm))?;
    delete_vm(soak, &vm).await
}

pub async fn delete_vm(soak: &mut Soak, vm: &Vm) -> Result<()> {
    let shown = soak.query(vm.site, &format!("vm show {}", vm.name)).await?;
    if soak.rng.one_in(2) {
        let line = format!("vm delete {} --delete-disks --yes", vm.name);
        soak.step(vm.site, line).changes(|model| model.remove(vm.key)).await?;
    } else {
        let effect = |model: &mut Model| {
            model.set_disks(vm.key, Vec::new());
            model.remove(vm.key);
        };
        soak.step(vm.site, format!("vm delete {} --yes", vm.name)).changes(effect).await?;
    }
    await_removal_of_own_files(soak, vm.site, &shown).await
}

/// Waits until the leader has removed the seed, NVRAM and kernel of a deleted VM, unless another VM uses them. They are
/// in no list meanwhile, and a recovery would adopt them as disks.
pub async fn await_removal_of_own_files(soak: &Soak, site: usize, deleted: &Value) -> Result<()> {
    let spec = &deleted["spec"];
    let mut paths = Vec::from_iter(items(&spec["disks"]).iter().map(|disk| text(&disk["path"])));
    paths.push(text(&spec["kernel"]));
    paths.retain(|path| ["/seeds/", "/nvram/", "/kernels/"].iter().any(|it| path.contains(it)));
    let are_removed = |others: Value| {
        for path in &paths {
            ensure!(!fs::exists(path)? || others.to_string().contains(path), "{path} is left");
        }
        Ok(())
    };
    soak.until(site, "vm list", are_removed).await
}
