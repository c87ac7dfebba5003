//! Creates a VM from an OVA: uploads its disks, creates the VM, and deletes the disks again if that fails.

use std::fmt::Display;
use std::sync::Arc;

use bellwether_import::{Appliance, Devices, Image, Job, Machine};
use bellwether_proto::v1;
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{DiskBus, MachineType, VmSpec};

use super::hardware;
use super::upload::Destination;
use crate::args::ImportHardwareArgs;
use crate::client::{Cluster, Networks};
use crate::commands::disk::volume::{self, Kind};
use crate::commands::work::Local;
use crate::commands::{Session, node, vm};
use crate::exit::{Exit, Failure, Subject};

/// What has been checked before the OVA is read.
pub struct Plan<'a> {
    cluster: &'a Cluster,
    disks: Destination<'a>,
    name: Option<String>,
    network: Option<v1::Network>,
}

impl<'a> Plan<'a> {
    pub async fn check(
        cluster: &'a Cluster,
        disks: Destination<'a>,
        name: Option<String>,
        network: Option<String>,
    ) -> Result<Self, Failure> {
        if let Some(name) = &name {
            check_name(cluster, name).await?;
        }
        disks.check(&[]).await?;
        Ok(Self { cluster, disks, name, network: find_network(cluster, network).await? })
    }

    pub async fn import(
        &self,
        session: &Session<'_>,
        local: &mut Local<'_>,
        archive: Image,
        options: &ImportHardwareArgs,
    ) -> Result<(), Failure> {
        let configuration = options.configuration.clone();
        let open = move |job: &Job| Appliance::open(job, archive, configuration.as_deref());
        let appliance = Arc::new(local.run(open).await?);
        let (spec, bus, has_cd) = self.choose(session, local, &appliance, options).await?;
        let numbered = (0_u32..).map(|number| volume_name(&spec.name, number));
        // Each configuration may have other disks.
        let part = |name: &dyn Display| format!("{name} of {:?}", options.configuration);
        let parts = Vec::from_iter((0..appliance.disk_count()).map(|index| part(&index)));
        let (names, cd_part) = (self.disks.choose_names(numbered, &parts).await?, part(&"cd"));
        let (images, mut cd_name) =
            (self.disks.for_kind(Kind::Image), volume_name(&spec.name, "cd"));
        let cd = if has_cd {
            let others = (2_u32..).map(|number| volume_name(&spec.name, format!("cd-{number}")));
            let names = std::iter::once(cd_name).chain(others);
            cd_name = images.choose_names(names, std::slice::from_ref(&cd_part)).await?.concat();
            let appliance = Arc::clone(&appliance);
            local.run(move |job| appliance.cd(job)).await?
        } else {
            None
        };
        let mut made = Vec::new();
        let created = async {
            for (index, name) in names.iter().enumerate() {
                let appliance = Arc::clone(&appliance);
                let (raw, bytes) = local.run(move |job| appliance.disk(job, index)).await?;
                made.push((
                    Kind::Disk,
                    self.disks.upload(local, name, &parts[index], raw, bytes).await?,
                ));
            }
            if let Some(iso) = cd {
                let bytes = iso.bytes();
                made.push((
                    Kind::Image,
                    images.upload(local, &cd_name, &cd_part, iso, bytes).await?,
                ));
            }
            if appliance.machine.cloud_init {
                self.create_with_seed(session, with_disks(spec, &made, bus)).await
            } else {
                self.create(with_disks(spec, &made, bus)).await
            }
        };
        match created.await {
            Ok(reply) => vm::finish(session, self.cluster, reply).await,
            Err(failure) => Err(failure.details(delete_volumes(session, &made).await)),
        }
    }

    /// Chooses the VM's specification without its disks, their bus, and whether it gets the CD. Refuses what the
    /// cluster would refuse after the uploads.
    async fn choose(
        &self,
        session: &Session<'_>,
        local: &Local<'_>,
        appliance: &Appliance,
        options: &ImportHardwareArgs,
    ) -> Result<(v1::VmSpec, DiskBus, bool), Failure> {
        let nodes = node::all(self.cluster).await.unwrap_or_default();
        let unsupported = |error| local.refusal(format!("its VM is not supported: {error}"));
        if let Some(note) = appliance.configurations.note() {
            session.output.note(&note);
        }
        appliance.warnings.iter().for_each(|warning| session.output.warning(warning));
        let mut devices =
            hardware::choose(&appliance.machine.devices, options, &nodes).map_err(unsupported)?;
        let has_cd = appliance.has_cd() && options.machine != Some(MachineType::Virt1);
        if has_cd {
            devices.hardware.machine = MachineType::Pc1;
        } else if appliance.has_cd() {
            session.output.warning("The ISO is left out: the machine type virt-1 has no CD drive");
        }
        let mut spec = self.spec(session, &appliance.machine, &devices);
        spec.vcpus = options.vcpus.unwrap_or(spec.vcpus);
        spec.memory_mib = options.memory.unwrap_or(spec.memory_mib);
        check_name(self.cluster, &spec.name).await?;
        let mut disks = vec![devices.disk_bus; appliance.disk_count()];
        disks.extend(has_cd.then_some(DiskBus::Cdrom));
        check_hardware(&spec, &disks).map_err(unsupported)?;
        hardware::check_fits(&spec, &nodes).map_err(|why| local.refusal(why))?;
        session.output.note(&hardware::describe(&devices));
        Ok((spec, devices.disk_bus, has_cd))
    }

    /// The specification without its disks. Warns about what the VM will lack.
    fn spec(&self, session: &Session<'_>, machine: &Machine, devices: &Devices) -> v1::VmSpec {
        if devices.hardware.tpm {
            session.output.warning(
                "An OVA holds no TPM state, so the TPM starts empty: a guest that has sealed its disk key needs its \
                 recovery key",
            );
        }
        if self.network.is_none() && !machine.networks.is_empty() {
            session.output.warning(
                "There is no network `default`, so the VM gets no NICs; add them with `bell vm nic add`",
            );
        }
        let nic = self.network.as_ref().map(|network| v1::Nic {
            bridge: network.bridge.clone(),
            vlan: network.vlan,
            model: devices.nic_model.to_string(),
            ..Default::default()
        });
        v1::VmSpec {
            name: self.name.clone().unwrap_or_else(|| vm_name(&machine.name)),
            vcpus: machine.vcpus,
            memory_mib: machine.memory_mib,
            nics: machine.networks.iter().filter_map(|_| nic.clone()).collect(),
            hardware: Some((&devices.hardware).into()),
            ..Default::default()
        }
    }

    async fn create(&self, spec: v1::VmSpec) -> Result<v1::VmReply, Failure> {
        let (what, subject) =
            (format!("create VM {}", spec.name), Subject::NewVm(spec.name.clone()));
        let request = v1::CreateVmRequest { spec: Some(spec), ..Default::default() };
        self.cluster.act(&what, &subject, async |mut it| it.create_vm(request.clone()).await).await
    }

    /// Without a new seed, the guest would keep its network configuration for the MAC addresses of the exported VM.
    async fn create_with_seed(
        &self,
        session: &Session<'_>,
        spec: v1::VmSpec,
    ) -> Result<v1::VmReply, Failure> {
        session.output.note(
            "the guest uses cloud-init, and gets a new host name, new SSH host keys and DHCP",
        );
        let name = spec.name.clone();
        let request = v1::ProvisionRequest {
            vm: Some(v1::CreateVmRequest { spec: Some(spec), ..Default::default() }),
            cloud_init: Some(v1::CloudInit::default()),
            keep_running: true,
            ..Default::default()
        };
        let id = vm::send_provision(session, self.cluster, &name, request).await?;
        Ok(v1::VmReply { vm: Some(vm::get(self.cluster, &id).await?), task: 0 })
    }
}

fn with_disks(spec: v1::VmSpec, volumes: &[(Kind, v1::Volume)], bus: DiskBus) -> v1::VmSpec {
    let bus_of = |kind| if kind == Kind::Image { DiskBus::Cdrom } else { bus };
    let disks = volumes.iter().map(|(kind, it)| raw_disk(&it.path, bus_of(*kind))).collect();
    v1::VmSpec { disks, ..spec }
}

fn raw_disk(path: &str, bus: DiskBus) -> v1::Disk {
    v1::Disk {
        path: path.to_owned(),
        format: "raw".into(),
        bus: bus.to_string(),
        read_only: bus == DiskBus::Cdrom,
        ..Default::default()
    }
}

/// Applies the cluster's rules for the hardware before the disks are uploaded. Their paths are not known yet.
fn check_hardware(spec: &v1::VmSpec, disks: &[DiskBus]) -> Result<(), String> {
    let disks = disks.iter().enumerate().map(|(index, bus)| raw_disk(&format!("/{index}"), *bus));
    let spec = v1::VmSpec { disks: disks.collect(), ..spec.clone() };
    VmSpec::try_from(spec).map(drop).map_err(|error| error.to_string())
}

/// Makes a valid name of any text, such as `Ubuntu 24.04 (x64)`.
fn vm_name(text: &str) -> String {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    words.collect::<Vec<_>>().join("-").chars().take(NAME_LEN_MAX).collect()
}

/// `VM-SUFFIX`, with the VM's name shortened if the result would be too long.
fn volume_name(vm: &str, suffix: impl Display) -> String {
    let suffix = format!("-{suffix}");
    vm.chars().take(NAME_LEN_MAX - suffix.len()).chain(suffix.chars()).collect()
}

async fn check_name(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    let is_valid = name.len() <= NAME_LEN_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    if !is_valid {
        return Err(Failure::usage(format!("`{}` is not a valid name for the VM", excerpt(name)))
            .remedy(format!("give --name with up to {NAME_LEN_MAX} letters, digits and hyphens")));
    }
    match vm::get(cluster, name).await {
        Ok(_) => Err(Failure::new(Exit::Conflict, format!("VM {name} already exists"))
            .remedy("choose another name with --name")),
        Err(failure) if failure.exit == Exit::NotFound => Ok(()),
        Err(failure) => Err(failure),
    }
}

/// The named network, which must exist, or else `default` if it does.
async fn find_network(
    cluster: &Cluster,
    name: Option<String>,
) -> Result<Option<v1::Network>, Failure> {
    let call = async |mut it: Networks| it.list_networks(v1::ListNetworksRequest::default()).await;
    let networks = cluster.query("list the networks", &Subject::Cluster, call).await?.networks;
    let found = networks.into_iter().find(|it| it.name == name.as_deref().unwrap_or("default"));
    match (found, name) {
        (None, Some(name)) => {
            Err(Failure::new(Exit::NotFound, format!("there is no network `{name}`"))
                .remedy("`bell network list` shows the networks"))
        }
        (found, _) => Ok(found),
    }
}

/// Returns a line for each volume that stays. If the VM was created after all, the cluster refuses to delete them.
async fn delete_volumes(session: &Session<'_>, volumes: &[(Kind, v1::Volume)]) -> Vec<String> {
    let mut left = Vec::new();
    for (kind, v1::Volume { name, path, .. }) in volumes {
        // A new client, because `--timeout` may have run out for the other one.
        let deleted = async { volume::remove(&session.cluster()?, *kind, name, path).await };
        if let Err(failure) = deleted.await {
            left.push(format!("{} {name} is left: {}", kind.word(), failure.message));
        }
    }
    left
}
