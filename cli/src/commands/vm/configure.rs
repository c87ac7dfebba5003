//! `bell vm set`, `bell vm disk …`, `bell vm nic …` and `bell vm cdrom …`.

use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::describe;
use bellwether_types::text::shell_word;
use bellwether_types::vm::{DiskBus, Display, Firmware, NicModel};
use bellwether_types::{LinkState, VmState};

use super::{act, finish, finish_with, get, get_to, name_of, number, resolve, show, task_ids};
use crate::args::{CdromCommand, ConfirmArgs, DiskArgs, DiskCommand, NicArgs, NicCommand, SetArgs};
use crate::client::{Client, Cluster, Machines, Storages};
use crate::commands::{Session, check_tasks, work};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, escape, violation};
use crate::parse::{DiskArg, DiskSource};

pub async fn set(session: &Session<'_>, args: &SetArgs) -> Result<(), Failure> {
    let vm = &args.vm;
    let changes = args.changes();
    let hardware = args.hardware_changes();
    let name = args.name.clone().unwrap_or_default();
    let sets_nothing = changes == v1::VmChanges::default()
        && hardware == v1::HardwareChanges::default()
        && name.is_empty();
    let request =
        v1::SetVmRequest { vm: vm.clone(), changes: Some(changes), hardware: Some(hardware), name };
    let edit = args.edit();
    if sets_nothing && edit.is_none() {
        return Err(Failure::usage(format!("no changes specified for VM {vm}"))
            .remedy("`bell vm set --help` lists the settings"));
    }
    let cluster = session.cluster()?;
    resolve::require_settings(&cluster, &args.settings.0).await?;
    let reply = match edit {
        None => set_vm(&cluster, request).await?,
        Some(edit) if sets_nothing => edit_vm(&cluster, edit).await?,
        // Send the edit before the other settings, for two reasons. If the cluster is too old for the edit, the command
        // fails before it has changed anything. And `set_vm` may rename the VM, after which the edit would not find it.
        Some(edit) => {
            edit_vm(&cluster, edit).await?;
            let done = "the changes to its tags, description and guest services were made";
            set_vm(&cluster, request).await.map_err(|failure| failure.details([done.into()]))?
        }
    };
    let now = reply.vm.clone().unwrap_or_default();
    // An older leader silently ignores `affinity`, so check that it was applied.
    let groups = now.rules.unwrap_or_default().affinity;
    if args.changes().affinity.is_some_and(|wanted| wanted.groups != groups) {
        let message = "the leader is too old for --affinity; it applied only the other changes";
        return Err(Failure::new(Exit::Conflict, message).remedy("upgrade the controllers"));
    }
    let name = now.spec.unwrap_or_default().name;
    for broken in &now.violations {
        session.output.warning(&escape(&format!("VM {name} violates {}", violation(broken))));
    }
    conclude(session, &cluster, reply).await
}

async fn set_vm(cluster: &Cluster, request: v1::SetVmRequest) -> Result<v1::VmReply, Failure> {
    let vm = request.vm.clone();
    let needs_pc = request.hardware.as_ref().is_some_and(needs_pc);
    let is_revised = request.hardware.as_ref().is_some_and(v1::HardwareChanges::needs_revisions);
    resolve::require_revisions(cluster, is_revised).await?;
    let reply = act(cluster, "change", &vm, request, async |mut c, r| c.set_vm(r).await).await?;
    // Detect a leader that is too old for the `pc-1` settings. A newer leader accepts them only for a `pc-1` VM, whose
    // specification has `hardware`. So if the request succeeded and the VM has no `hardware`, the leader ignored them.
    let spec = reply.vm.as_ref().and_then(|vm| vm.next_spec.as_ref().or(vm.spec.as_ref()));
    if needs_pc && spec.is_some_and(|spec| spec.hardware.is_none()) {
        let message = "the leader is too old for the hardware of pc-1, and ignored those settings";
        return Err(Failure::new(Exit::Conflict, message)
            .remedy(format!("check the VM with `bell vm show {}`", shell_word(&vm))));
    }
    Ok(reply)
}

fn needs_pc(changes: &v1::HardwareChanges) -> bool {
    let mut disks = changes.add_disks.iter().chain(&changes.set_disks);
    let mut nics = changes.add_nics.iter().chain(&changes.set_nics);
    changes.cdrom.is_some()
        || changes.firmware == Firmware::Uefi.as_str()
        || changes.display == Display::Vga.as_str()
        || changes.boot_order.as_ref().is_some_and(|order| !order.devices.is_empty())
        || [changes.tpm, changes.hyperv].contains(&Some(true))
        || disks.any(|disk| disk.bus == DiskBus::Sata.as_str())
        || nics.any(|nic| nic.model == NicModel::E1000.as_str())
}

pub async fn cdrom(session: &Session<'_>, command: CdromCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let (vm, cd, drive) = match command {
        CdromCommand::Insert { vm, cd, drive } => (vm, cd, drive),
        CdromCommand::Eject { vm, drive } => (vm, v1::Cdrom::default(), drive),
    };
    let (cdrom, second_cdrom) = if drive == 1 { (Some(cd), None) } else { (None, Some(cd)) };
    let hardware = v1::HardwareChanges { cdrom, second_cdrom, ..Default::default() };
    conclude(session, cluster, set_hardware(cluster, vm, hardware).await?).await
}

pub(super) async fn edit_vm(
    cluster: &Cluster,
    request: v1::EditVmRequest,
) -> Result<v1::VmReply, Failure> {
    resolve::require_revisions(cluster, resolve::is_revised(&request)).await?;
    let call = async |mut client: Machines| client.edit_vm(request.clone()).await;
    cluster
        .change(&format!("change VM {}", request.vm), &Subject::Vm(request.vm.clone()), call)
        .await
}

pub(super) async fn set_hardware(
    cluster: &Cluster,
    vm: String,
    hardware: v1::HardwareChanges,
) -> Result<v1::VmReply, Failure> {
    set_vm(cluster, v1::SetVmRequest { vm, hardware: Some(hardware), ..Default::default() }).await
}

/// Waits for the task that hotplugs devices, if there is one, and shows the VM.
pub(super) async fn conclude(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: v1::VmReply,
) -> Result<(), Failure> {
    reply.notes.iter().for_each(|note| session.output.warning(note));
    let tasks = task_ids(&reply);
    let mut vm = reply.vm.unwrap_or_default();
    if tasks.is_empty()
        && let Some(why) = why_not_live(&vm)
    {
        session.output.note(&escape(&why));
    }
    let Some(ended) = session.wait(cluster, &tasks).await? else {
        return session.output.result(&vm.to_json(), || number(&tasks));
    };
    if let Some(task) = ended.first() {
        vm = get(cluster, &vm.id).await.unwrap_or(vm);
        if !vm.next_changes.is_empty()
            && let Some(last) = task.log.last()
        {
            session.output.note(&escape(&last.text));
        }
    }
    let shown = show(session, cluster, &vm, &[]).await;
    check_tasks(&ended).and(shown)
}

/// Explains the pending changes of a VM that has no running guest to which they could be applied.
fn why_not_live(vm: &v1::Vm) -> Option<String> {
    let states = [VmState::Saved, VmState::Restoring, VmState::Starting, VmState::Unknown];
    let state = states.into_iter().find(|it| it.as_str() == vm.state)?;
    if vm.next_changes.is_empty() {
        return None;
    }
    Some(format!(
        "the state of VM {} is {}, so its pending changes cannot be applied live; they apply at its next \
             stop, or repeat a change of a disk or NIC once it runs",
        name_of(vm),
        state.as_str()
    ))
}

pub async fn disk(session: &Session<'_>, command: DiskCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let none = v1::HardwareChanges::default();
    let (vm, hardware) = match command {
        DiskCommand::Add(DiskArgs { vm, disk }) => match &disk.source {
            DiskSource::New(new) => return add_new_disk(session, cluster, vm, &disk, new).await,
            _ => (
                vm,
                v1::HardwareChanges {
                    add_disks: vec![resolve::disk(cluster, &disk).await?],
                    ..none
                },
            ),
        },
        DiskCommand::Set(args) => return super::set_device::disk(session, cluster, args).await,
        DiskCommand::Remove { vm, disk } => {
            let path = resolve::disk_path(cluster, &vm, disk).await?;
            (vm, v1::HardwareChanges { remove_disks: vec![path], ..none })
        }
        DiskCommand::Resize { vm, disk, size } => {
            return resize_disk(session, cluster, vm, disk, size.bytes()).await;
        }
        DiskCommand::Move(args) => return super::disk_move::run(session, cluster, args).await,
        DiskCommand::Accept { vm, disk } => return accept_disk(session, cluster, vm, disk).await,
    };
    conclude(session, cluster, set_hardware(cluster, vm, hardware).await?).await
}

async fn add_new_disk(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: String,
    disk: &DiskArg,
    new: &v1::NewDisk,
) -> Result<(), Failure> {
    if !new.image.is_empty() {
        session.refuse_detach(
            "this command attaches the disk after it is copied",
            "run `bell disk create NAME --image IMAGE --detach`, and add it with name=NAME after `bell task wait`",
        )?;
    }
    let v1::Volume { name, path, .. } = create_disk_for(session, cluster, &vm, new).await?;
    let add_disks = vec![disk.at(path.clone())];
    match set_hardware(cluster, vm, v1::HardwareChanges { add_disks, ..Default::default() }).await {
        Ok(reply) => conclude(session, cluster, reply).await,
        // Delete the new disk after a failure, unless the outcome is unknown: then it may still get attached.
        Err(failure)
            if failure.exit != Exit::Unknown
                && resolve::delete_disk(cluster, &name, &path).await.is_ok() =>
        {
            Err(failure.details([format!("the new disk {name} was deleted again")]))
        }
        Err(failure) => {
            Err(failure.details([format!("the new disk {name} was kept; see `bell disk list`")]))
        }
    }
}

/// Creates a managed disk in a VM's pool, by default with a name that is derived from the VM's. It is encrypted if
/// one of the VM's disks is.
pub async fn create_disk_for(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &str,
    new: &v1::NewDisk,
) -> Result<v1::Volume, Failure> {
    let known = get_to(cluster, "change", vm).await?;
    let name = match new.name.as_str() {
        "" => unused_disk_name(cluster, &known).await?,
        name => name.to_owned(),
    };
    let what = format!("create disk {name}");
    let encrypt =
        new.encrypt || known.spec.iter().flat_map(|it| &it.disks).any(|it| is_encrypted(&it.path));
    let request =
        v1::NewDisk { name, encrypt, pool: known.pool, keep_running: true, ..new.clone() };
    let call = async |mut client: Storages| client.create_disk(request.clone()).await;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    Ok(work::follow(session, cluster, &what, &Subject::Cluster, stream)
        .await?
        .volume
        .unwrap_or_default())
}

async fn unused_disk_name(cluster: &Cluster, vm: &v1::Vm) -> Result<String, Failure> {
    let disks = resolve::managed_disks(cluster).await?;
    let mut names = (0_u64..).map(|number| format!("{}-{number}", name_of(vm)));
    Ok(names.find(|name| disks.iter().all(|disk| disk.name != *name)).unwrap_or_default())
}

async fn resize_disk(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: String,
    disk: String,
    bytes: u64,
) -> Result<(), Failure> {
    let path = resolve::disk_path(cluster, &vm, disk.clone()).await?;
    let request =
        v1::ResizeDiskRequest { vm: vm.clone(), disk: Some(v1::DiskSize { path, bytes }) };
    let reply =
        act(cluster, "change", &vm, request, async |mut c, r| c.resize_disk(r).await).await?;
    finish_with(session, cluster, reply, |vm, _| {
        escape(&format!("disk {disk} of VM {} resized: {}", name_of(vm), describe(bytes)))
    })
    .await
}

async fn accept_disk(
    session: &Session<'_>,
    cluster: &Cluster,
    ConfirmArgs { vm, yes }: ConfirmArgs,
    disk: String,
) -> Result<(), Failure> {
    let path = resolve::disk_path(cluster, &vm, disk).await?;
    let name = shell_word(&vm);
    let file = shell_word(&path);
    let question = format!(
        "Let VM {name} continue on the file that is now at {file}? If its content is not what the guest last \
         wrote, data is lost and the guest can corrupt its file systems."
    );
    let instead = "`bell vm disk accept --help` explains when this is safe";
    session.confirm(yes, &format!("vm disk accept {name} {file}"), &question, instead)?;
    let request = v1::AcceptDiskRequest { vm: vm.clone(), path };
    let call = async |mut c: Client, r| c.accept_disk(r).await;
    let reply = act(cluster, "accept a disk of", &vm, request, call).await?;
    finish(session, cluster, reply).await
}

pub async fn nic(session: &Session<'_>, command: NicCommand) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let none = v1::HardwareChanges::default();
    let (vm, hardware) = match command {
        NicCommand::Add(NicArgs { vm, nic }) => {
            (vm, v1::HardwareChanges { add_nics: vec![resolve::nic(cluster, &nic).await?], ..none })
        }
        NicCommand::Set(args) => return super::set_device::nic(session, cluster, args).await,
        NicCommand::Remove { vm, mac } => {
            (vm, v1::HardwareChanges { remove_nics: vec![mac.to_string()], ..none })
        }
        NicCommand::Link { vm, mac, state } => {
            let request = v1::SetLinkRequest {
                vm: vm.clone(),
                mac: mac.to_string(),
                up: state == LinkState::Up,
            };
            let reply =
                act(cluster, "change", &vm, request, async |mut c, r| c.set_link(r).await).await?;
            return finish(session, cluster, reply).await;
        }
    };
    conclude(session, cluster, set_hardware(cluster, vm, hardware).await?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_changes_are_explained_only_if_the_guest_is_not_running() {
        let why = |state: &str, next_changes: Vec<String>| {
            why_not_live(&v1::Vm { state: state.into(), next_changes, ..Default::default() })
        };
        let pending = || vec!["add disk /a".to_owned()];
        assert!(why("saved", pending()).is_some_and(|it| it.contains("is saved")));
        assert_eq!((why("running", pending()), why("saved", Vec::new())), (None, None));
    }
}
