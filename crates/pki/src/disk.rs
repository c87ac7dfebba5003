//! Stores certificates and keys on disk. Each file is written atomically, and keys are readable only by their
//! owner.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use bellwether_broker::fs::{Open, replace_durably, sync_dir};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use zeroize::Zeroizing;

use crate::files::FilesError;
use crate::identity::PeerError;

pub(crate) const CA_CERT: &str = "ca.pem";
pub(crate) const CA_KEY: &str = "ca-key.pem";
pub(crate) const CERT: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";
pub(crate) const ROTATION: &str = "rotation.pem";

/// The size limit for reading, larger than any of our files. A device or a log file given by mistake must not fill the
/// memory.
const FILE_LEN_MAX: u64 = 64 * 1024;

/// Creates the directory with mode 0700. An existing directory keeps its mode, which an administrator may have chosen.
/// The key files are protected by their own modes.
pub(crate) fn ensure_dir(dir: &Path) -> Result<(), FilesError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|source| FilesError::io("create the directory", dir, source))
}

pub(crate) fn exists(dir: &Path, name: &str) -> bool {
    dir.join(name).symlink_metadata().is_ok()
}

/// Reads a file that need not be private.
pub(crate) fn read_text(dir: &Path, name: &'static str) -> Result<String, FilesError> {
    let (file, _) = open(dir, name)?;
    Ok(std::mem::take(&mut *read_bounded(dir, name, file)?))
}

/// Reads a key, and refuses it if the file is accessible to anyone but its owner.
pub(crate) fn read_secret(dir: &Path, name: &'static str) -> Result<Zeroizing<String>, FilesError> {
    let (file, mode) = open(dir, name)?;
    if mode & 0o077 != 0 {
        return Err(FilesError::Permissions { path: dir.join(name), mode: mode & 0o777 });
    }
    read_bounded(dir, name, file)
}

fn open(dir: &Path, name: &str) -> Result<(File, u32), FilesError> {
    let path = dir.join(name);
    let file = File::open(&path).map_err(|source| match source.kind() {
        ErrorKind::NotFound => FilesError::Missing { path: path.clone() },
        _ => FilesError::io("open", &path, source),
    })?;
    // Examine the open file, because the path may name another file by now.
    let meta = file.metadata().map_err(|source| FilesError::io("examine", &path, source))?;
    Ok((file, meta.mode()))
}

fn read_bounded(dir: &Path, name: &str, file: File) -> Result<Zeroizing<String>, FilesError> {
    let path = dir.join(name);
    // Allocate up front, because growing the buffer would leave copies of a key in memory.
    let mut text = Zeroizing::new(String::with_capacity(8 * 1024));
    file.take(FILE_LEN_MAX + 1)
        .read_to_string(&mut text)
        .map_err(|source| FilesError::io("read", &path, source))?;
    if text.len() as u64 > FILE_LEN_MAX {
        return Err(FilesError::TooLong { path });
    }
    Ok(text)
}

/// Refuses to replace a file by one with other contents.
pub(crate) fn refuse_other(
    dir: &Path,
    name: &'static str,
    contents: &str,
) -> Result<(), FilesError> {
    match read_text(dir, name) {
        Err(FilesError::Missing { .. }) => Ok(()),
        Ok(there) if there.trim() == contents.trim() => Ok(()),
        Ok(_) => Err(FilesError::AlreadyThere { path: dir.join(name) }),
        Err(other) => Err(other),
    }
}

pub(crate) fn write_public(dir: &Path, name: &str, contents: &str) -> Result<(), FilesError> {
    write_atomic(dir, name, contents.as_bytes(), 0o644)
}

pub(crate) fn write_secret(dir: &Path, name: &str, contents: &str) -> Result<(), FilesError> {
    write_atomic(dir, name, contents.as_bytes(), 0o600)
}

pub(crate) fn remove(dir: &Path, name: &str) -> Result<(), FilesError> {
    let path = dir.join(name);
    std::fs::remove_file(&path).map_err(|source| FilesError::io("remove", &path, source))?;
    sync_dir(dir).map_err(|source| FilesError::io("sync the directory", dir, source))
}

/// Locks the directory until the result is dropped, because several commands may renew one identity at once.
pub(crate) fn lock(dir: &Path) -> Result<File, FilesError> {
    let locked = File::open(dir).and_then(|file| file.lock().map(|()| file));
    locked.map_err(|source| FilesError::io("lock", dir, source))
}

fn write_atomic(dir: &Path, name: &str, contents: &[u8], mode: u32) -> Result<(), FilesError> {
    let target = dir.join(name);
    // Use a fixed temporary name. Crashes then leave at most one such file, which the next attempt removes.
    let tmp = dir.join(format!(".{name}.tmp"));
    if let Err(source) = std::fs::remove_file(&tmp)
        && source.kind() != ErrorKind::NotFound
    {
        return Err(FilesError::io("remove", &tmp, source));
    }
    let written = replace_durably(&target, &tmp, Open::write().create_new(mode), |file| {
        // Set the mode regardless of the umask, because root also writes these files for a service's user.
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(contents)
    });
    written.map(drop).map_err(|source| FilesError::io("write", &target, source))
}

/// Parses a PEM text that holds exactly one certificate.
pub(crate) fn one_certificate(pem: &str) -> Result<CertificateDer<'static>, PeerError> {
    let mut certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
    match (certificates.next(), certificates.next()) {
        (Some(Ok(certificate)), None) => Ok(certificate),
        (None, _) => Err(PeerError::NoCertificate),
        _ => Err(PeerError::Malformed),
    }
}

/// Encodes a certificate as RFC 7468 specifies: base64 in lines of 64 characters.
pub(crate) fn certificate_to_pem(certificate: &CertificateDer<'_>) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem.push_str("-----END CERTIFICATE-----\n");
    pem
}
