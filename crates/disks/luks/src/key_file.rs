//! The key file next to an encrypted file. Each function takes the path of the encrypted file.

use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_types::encryption::{is_encrypted, key_path};
use bellwether_types::hex;

use crate::header;
use crate::key::{KeyError, random};

const BYTES_MAX: u64 = 256;
const MODE: u32 = 0o600;

/// The content, which is empty if there is no key file.
pub fn read(disk: &Path) -> io::Result<Vec<u8>> {
    let path = key_path(disk);
    let read = || {
        let mut content = Vec::new();
        if fs::fresh_stat(&path)?.is_file() {
            fs::open(&path, Open::read())?.take(BYTES_MAX).read_to_end(&mut content)?;
        }
        io::Result::Ok(content)
    };
    // On NFS, a read fails if another host has just replaced the file.
    ignoring(ErrorKind::NotFound, read().or_else(|_| read()))
}

/// Stores a key durably. An existing key file is kept, because data may already depend on it.
pub fn create(disk: &Path, content: &[u8]) -> io::Result<()> {
    let (path, staged) = (key_path(disk), staged_path(disk)?);
    let mut file = fs::open(&staged, Open::write().create_new(MODE))?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    drop(file);
    let linked = written.and_then(|()| fs::hard_link(&staged, &path));
    let removed = fs::remove_file(&staged);
    ignoring(ErrorKind::AlreadyExists, linked).and(removed)?;
    fs::sync_parent(&path)
}

/// Gives `to` the key file of `from`, unless it has one.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    // A disk that was lost with its key file may have been created again, with a new key under the old ID.
    let replaced = key_path(to).with_extension("");
    let header = |path| fs::open(path, Open::read()).map(|file| header::first_sector(&file));
    if matches!((header(from), header(&replaced)), (Ok(a), Ok(b)) if header::have_other_keys(&a, &b))
    {
        let text = format!(
            "{} has another key; move it and its `.key` file away first",
            replaced.display()
        );
        return Err(io::Error::other(text));
    }
    match read(from)?.as_slice() {
        [] => Err(KeyError::Missing.into()),
        content => create(to, content),
    }
}

/// Stores the same key in another wrapping. A power failure leaves the old file or the new one.
pub fn replace(disk: &Path, content: &[u8]) -> io::Result<()> {
    let (staged, how) = (staged_path(disk)?, Open::write().create_new(MODE));
    fs::replace_durably(&key_path(disk), &staged, how, |file| file.write_all(content)).map(drop)
}

/// Removes the key file of a file that was deleted. A temporary file has none of its own.
pub fn remove(disk: &Path) -> io::Result<()> {
    let path = disk.with_added_extension("key");
    if !is_encrypted(disk) || path != key_path(disk) {
        return Ok(());
    }
    fs::refresh_name(&path);
    ignoring(ErrorKind::NotFound, fs::remove_file(path))
}

fn staged_path(disk: &Path) -> io::Result<PathBuf> {
    Ok(key_path(disk).with_added_extension(hex::encode(&random::<8>()?)))
}

fn ignoring<T: Default>(kind: ErrorKind, result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| if error.kind() == kind { Ok(T::default()) } else { Err(error) })
}
