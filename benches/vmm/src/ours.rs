//! Starts our VMM as an agent does: through the jailer, in a cgroup, with a claim, a lease page and a console log.

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_broker::{DiskGrant, Grants, NicGrant, RunnerGrant, vmm_files};
use bellwether_claim::{claim_path, console_log};
use bellwether_jail::{Cpu, Limits};
use bellwether_jailer::Plan;
use bellwether_lease::LeasePage;
use bellwether_luks::DiskKey;
use bellwether_proto::v1::vmm_keys_client::VmmKeysClient;
use bellwether_proto::v1::{self, vmm_client::VmmClient};
use bellwether_test_support::wait::retry_every;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::{DiskSpec, NicOptions, NicSpec, Spec, VmSpec};
use bellwether_types::{Arbiter, BootId, NodeId, VmId};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use crate::host::Host;
use crate::vm::{CMDLINE, Devices, Input, MEMORY_MIB, Processes, Vm};

const EPOCH: u64 = 1;
const NODE: NodeId = NodeId(1);
const CONNECT_MAX: Duration = Duration::from_secs(10);
const CONNECT_PAUSE: Duration = Duration::from_micros(250);

/// When each step of a VM's start ended, counted from the moment the jailer was executed.
pub type Steps = Vec<(&'static str, Duration)>;

/// A VM whose files and cgroup exist.
pub struct Prepared {
    plan: Plan,
    request: v1::CreateRequest,
    home: PathBuf,
    /// The directory of the checkpoint that is taken after the start.
    checkpoint: Option<PathBuf>,
}

impl Prepared {
    pub fn new(host: &Host, devices: Option<&Devices>) -> Result<Self> {
        let (vm, boot_id) = (VmId::from_uuid(Uuid::new_v4()), BootId::from_uuid(Uuid::new_v4()));
        let (storage, home) = (&host.storage.0, host.run.0.join(vm.to_string()));
        fs::DirBuilder::new().mode(0o700).create(&home)?;
        let (spec, claim, lease_page) =
            (spec(host, devices), claim_path(storage, vm), home.join("lease"));
        LeasePage::create(&lease_page)?.grant(EPOCH, u64::MAX)?;
        let request = v1::CreateRequest {
            vm_id: vm.to_string(),
            spec: Some((&spec).into()),
            claim_path: claim.display().to_string(),
            node_id: NODE.0,
            boot_id: boot_id.to_string(),
            arbiter: Arbiter::Storage.as_str().to_owned(),
            lease_path: lease_page.display().to_string(),
            console_log_directory: console_log::directory(storage, vm).display().to_string(),
            ..v1::CreateRequest::default()
        };
        let runner = RunnerGrant {
            vm_id: vm,
            node: NODE,
            boot_id,
            claim,
            epoch_max: EPOCH,
            pause_ms: 0,
            lease_page,
            by_owner: Vec::new(),
        };
        let disks: Vec<_> = spec
            .disks
            .iter()
            .map(|it| DiskGrant { path: it.path.clone(), read_only: false })
            .collect();
        let grants = Grants {
            runner: Some(runner),
            keys_of: vec![vm],
            files: vmm_files(storage, &home, vm, &disks, std::slice::from_ref(&host.guest)),
            disks,
            nics: spec.nics.iter().map(NicGrant::of).collect(),
            ..Grants::default()
        };
        let plan = plan(host, vm, &home)?;
        grants.save(&plan.grants)?;
        let checkpoint = devices
            .filter(|it| it.has_checkpoint)
            .map(|_| storage.join(format!("state/{vm}.checkpoint.1")));
        if let Some(directory) = &checkpoint {
            fs::remove_dir_all(storage.join("state"))
                .and_then(|()| fs::create_dir_all(directory))?;
        }
        Ok(Self { plan, request, home, checkpoint })
    }

    pub fn start(self, host: &Host) -> Result<(Vm, Steps)> {
        let log = self.home.join("vmm.log");
        let errors = File::options().create(true).append(true).open(&log)?;
        let configure = |command: &mut Command| {
            command.current_dir(&self.home).stdin(Stdio::null()).stdout(Stdio::null());
            command.stderr(errors);
        };
        let began = Instant::now();
        let spawned = bellwether_jailer::spawn(&host.agent, &self.plan, configure)
            .context("start the jailer")?;
        let processes = Processes::hold(spawned.jailer, spawned.pid, log)?;
        let mut steps = vec![("spawned", began.elapsed())];
        let mut note = |step| steps.push((step, began.elapsed()));
        let socket = self.home.join("api.sock");
        let (input, lines) = await_socket(&socket)
            .and_then(|()| host.runtime.block_on(boot(&socket, &host.key, self.request, &mut note)))
            .with_context(|| format!("start the VM; the VMM's log says: {}", processes.log()))?;
        if let Some(directory) = self.checkpoint.map(|it| it.display().to_string()) {
            let request = v1::TakeCheckpointRequest {
                directory,
                generation: 1,
                thin: true,
                ..Default::default()
            };
            let mut client = host
                .runtime
                .block_on(VmmClient::connect(format!("unix://{}", socket.display())))?;
            host.runtime.block_on(client.take_checkpoint(request))?;
        }
        Ok((Vm { processes, input, lines }, steps))
    }
}

/// `bellwether-vmm run`, which has no jail, no claim and no API socket.
pub fn standalone(host: &Host) -> Command {
    let mut command = Command::new(&host.vmm);
    command.args(["run", "--serial", "stdio", "--cmdline", CMDLINE, "--kernel"]).arg(&host.guest);
    command.arg("--memory").arg(MEMORY_MIB.to_string());
    command
}

fn spec(host: &Host, devices: Option<&Devices>) -> Spec {
    let nic = |devices: &Devices| NicSpec {
        bridge: String::new(),
        mac: Some(devices.mac),
        options: NicOptions { tap: devices.tap.to_owned(), ..NicOptions::default() },
    };
    Spec::from(VmSpec {
        name: "bench".to_owned(),
        vcpus: 1,
        memory_mib: MEMORY_MIB,
        kernel: Some(host.guest.clone()),
        initrd: None,
        cmdline: CMDLINE.to_owned(),
        disks: devices.iter().map(|devices| DiskSpec::raw(devices.disk)).collect(),
        nics: devices.into_iter().map(nic).collect(),
        possible_owners: Default::default(),
        priority: 0,
        restart: Default::default(),
        options: Default::default(),
    })
}

fn plan(host: &Host, vm: VmId, home: &Path) -> Result<Plan> {
    let limits = Limits { memory_bytes: 2 << 30, tasks: 4096, cpu: Cpu::default() };
    let group = host.groups.as_ref().map(|groups| groups.create(&format!("bench.{vm}"), &limits));
    Ok(Plan {
        program: host.vmm.clone(),
        arguments: vec!["serve".into(), "--api-socket".into(), home.join("api.sock").into()],
        grants: home.join("grants.json"),
        state_key: Some([Uuid::new_v4(), Uuid::new_v4()].map(Uuid::into_bytes).concat()),
        group: group.transpose().context("create the VMM's cgroup")?,
        // Like QEMU, the VMM stays in the benchmark's process session, so that Ctrl-C ends it and the kernel's
        // scheduler treats both VMMs alike.
        own_session: false,
        limits_log: true,
    })
}

fn await_socket(socket: &Path) -> Result<()> {
    retry_every(CONNECT_PAUSE, "connect to the VMM", CONNECT_MAX, || {
        Ok(Some(UnixStream::connect(socket)?))
    })
    .map(drop)
}

/// Creates the machine, starts it, and attaches to its console.
async fn boot(
    socket: &Path,
    key: &DiskKey,
    request: v1::CreateRequest,
    note: &mut impl FnMut(&'static str),
) -> Result<(Input, Receiver<String>)> {
    let address = format!("unix://{}", socket.display());
    let mut client = VmmClient::connect(address.clone()).await?;
    note("connected");
    if request.spec.iter().flat_map(|it| &it.disks).any(|it| is_encrypted(&it.path)) {
        VmmKeysClient::connect(address)
            .await?
            .add_key(v1::DiskKey { key: key.passphrase() })
            .await?;
    }
    client.create(request).await?;
    note("created");
    client.start(v1::StartRequest { epoch: EPOCH, ..Default::default() }).await?;
    note("started");
    let (typed, inputs) = tokio::sync::mpsc::channel(1);
    let mut outputs = client.console(ReceiverStream::new(inputs)).await?.into_inner();
    let (sender, lines) = mpsc::channel();
    // Split the console's output into lines. This Tokio task ends when the VMM exits.
    tokio::spawn(async move {
        let mut pending = String::new();
        while let Ok(Some(output)) = outputs.message().await {
            pending.push_str(&String::from_utf8_lossy(&output.data));
            while let Some(end) = pending.find('\n') {
                let _nobody_listens = sender.send(pending.drain(..=end).collect());
            }
        }
    });
    let input = move |text: String| {
        let input = v1::ConsoleInput { data: text.into_bytes() };
        typed.blocking_send(input).ok().context("the VMM has closed its console")
    };
    Ok((Box::new(input), lines))
}
