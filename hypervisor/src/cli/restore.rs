//! `restore`: resumes a saved VM in this process. With `--tail`, live-migrates a VM from another VMM.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bellwether_proto::v1::vmm_client::VmmClient;
use bellwether_proto::v1::{
    AcknowledgeRequest, PreCopyProgress, PreCopyRequest, SaveReply, SaveRequest, StopRequest,
};
use bellwether_statefile::{Header, StateFile};
use bellwether_types::{Epoch, StateFileRef};
use tokio::task::JoinHandle;
use tonic::Streaming;
use tonic::transport::Channel;

use super::args::RestoreArgs;
use super::{client, host};
use crate::api;
use crate::base::layout;
use crate::driver::{CreateConfig, Handle, StartOptions};
use crate::migration::snapshot::LoadOptions;

pub fn restore(args: RestoreArgs) -> Result<ExitCode> {
    match (&args.state_file, args.tail.clone()) {
        (_, Some(socket)) => tail(args, &socket),
        (Some(path), None) => {
            let path = std::path::absolute(path).context("--state-file")?;
            sealed(args, &path)
        }
        (None, None) => bail!("give --state-file or --tail"),
    }
}

fn sealed(args: RestoreArgs, path: &Path) -> Result<ExitCode> {
    // The administrator has chosen this file, so take the expected identity and hash from the file itself.
    let inspection = StateFile::inspect(path)?;
    let header = &inspection.header;
    let file = StateFileRef {
        path: path.to_path_buf(),
        hash: inspection.hash,
        epoch: header.identity.epoch,
        bytes: header.file_length,
    };
    let config = config_of(&args, header, path)?;
    let (api_socket, exit_file) = (args.machine.api_socket.clone(), args.machine.exit_file.clone());
    host::host(&api_socket, exit_file, move |handle: Handle| async move {
        handle.call(|driver| driver.create(config)).await?;
        let epoch = file.epoch;
        load(&args, &handle, file).await?;
        start(&args, &handle, epoch).await
    })
}

/// Builds the machine's configuration from the header of a state file.
fn config_of(args: &RestoreArgs, header: &Header, path: &Path) -> Result<CreateConfig> {
    if args.machine.hardware.max_memory.is_some() && args.memory.is_none() {
        bail!("--max-memory needs --memory, as given to `run`");
    }
    let memory_mib = args.memory.map_or(layout::ram_bytes(&header.regions) >> 20, |it| it.0);
    let mut spec = host::to_spec(&args.machine, None, memory_mib, String::new());
    let has_no_boot_disk = !spec.ext.large_sectors.is_empty() && spec.validate().is_err();
    if !spec.options.hardware.is_pc() || has_no_boot_disk {
        // A specification with no disk that it can boot from must name a kernel. Any path will do, because the real
        // kernel is already in the restored memory.
        spec.kernel = Some(path.to_path_buf());
    }
    host::to_config(&args.machine, header.identity.vm_id, spec)
}

async fn load(args: &RestoreArgs, handle: &Handle, file: StateFileRef) -> Result<()> {
    let options =
        LoadOptions { fit: false, host_tsc: args.host_tsc, accept_disks: args.accept_disks };
    handle.call(move |driver| driver.load(&file, options)).await?;
    Ok(())
}

/// Resumes the guest, unless `--paused` is given.
async fn start(args: &RestoreArgs, handle: &Handle, saved: Epoch) -> Result<()> {
    host::feed_stdin(&args.machine, handle);
    if args.paused {
        return Ok(());
    }
    let epoch = args.machine.epoch.unwrap_or(saved.0 + 1);
    let wait = Duration::from_millis(args.machine.lock_wait_ms);
    let consume = args.consume;
    handle
        .call_with_reply(move |driver, reply| {
            driver.start_and_reply(
                epoch,
                wait,
                StartOptions { consume, ..Default::default() },
                reply,
            )
        })
        .await?;
    Ok(())
}

/// Saves another VMM's guest with pre-copy, prefetches its memory meanwhile, and resumes it in this process.
fn tail(args: RestoreArgs, socket: &Path) -> Result<ExitCode> {
    let socket = socket.to_path_buf();
    let directory = args.directory.clone().context("--tail needs --directory")?;
    let directory = std::path::absolute(directory)?.display().to_string();
    let generation = client::fresh_generation()?;
    let request = client::pre_copy_request(&args.pre_copy, &directory, generation);
    let request = PreCopyRequest { tell_pieces: true, ..request };
    let (api_socket, exit_file) = (args.machine.api_socket.clone(), args.machine.exit_file.clone());
    host::host(&api_socket, exit_file, move |handle: Handle| async move {
        let mut source = client::client(&socket).await?;
        let stream = source.pre_copy(request).await.map_err(client::explain)?.into_inner();
        let save = SaveRequest { directory, generation, compress: false };
        let reply = prefetch_until_saved(&args, &handle, &source, stream, save).await?;
        let file =
            StateFileRef::try_from(reply.file.context("the source VMM returned no state file")?)?;
        let epoch = file.epoch;
        // Load before stopping the source, so that the source still has its paused VM if the load fails.
        load(&args, &handle, file).await?;
        source.stop(StopRequest {}).await.map_err(client::explain)?;
        start(&args, &handle, epoch).await
    })
}

/// Prefetches the pieces of memory that the source VMM reports as written. Requests the save once the pre-copy is
/// ready, and keeps prefetching until the save has finished.
async fn prefetch_until_saved(
    args: &RestoreArgs,
    handle: &Handle,
    source: &VmmClient<Channel>,
    mut stream: Streaming<PreCopyProgress>,
    save: SaveRequest,
) -> Result<SaveReply> {
    let (mut is_created, mut saving) = (false, None);
    let mut read = AcknowledgeRequest { generation: save.generation, pieces: 0 };
    while let Some(progress) = stream.message().await.map_err(client::explain)? {
        client::show_progress(&progress)?;
        // Once the save has finished, the guest is paused. Stop prefetching, and read the rest from the sealed file.
        if saving.as_ref().is_some_and(JoinHandle::is_finished) {
            break;
        }
        if progress.phase == "ended" && saving.is_none() {
            bail!("{}", progress.reason);
        }
        if !is_created {
            let header = StateFile::inspect(Path::new(&progress.path))?.header;
            let config = config_of(args, &header, Path::new(&progress.path))?;
            handle.call(|driver| driver.create(config)).await?;
            is_created = true;
        }
        let is_ready = progress.phase == "ready";
        read.pieces += progress.pieces.len() as u64;
        load_pieces(handle, progress).await?;
        if saving.is_none() {
            // Ignore errors. If the source VMM has exited, its progress stream ends anyway. A source of an older
            // version does not wait for acknowledgements.
            let _ignored = source.clone().acknowledge(read).await;
        }
        if is_ready && saving.is_none() {
            let (mut source, save) = (source.clone(), save.clone());
            saving = Some(tokio::spawn(async move { source.save(save).await }));
        }
    }
    let saving = saving.context("the source VMM is exiting")?;
    Ok(saving.await?.map_err(client::explain)?.into_inner())
}

async fn load_pieces(handle: &Handle, progress: PreCopyProgress) -> Result<()> {
    if progress.pieces.is_empty() {
        return Ok(());
    }
    let (path, epoch) = (PathBuf::from(progress.path), Epoch(progress.epoch));
    let (pieces, generation) = (api::to_pieces(progress.pieces)?, progress.generation);
    handle.call(move |driver| driver.load_ahead(&path, epoch, generation, &pieces)).await?;
    Ok(())
}
