//! Runs a VM in this process. The driver, which owns the VM's lifecycle, has its own thread. The main thread serves the
//! API and handles signals.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use bellwether_claim::DiskLock;
use bellwether_schedule::{be_ordinary, be_prompt};
use bellwether_types::vm::{Spec, VmOptions, VmSpec};
use bellwether_types::{NodeId, RestartPolicy, VmId};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::args::{MachineArgs, RunArgs, ServeArgs};
use super::disk::absolute;
use super::{confine, key};
use crate::api::{self, Listener};
use crate::base::exit;
use crate::devices::vsock::Listener as VsockListener;
use crate::driver::{Command, CreateConfig, Driver, Handle, Reply, StartOptions, guest_services};
use crate::fencing::lease::Arbiter;
use crate::fencing::locks::host_boot_id;
use crate::kvm::kick;
use crate::machine::{STANDALONE_NAME, SerialOutput};

pub fn run(args: RunArgs) -> Result<ExitCode> {
    let vm_id = match &args.vm_id {
        Some(text) => text.parse().with_context(|| format!("--vm-id {text}"))?,
        None => VmId::from_uuid(Uuid::new_v4()),
    };
    let absolute = |path: &Option<PathBuf>, what| {
        path.as_deref().map(std::path::absolute).transpose().context(what)
    };
    let kernel = absolute(&args.kernel, "--kernel")?;
    let initrd = absolute(&args.initrd, "--initrd")?;
    let firmware = absolute(&args.machine.hardware.bios_image().map(Path::to_owned), "--firmware")?;
    let mut spec = to_spec(&args.machine, kernel, args.memory.0, args.cmdline);
    spec.options.cpu = args.cpu.0;
    spec.options.oem_strings = args.oem_strings;
    spec.initrd = initrd;
    let config = CreateConfig { firmware, ..to_config(&args.machine, vm_id, spec)? };
    let epoch = args.machine.epoch.unwrap_or(1);
    let wait = Duration::from_millis(args.machine.lock_wait_ms);
    let machine = args.machine;
    let (api_socket, exit_file) = (machine.api_socket.clone(), machine.exit_file.clone());
    host(&api_socket, exit_file, move |handle: Handle| async move {
        handle.call(|driver| driver.create(config)).await?;
        handle
            .call_with_reply(move |driver, reply| {
                driver.start_and_reply(epoch, wait, StartOptions::default(), reply)
            })
            .await?;
        feed_stdin(&machine, &handle);
        Ok(())
    })
}

pub fn serve(args: ServeArgs) -> Result<ExitCode> {
    host(&Some(args.api_socket), args.exit_file, |_| async { Ok(()) })
}

/// The specification of a standalone VM.
pub fn to_spec(
    args: &MachineArgs,
    kernel: Option<PathBuf>,
    memory_mib: u64,
    cmdline: String,
) -> Spec {
    let mut spec = Spec::from(VmSpec {
        name: STANDALONE_NAME.into(),
        vcpus: args.vcpus,
        memory_mib,
        kernel,
        initrd: None,
        cmdline,
        disks: args.disks.iter().map(|disk| disk.0.clone()).collect(),
        nics: args.nics.clone(),
        possible_owners: Default::default(),
        priority: 0,
        restart: RestartPolicy::Never,
        options: VmOptions::default(),
    });
    args.disks.iter().for_each(|disk| spec.set_large_sectors(&disk.0.path, disk.1));
    args.hardware.add_to(spec)
}

pub fn to_config(args: &MachineArgs, vm_id: VmId, spec: Spec) -> Result<CreateConfig> {
    spec.validate()?;
    let claim = args.claim.as_deref().map(std::path::absolute).transpose().context("--claim")?;
    if claim.is_some() {
        spec.disks
            .iter()
            .filter(|disk| !disk.read_only)
            .try_for_each(|disk| check_lun(&disk.path))?;
    }
    Ok(CreateConfig {
        vm_id,
        spec,
        firmware: None,
        claim_path: claim,
        claim_lease: None,
        pause_ms: 0,
        node_id: NodeId(0),
        boot_id: host_boot_id(),
        arbiter: Arbiter::None,
        lease_path: None,
        serial: args.serial.clone().map_or(SerialOutput::RingOnly, |serial| serial.0),
        console_log: None,
        state_key: args.state_key.as_deref().map(key::read).transpose()?,
        processor: None,
        generation_id: None,
        fill_bytes_per_s_max: None,
    })
}

/// If `path` is a block device, checks that it is suitable for a SCSI reservation. A VM with a claim reserves its block
/// devices, and a reservation affects the whole LUN.
fn check_lun(path: &Path) -> Result<()> {
    if !path.metadata().is_ok_and(|found| found.file_type().is_block_device()) {
        return Ok(());
    }
    let disk = || format!("disk {}", path.display());
    DiskLock::check_lun(&File::open(path).with_context(disk)?).with_context(disk)
}

/// Runs a VMM until it exits. `script` gives the VMM its initial commands, and the API is served alongside it.
pub fn host<F, Fut>(
    socket: &Option<PathBuf>,
    exit_file: Option<PathBuf>,
    script: F,
) -> Result<ExitCode>
where
    F: FnOnce(Handle) -> Fut,
    Fut: Future<Output = Result<()>>,
{
    // Connect to the jailer before anything else. The call waits until the jailer has put this process into its cgroup.
    let confinement = bellwether_broker::connect_from_env().context("connect to the jailer")?;
    let socket = socket.as_deref().map(std::path::absolute).transpose().context("--api-socket")?;
    if let Some(path) = exit_path(socket.as_deref(), exit_file)? {
        exit::install(&path);
    }
    kick::install_handler().context("install the signal handler for vCPUs")?;
    be_prompt();
    let for_movers = if confinement.is_some() { socket.as_deref() } else { None };
    let for_movers = for_movers.map(|path| api::bind(&path.with_extension("cap"))).transpose()?;
    let api =
        socket.as_deref().map(|path| api::bind(path).map(|bound| (bound, path))).transpose()?;
    let vsock_listener = socket.as_deref().and_then(bind_vsock);
    grow_descriptor_table();
    confine::enter(confinement)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the asynchronous runtime")?;
    let reason = runtime.block_on(supervise(api, for_movers, vsock_listener, script))?;
    // Exiting frees all guest memory. Lower the priority, so that this does not delay other guests.
    be_ordinary();
    // Exit explicitly, so that threads blocked on storage or missing memory cannot keep the process alive.
    std::process::exit(i32::from(exit::code_of(&reason)));
}

/// Grows the file descriptor table in advance. Once a process has several threads, each growth waits for an RCU
/// grace period.
fn grow_descriptor_table() {
    const LAST: i32 = 511;
    let _grows_later = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stderr(), LAST);
}

fn exit_path(socket: Option<&Path>, given: Option<PathBuf>) -> Result<Option<PathBuf>> {
    let beside = socket.and_then(Path::parent).map(|directory| directory.join("exit.json"));
    match given {
        Some(path) => Ok(Some(absolute(&path.to_string_lossy())?)),
        None => Ok(beside),
    }
}

async fn supervise<F, Fut>(
    api: Option<(UnixListener, &Path)>,
    for_movers: Option<UnixListener>,
    vsock_listener: Option<VsockListener>,
    script: F,
) -> Result<String>
where
    F: FnOnce(Handle) -> Fut,
    Fut: Future<Output = Result<()>>,
{
    let listener = api.map(|(bound, path)| Listener::new(bound, path)).transpose()?;
    let listener = listener.map(|it| it.with_movers(for_movers)).transpose();
    let listener = listener.context("serve the socket for data movers")?;
    let vsock_path = vsock_listener.as_ref().map(|vsock_listener| vsock_listener.path.clone());
    let (driver, commands, handle) = Driver::new(vsock_listener);
    let (ended, mut end) = oneshot::channel();
    let (exit_sender, exit_receiver) = oneshot::channel();
    std::thread::Builder::new()
        .name("driver".into())
        .spawn(move || {
            let reason = driver.run(&commands);
            let _server_gone = exit_sender.send(reason.clone());
            let _main_gone = ended.send(reason);
        })
        .context("start the driver's thread")?;
    let signals = tokio::spawn(forward_signals(handle.clone())?);
    let guest_services = tokio::spawn(guest_services::serve(handle.clone()));
    let server = tokio::spawn(serve_api(listener, handle.clone(), exit_receiver));
    let outcome = script(handle.clone()).await;
    if outcome.is_err() {
        handle.cancel.store(true, Ordering::SeqCst);
        let _ending_already = handle.commands.send(Command::Stop(Reply::new().0));
    }
    let reason = (&mut end).await.context("the driver's thread died")?;
    server.await.context("the API's task died")??;
    signals.abort();
    guest_services.abort();
    if let Some(path) = vsock_path {
        api::remove(&path);
    }
    outcome.map(|()| reason)
}

/// Binds the socket for vsock connections to the guest, next to the API socket. A failure is only logged.
fn bind_vsock(api_socket: &Path) -> Option<VsockListener> {
    let path = api_socket.with_file_name("vsock.sock");
    match api::bind(&path) {
        Ok(socket) => Some(VsockListener { socket, path }),
        Err(error) => {
            tracing::warn!(%error, "cannot bind the vsock socket; vsock is unavailable");
            None
        }
    }
}

async fn serve_api(
    listener: Option<Listener>,
    handle: Handle,
    ended: oneshot::Receiver<String>,
) -> Result<()> {
    match listener {
        Some(listener) => listener.serve(handle, ended).await.context("serve the API"),
        None => Ok(()),
    }
}

/// Turns SIGTERM and SIGINT into an orderly stop.
fn forward_signals(handle: Handle) -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("handle SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("handle SIGINT")?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        handle.cancel.store(true, Ordering::SeqCst);
        let _ending_already = handle.commands.send(Command::Signal);
    })
}

/// With `--serial stdio`: gives standard input to the serial port, until it ends.
pub fn feed_stdin(args: &MachineArgs, handle: &Handle) {
    if args.serial.as_ref().is_none_or(|serial| serial.0 != SerialOutput::Stdout) {
        return;
    }
    let Some(machine) = handle.status_cache.view().machine.clone() else { return };
    let feed = move || {
        let mut buffer = [0; 256];
        while let Ok(count @ 1..) = std::io::stdin().read(&mut buffer) {
            machine.serial.input(&buffer[..count]);
        }
    };
    let started = std::thread::Builder::new().name("stdin".into()).spawn(feed);
    if let Err(error) = started {
        tracing::warn!(%error, "cannot forward standard input to the guest");
    }
}
