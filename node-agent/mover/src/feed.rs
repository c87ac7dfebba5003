//! Supplies a VMM with the blocks that its disks lack after an instant restore, or after a start from an image.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_volume::Source;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::catalog::Catalog;
use crate::failure::Result;
use crate::link::Link;
use crate::{read, vmm};

/// The number of concurrent reads, which is enough to hide the latency of S3.
const READS_AT_ONCE: usize = 16;

/// Reads at an offset and with a length. No data stands for zeros.
type Reader = dyn Fn(u64, u32) -> Result<Vec<u8>> + Send + Sync;
type Readers<'a> = BTreeMap<&'a Path, Arc<Reader>>;

pub fn run(
    catalog: &Catalog,
    job: &v1::FeedJob,
    socket: &str,
    link: &Link,
) -> Result<v1::BackupProgress> {
    let backup = catalog.repository.manifest(&job.backup_id)?;
    link.meter.begin(format!("restoring {}", backup.vm), 0);
    let mut readers = Readers::new();
    for (path, name) in &job.files {
        let file = catalog.repository.reader(backup.file(name)?)?;
        readers.insert(
            Path::new(path),
            Arc::new(move |at, length| Ok(read::answer(&file, at, length)?.data)),
        );
    }
    link.wait(feed(socket, &readers, link))?;
    Ok(catalog.result(&[backup], Vec::new()))
}

pub fn from_images(job: &v1::FeedJob, socket: &str, link: &Link) -> Result<v1::BackupProgress> {
    let mut readers = Readers::new();
    for (path, image) in &job.files {
        let image = Source::open(image.as_ref())?;
        let read = move |offset: u64, length: u32| {
            // The disk may be longer than its image.
            let mut data = vec![0; length.min(read::READ_BYTES_MAX) as usize];
            let stored = image.bytes.saturating_sub(offset).min(data.len() as u64);
            image.read_into(offset, &mut data[..stored as usize])?;
            Ok(if bellwether_broker::fs::is_zero(&data) { Vec::new() } else { data })
        };
        readers.insert(Path::new(path), Arc::new(read));
    }
    link.wait(feed(socket, &readers, link)).map(|()| <_>::default())
}

async fn feed(socket: &str, readers: &Readers<'_>, link: &Link) -> Result<()> {
    let (blocks, to_send) = mpsc::channel(READS_AT_ONCE);
    let mut client = vmm::connect(socket).await?;
    let call = client.fill_disks(ReceiverStream::new(to_send)).await;
    let mut requests = call.map_err(vmm::failed)?.into_inner();
    let mut reads = JoinSet::new();
    let (mut at_first, mut at_half) = (Some("mover-feeding"), Some("mover-fed-half"));
    loop {
        tokio::select! {
            request = requests.message(), if reads.len() < READS_AT_ONCE => {
                let request = request.map_err(vmm::failed)?;
                let request = request.ok_or_else(|| vmm::lost("it ended the call"))?;
                let v1::FillRequest { missing_bytes, total_bytes, .. } = request;
                link.meter.set(total_bytes.saturating_sub(missing_bytes), total_bytes);
                if request.complete {
                    return Ok(());
                }
                pass(at_half.take_if(|_| missing_bytes <= total_bytes / 2)).await?;
                let (reader, blocks) = (reader_of(readers, &request.path)?, blocks.clone());
                reads.spawn_blocking(move || supply(&*reader, request, &blocks));
            }
            Some(read) = reads.join_next() => {
                read.map_err(|error| Status::internal(error.to_string()))??;
                pass(at_first.take()).await?;
            }
        }
    }
}

async fn pass(failpoint: Option<&str>) -> Result<()> {
    let Some(name) = failpoint else { return Ok(()) };
    Ok(bellwether_failpoint::hold_error(name)
        .await
        .map_err(|injected| Status::internal(injected.0))?)
}

fn reader_of(readers: &Readers, path: &str) -> Result<Arc<Reader>> {
    Ok(readers.get(Path::new(path)).cloned().ok_or_else(|| {
        Status::failed_precondition(format!(
            "`{}` lacks blocks, but is not part of this restore; restore the VM again",
            excerpt(path)
        ))
    })?)
}

fn supply(
    reader: &Reader,
    v1::FillRequest { path, offset, length, .. }: v1::FillRequest,
    blocks: &mpsc::Sender<v1::FillBlock>,
) -> Result<()> {
    let data = reader(offset, length)?;
    // Ignore a send error. It means that the gRPC call has ended, and `feed` gets the reason from the stream of the
    // VMM's requests.
    let _ = blocks.blocking_send(v1::FillBlock { path, offset, data });
    Ok(())
}
