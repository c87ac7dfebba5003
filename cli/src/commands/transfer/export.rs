//! `bell vm export`.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_broker::fs::{parent, sync_parent};
use bellwether_import::{Devices, Export, Format, Image, Job, Machine};
use bellwether_proto::v1;
use bellwether_types::size::describe;
use bellwether_types::vm::{DiskBus, NicModel};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::args::ExportArgs;
use crate::client::{Cluster, Storages};
use crate::commands::work::{self, Local, Meter};
use crate::commands::{Session, check_path, vm};
use crate::exit::{Exit, Failure, Subject, reason_of};
use crate::output::escape;

pub async fn export(session: &Session<'_>, args: ExportArgs) -> Result<(), Failure> {
    session.refuse_detached_transfer()?;
    check_path("--to", &args.to)?;
    let cluster = session.cluster()?;
    let vm = vm::get(&cluster, &args.vm).await?;
    let spec = vm.spec.clone().unwrap_or_default();
    let mut local = Local::new(session, format!("export VM {}", spec.name))?;
    let partial = create_partial(&args.to).map_err(|error| unwritable(&args.to, &error))?;
    losses(&vm, &spec).iter().for_each(|warning| session.output.warning(warning));
    let machine = machine(&vm, &spec);
    let mut export = local.run(move |job| Export::new(job, machine)).await?;
    let disks = Vec::from_iter(hard_disks(&vm, &spec));
    for (number, disk) in (1..).zip(&disks) {
        let format: Format = disk.format.parse().map_err(|reason: String| local.refusal(reason))?;
        let image = download(&cluster, &mut local, &spec.name, &disk.path, number).await?;
        export = local.run(move |job| export.add_disk(job, image, format).map(|()| export)).await?;
    }
    // Each download notices a start during its own time, but not one between two disks.
    if vm::get(&cluster, &vm.id).await?.epoch != vm.epoch {
        return Err(Failure { exit: Exit::Conflict, ..local.refusal("it was started meanwhile") });
    }
    let file = partial.as_file().try_clone().map_err(|error| unwritable(&args.to, &error))?;
    local.run(move |job| export.write(job, &file)).await?;
    let bytes = publish(partial, &args.to).map_err(|error| unwritable(&args.to, &error))?;
    let json = json!({ "vm": spec.name, "path": args.to, "bytes": bytes, "disks": disks.len() });
    session.output.result(&json, || {
        escape(&format!("VM {} exported to {} ({})", spec.name, args.to.display(), describe(bytes)))
    })
}

/// The disks without the seed, the CD and the NVRAM.
fn hard_disks<'a>(vm: &'a v1::Vm, spec: &'a v1::VmSpec) -> impl Iterator<Item = &'a v1::Disk> {
    let others = [DiskBus::Cdrom.as_str(), DiskBus::Nvram.as_str()];
    spec.disks
        .iter()
        .filter(move |disk| disk.path != vm.seed && !others.contains(&disk.bus.as_str()))
}

/// A warning for each loss that the guest or its network would notice.
fn losses(vm: &v1::Vm, spec: &v1::VmSpec) -> Vec<String> {
    // All fields are named, so that a new one does not compile until it has been decided on (ADR 0053).
    #[rustfmt::skip]
    let v1::Vm {
        state_file, quarantined, networks,
        // Exported.
        spec: _, seed: _,
        // Settings of this cluster, which an OVA has no place for.
        rules: _, arbiter: _, tags: _, description: _, values: _, heartbeat_restart_s: _, cpu_weight: _,
        cpu_limit_percent: _, quarantine_allow: _, pool: _, next_spec: _, next_changes: _, cdrom_image: _,
        // No settings.
        id: _, desired: _, state: _, reason: _, epoch: _, node: _, task: _, fence_proof: _, pending: _, guest_agent: _,
        checkpoints: _, balloon: _, addresses: _, guest: _, managed_disks: _, last_backup_ms: _,
        last_backup_repository: _, restoring_backup: _, failover_suspension: _, violations: _,
    } = vm;
    let mut warnings = Vec::new();
    let mut warn = |what: &str| warnings.push(format!("An OVA cannot hold {what}"));
    if *quarantined || networks.iter().any(|nic| !nic.firewall.is_empty()) {
        warn("a quarantine or firewall rules: the exported VM has none");
    }
    if spec.disks.iter().any(|disk| disk.bus == DiskBus::Nvram.as_str()) {
        warn("UEFI variables or TPM state: the guest loses its boot entries and sealed keys");
    }
    if !spec.kernel.is_empty() {
        warn(&format!(
            "the kernel file {}: the exported VM boots only if a disk has a boot loader",
            spec.kernel
        ));
    }
    if state_file.is_some() {
        warn("saved memory: the disks are as after a power loss");
    }
    warnings
}

fn machine(vm: &v1::Vm, spec: &v1::VmSpec) -> Machine {
    #[rustfmt::skip]
    let v1::VmSpec {
        name, vcpus, memory_mib, nics, hardware, disks: _,
        // An OVA has no place for these.
        kernel: _, initrd: _, cmdline: _, possible_owners: _, priority: _, restart: _, cpu: _, oem_strings: _,
        memory_target_mib: _,
    } = spec;
    let network = |nic: &v1::Nic| {
        let named = vm.networks.iter().find(|it| it.mac == nic.mac).map(|it| &it.network);
        let mut names = named.into_iter().chain([&nic.bridge, &nic.tap]);
        names.find(|name| !name.is_empty()).cloned().unwrap_or_default()
    };
    let devices = Devices {
        hardware: hardware.clone().and_then(|it| it.try_into().ok()).unwrap_or_default(),
        disk_bus: hard_disks(vm, spec)
            .next()
            .and_then(|it| DiskBus::from_word(&it.bus))
            .unwrap_or_default(),
        nic_model: nics.first().and_then(|it| NicModel::from_word(&it.model)).unwrap_or_default(),
    };
    Machine {
        name: name.clone(),
        vcpus: *vcpus,
        memory_mib: *memory_mib,
        networks: nics.iter().map(network).collect(),
        devices,
        cloud_init: !vm.seed.is_empty(),
    }
}

/// Downloads a disk into a sparse temporary file.
async fn download(
    cluster: &Cluster,
    local: &mut Local<'_>,
    vm: &str,
    path: &str,
    number: usize,
) -> Result<Image, Failure> {
    let (what, subject) = (local.what.clone(), Subject::Vm(vm.to_owned()));
    let (name, mut meter) = (format!("disk {number}"), Meter::new(local.output));
    let job = local.scratch.job(|_, _, _| ControlFlow::Continue(()));
    let file = job.file().map_err(|error| work::failure(&what, &error))?;
    let request = v1::DownloadRequest { vm: vm.to_owned(), path: path.to_owned() };
    let broken = local.refusal(format!("the download of {path} broke off")).remedy("try again");
    let receive = async {
        let call = async |mut client: Storages| client.download(request.clone()).await;
        let mut frames = cluster.query(&what, &subject, call).await?;
        let failed = |status: tonic::Status| match Failure::from_status(&what, &subject, &status) {
            // Nothing in the cluster changes, so no outcome is unknown.
            failure if failure.exit == Exit::Unknown => {
                broken.clone().details([reason_of(&status)])
            }
            failure => failure,
        };
        while let Some(frame) = frames.message().await.map_err(failed)? {
            write(&job, &file, &frame).map_err(|error| work::failure(&what, &error))?;
            let done = if frame.last { frame.total_bytes } else { frame.offset };
            meter.show(&format!("downloading {name}"), done, frame.total_bytes);
            if frame.last {
                return Ok(());
            }
        }
        Err(broken.clone())
    };
    local.or_cancelled(receive).await??;
    Ok(Image::unnamed(file, name))
}

fn write(job: &Job, file: &File, frame: &v1::DataFrame) -> Result<(), bellwether_import::Error> {
    let written = match frame.last {
        true => file.set_len(frame.total_bytes),
        false => file.write_all_at(&frame.data, frame.offset),
    };
    written.map_err(job.unwritable())
}

/// A file beside the target, which is removed unless it is published.
pub fn create_partial(target: &Path) -> io::Result<NamedTempFile> {
    if target.symlink_metadata().is_ok() {
        return Err(ErrorKind::AlreadyExists.into());
    }
    tempfile::Builder::new().prefix("bell-").suffix(".exporting").tempfile_in(parent(target))
}

/// Renames the file without replacing another, and returns its size.
pub fn publish(partial: NamedTempFile, target: &Path) -> io::Result<u64> {
    let file = partial.persist_noclobber(target)?;
    sync_parent(target)?;
    Ok(file.metadata()?.len())
}

pub fn unwritable(target: &Path, error: &io::Error) -> Failure {
    let target = target.display();
    match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(
            Exit::Conflict,
            format!("`{target}` already exists and is never overwritten"),
        )
        .remedy("choose another name with --to"),
        _ => Failure::new(Exit::Refused, format!("cannot write `{target}`: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::{BootDevice, Display, Firmware, Hardware, MachineType};

    use super::*;

    #[test]
    fn an_ova_keeps_what_the_manual_says() {
        let hardware = Hardware {
            machine: MachineType::Pc1,
            firmware: Firmware::Uefi,
            display: Display::Vga,
            tpm: true,
            hyperv: true,
            boot_order: vec![BootDevice::Network],
        };
        let disk = |path: &str, bus: &str| v1::Disk {
            path: path.into(),
            bus: bus.into(),
            ..<_>::default()
        };
        let spec = v1::VmSpec {
            name: "web".into(),
            vcpus: 2,
            memory_mib: 128,
            kernel: "/kernel".into(),
            disks: vec![
                disk("/seed", ""),
                disk("/cd", "cdrom"),
                disk("/nvram", "nvram"),
                disk("/root", "sata"),
            ],
            nics: vec![v1::Nic { bridge: "br0".into(), model: "e1000".into(), ..<_>::default() }],
            hardware: Some((&hardware).into()),
            ..<_>::default()
        };
        let vm = v1::Vm {
            seed: "/seed".into(),
            quarantined: true,
            state_file: Some(<_>::default()),
            networks: vec![v1::NicNetwork { network: "lan".into(), ..<_>::default() }],
            ..<_>::default()
        };
        let devices = Devices { hardware, disk_bus: DiskBus::Sata, nic_model: NicModel::E1000 };
        let (name, networks) = ("web".into(), vec!["lan".into()]);
        assert_eq!(
            machine(&vm, &spec),
            Machine { name, vcpus: 2, memory_mib: 128, networks, devices, cloud_init: true }
        );
        assert!(hard_disks(&vm, &spec).map(|disk| &disk.path).eq(["/root"]));
        let warnings = losses(&vm, &spec).join("\n");
        for lost in ["quarantine", "TPM state", "/kernel", "saved memory"] {
            assert!(warnings.contains(lost), "{warnings}");
        }
    }
}
