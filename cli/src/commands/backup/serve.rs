//! `bell backup serve`. Each NBD connection has a thread, which passes its reads to the one reader of the backup.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_types::size::describe;
use rustix::fs::Mode;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};

use super::reader::Reader;
use super::source::Source;
use super::{cancellable, choice};
use crate::args::BackupServeArgs;
use crate::commands::work::Interrupt;
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure};
use crate::output::{Table, ToJson, escape, local};

const CONNECTIONS_MAX: usize = 32;
/// The size of the blocks that are fetched and cached. File systems read a few KiB at a time, but a repository fetches
/// at least this much for each read.
const BLOCK_BYTES: u64 = 256 << 10;
const CACHED_BLOCKS_MAX: usize = 128;

pub async fn run(session: &Session<'_>, args: BackupServeArgs) -> Result<(), Failure> {
    session.refuse_detached_transfer()?;
    check_path("--socket", &args.socket)?;
    let source = Source::open(session, &args.source)?;
    let what = format!("read the backup of {}", args.choice.vm);
    let opening = Reader::open(&source, &what, choice(&args.choice, None));
    let reader = cancellable(session, &what, opening).await?;
    reader.notes.iter().for_each(|note| session.output.warning(note));
    let mut recorded = reader.vm.spec.iter().flat_map(|spec| &spec.disks).zip(&reader.vm.disks);
    let nvram = recorded.find(|(disk, _)| disk.bus == "nvram").map(|(_, it)| &it.file);
    let files = reader.backup.files.iter();
    let files = files.filter(|file| file.name.starts_with("disk-") && Some(&file.name) != nvram);
    let (reads, requests) = mpsc::channel(CONNECTIONS_MAX);
    let disks = Disks { sizes: files.map(|it| (it.name.clone(), it.bytes)).collect(), reads };
    if disks.sizes.is_empty() {
        return Err(Failure::new(
            Exit::Refused,
            format!("backup {} has no disk", reader.backup.id),
        ));
    }
    let mut interrupt = Interrupt::new(session)?;
    let socket = Socket::bind(&args.socket)?;
    announce(session, &reader.backup, &disks, &args.socket)?;
    // Pin the backup by its ID, so that `--latest` does not select a newer one when the reader is reopened.
    let pinned = v1::BackupChoice { id: reader.backup.id.clone(), ..choice(&args.choice, None) };
    let reopen = async || Reader::open(&source, &what, pinned.clone()).await;
    tokio::select! {
        _ = interrupt.wait() => Ok(()),
        () = answer(session, reader, reopen, requests) => Ok(()),
        Err(error) = socket.accept(Arc::new(disks)) => Err(unusable(&args.socket, &error)),
    }
}

fn announce(
    session: &Session<'_>,
    backup: &v1::Backup,
    disks: &Disks,
    socket: &Path,
) -> Result<(), Failure> {
    let socket = std::path::absolute(socket).map_err(|error| unusable(socket, &error))?;
    let encode = |byte: &u8| {
        if byte.is_ascii_alphanumeric() || b"/-._".contains(byte) {
            char::from(*byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    let query: String = socket.as_os_str().as_encoded_bytes().iter().map(encode).collect();
    let mut table = Table::new(&["EXPORT", "SIZE", "URI"]);
    let mut exports = Vec::<Value>::new();
    for (name, bytes) in &disks.sizes {
        let uri = format!("nbd+unix:///{name}?socket={query}");
        exports.push(json!({ "name": name, "bytes": bytes, "uri": uri }));
        table.row(vec![name.clone(), describe(*bytes), uri]);
    }
    let json = json!({ "backup": backup.to_json(), "socket": socket, "exports": exports });
    session.output.result(&json, || table.render(None))?;
    let id = &backup.id;
    let vm = &backup.vm;
    let at = local(backup.at_ms);
    session
        .output
        .note(&escape(&format!("serving backup {id} of VM {vm} ({at}); stop with Ctrl-C")));
    Ok(())
}

/// One read of an NBD client.
struct Request {
    disk: String,
    offset: u64,
    bytes: usize,
    reply: oneshot::Sender<Vec<u8>>,
}

/// Answers read requests. A failed read is retried once with a new reader, to survive a change of leader. If the backup
/// is damaged, only reads of the damaged part fail.
async fn answer<'a>(
    session: &Session<'_>,
    reader: Reader<'a>,
    reopen: impl AsyncFn() -> Result<Reader<'a>, Failure>,
    mut requests: mpsc::Receiver<Request>,
) {
    let mut reader = Some(reader);
    let mut cache = Cache::default();
    while let Some(request) = requests.recv().await {
        let mut attempt = async || {
            let mut current = match reader.take() {
                Some(current) => current,
                None => reopen().await?,
            };
            let data = cache.read(&mut current, &request).await?;
            reader = Some(current);
            Ok::<_, Failure>(data)
        };
        let result = match attempt().await {
            Err(_) => attempt().await,
            data => data,
        };
        match result {
            Ok(data) => drop(request.reply.send(data)),
            Err(failure) => session.output.warning(&failure.message),
        }
    }
}

/// The blocks most recently fetched to serve small reads, each with its disk and offset.
#[derive(Default)]
struct Cache(VecDeque<(String, u64, Vec<u8>)>);

impl Cache {
    async fn read(
        &mut self,
        reader: &mut Reader<'_>,
        request: &Request,
    ) -> Result<Vec<u8>, Failure> {
        let disk = &request.disk;
        let end = request.offset + request.bytes as u64;
        let start = request.offset / BLOCK_BYTES * BLOCK_BYTES;
        if end - start > BLOCK_BYTES {
            return fetch(reader, disk, request.offset..end).await;
        }
        let cached = self.0.iter().position(|(name, offset, _)| (name, *offset) == (disk, start));
        let block = match cached.and_then(|index| self.0.remove(index)) {
            Some((_, _, block)) => block,
            None => {
                let file = reader.backup.files.iter().find(|file| file.name == *disk);
                let block_end =
                    file.map_or(end, |it| it.bytes.min(start.saturating_add(BLOCK_BYTES)));
                fetch(reader, disk, start..block_end.max(end)).await?
            }
        };
        let data = block[(request.offset - start) as usize..][..request.bytes].to_vec();
        self.0.push_front((disk.clone(), start, block));
        self.0.truncate(CACHED_BLOCKS_MAX);
        Ok(data)
    }
}

async fn fetch(reader: &mut Reader<'_>, disk: &str, range: Range<u64>) -> Result<Vec<u8>, Failure> {
    let start = range.start;
    let mut data = vec![0; (range.end - range.start) as usize];
    let copy = |offset: u64, piece: &[u8]| {
        data[(offset - start) as usize..][..piece.len()].copy_from_slice(piece);
        Ok(())
    };
    reader.read(disk, range, copy).await?;
    Ok(data)
}

struct Disks {
    sizes: Vec<(String, u64)>,
    reads: mpsc::Sender<Request>,
}

impl bellwether_nbd::Exports for Disks {
    fn list(&self) -> Vec<(String, u64)> {
        self.sizes.clone()
    }

    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let (reply, data) = oneshot::channel();
        let request = Request { disk: export.to_owned(), offset, bytes: into.len(), reply };
        drop(self.reads.blocking_send(request));
        into.copy_from_slice(&data.blocking_recv().map_err(io::Error::other)?);
        Ok(())
    }
}

/// A listening socket whose file is removed on drop.
struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    fn bind(path: &Path) -> Result<Self, Failure> {
        // Set the umask, because other users could connect before a later `chmod`.
        let mask = rustix::process::umask(Mode::from_raw_mode(0o177));
        let bound = UnixListener::bind(path);
        rustix::process::umask(mask);
        Ok(Self { listener: bound.map_err(|error| unusable(path, &error))?, path: path.to_owned() })
    }

    async fn accept(&self, disks: Arc<Disks>) -> io::Result<Infallible> {
        loop {
            let stream = self.listener.accept().await?.0.into_std()?;
            stream.set_nonblocking(false)?;
            if Arc::strong_count(&disks) <= CONNECTIONS_MAX {
                let disks = Arc::clone(&disks);
                // A client that breaks the protocol loses only its own connection.
                std::thread::spawn(move || drop(bellwether_nbd::serve(stream, &*disks)));
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.path));
    }
}

fn unusable(socket: &Path, error: &io::Error) -> Failure {
    let socket = socket.display();
    match error.kind() {
        ErrorKind::AddrInUse => Failure::new(Exit::Conflict, format!("`{socket}` already exists"))
            .remedy("choose another --socket, or remove the file if nothing uses it"),
        _ => Failure::new(Exit::Refused, format!("cannot listen at `{socket}`: {error}")),
    }
}
