//! The key files on storages: the `HostKeys` service, and the keys for data movers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_broker::fs;
use bellwether_luks::{DiskKey, key_file};
use bellwether_mover::keys::Need;
use bellwether_proto::v1;
use bellwether_proto::v1::host_keys_server::HostKeys;
use bellwether_types::encryption::{is_encrypted, key_path};
use bellwether_volume::{self as volume, Context, if_found};
use tonic::{Request, Response, Status};

use super::{Answered, FileRef, FilesService, Lane, Storage, done};

/// The directories of a storage that can hold key files, and how many levels each has.
const DIRECTORIES: [(&str, u32); 4] =
    [("disks", 1), ("nvram", 1), ("snapshots", 1), ("replicas", 3)];

impl FilesService {
    pub(crate) async fn key_for(&self, need: Need) -> Result<Option<DiskKey>, Status> {
        let keys = Arc::clone(&self.keys);
        let load = async |path: PathBuf, keys: Arc<super::Keys>| {
            let file = v1::FileRef { storage: None, path: path.display().to_string() };
            self.on_file_briefly(FileRef::parse(Some(file))?, move |_, _| keys.load(&path)).await
        };
        match need {
            Need::Read(path) => load(path, keys).await,
            Need::Optional(path) => Ok(load(path, keys).await.unwrap_or_default()),
            Need::Write(file) => {
                self.on_file_briefly(FileRef::parse(Some(file))?, move |it, _| {
                    keys.provide(it, None)
                })
                .await
            }
        }
    }
}

#[tonic::async_trait]
impl HostKeys for FilesService {
    async fn list_key_files(&self, request: Request<v1::StorageRef>) -> Answered<v1::KeyFiles> {
        let storage = Storage::parse(request.into_inner())?;
        let root = storage.path.clone();
        self.check_mounted(storage).await?;
        let files = self.threads.run(Lane::Work(Some(root.clone())), move |_| list(&root)).await?;
        Ok(Response::new(v1::KeyFiles { files }))
    }

    async fn replace_key_file(&self, request: Request<v1::KeyFile>) -> Answered<v1::Done> {
        let v1::KeyFile { path, content } = request.into_inner();
        let file = FileRef::parse(Some(v1::FileRef { storage: None, path }))?;
        let replaced = self.on_file_briefly(file, move |target, _| {
            let path = target.path();
            if !is_encrypted(path)
                || key_file::read(path).context("read the key of", path)?.is_empty()
            {
                return Ok(());
            }
            key_file::replace(path, &content).context("store the key of", path)
        });
        replaced.await.map(done)
    }
}

fn list(root: &Path) -> volume::Result<Vec<v1::KeyFile>> {
    let (mut disks, mut files) = (BTreeSet::new(), Vec::new());
    for (name, levels) in DIRECTORIES {
        find(&root.join(name), levels, &mut disks)?;
    }
    for disk in disks {
        let content = key_file::read(&disk).context("read the key of", &disk)?;
        // The disk may have been deleted since the listing.
        if !content.is_empty() || fs::fresh_stat(&disk).is_ok() {
            files.push(v1::KeyFile { path: disk.display().to_string(), content });
        }
    }
    Ok(files)
}

/// Finds the encrypted files, including those of which only the key file exists so far.
fn find(directory: &Path, levels: u32, disks: &mut BTreeSet<PathBuf>) -> volume::Result<()> {
    fs::refresh_name(directory.join("0"));
    for entry in if_found(fs::read_dir(directory).context("list", directory))?.unwrap_or_default() {
        let path = directory.join(entry.name);
        if entry.is_dir && levels > 1 {
            find(&path, levels - 1, disks)?;
        }
        let disk = [path.with_extension(""), path].into_iter().find(|it| is_encrypted(it));
        disks.extend(disk.map(|it| key_path(&it).with_extension("")));
    }
    Ok(())
}
