//! The key of a joining member. It is kept beside the data directory while the cluster may have admitted it, because
//! only the same key can repeat a join whose reply was lost.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::parent;
use bellwether_pki::KeyAndCsr;

use crate::MemberError;
use crate::files::write_atomic;

pub(crate) struct JoinKey {
    pub key: KeyAndCsr,
    path: PathBuf,
    is_from_earlier_attempt: bool,
}

impl JoinKey {
    /// Reads the key that an earlier attempt has left, or generates and saves a new one.
    pub fn open(data_dir: &Path, name: &str) -> Result<Self, MemberError> {
        let mut file = OsString::from(".");
        file.push(data_dir.file_name().unwrap_or_default());
        file.push(".join-key");
        let path = parent(data_dir).join(file);
        match read_own(&path) {
            Ok(pem) => {
                let key =
                    KeyAndCsr::from_key_pem(&pem, name).map_err(|error| unusable(&path, &error))?;
                Ok(Self { key, path, is_from_earlier_attempt: true })
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = KeyAndCsr::generate(name).map_err(MemberError::pki("generate a key"))?;
                write_atomic(&path, key.key_pem().as_bytes(), 0o600)?;
                Ok(Self { key, path, is_from_earlier_attempt: false })
            }
            Err(error) => Err(unusable(&path, &error)),
        }
    }

    /// Removes the file, unless repeating the join may need it. `error` is why this attempt has failed, if it has.
    pub fn finish(self, error: Option<&MemberError>) {
        let is_needed = match error {
            None => false,
            // A local write that fails comes after the cluster has admitted the key.
            Some(MemberError::OutcomeUnknown { .. } | MemberError::Io { .. }) => true,
            Some(_) => self.is_from_earlier_attempt,
        };
        if !is_needed {
            // A leftover is as private as the data directory.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Reads a file, unless another user could have planted or read it.
fn read_own(path: &Path) -> std::io::Result<String> {
    use std::os::unix::fs::MetadataExt;

    let metadata = path.symlink_metadata()?;
    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    if !metadata.is_file() || !is_own || metadata.mode() & 0o077 != 0 {
        return Err(std::io::Error::other("it is not a private file of this user"));
    }
    std::fs::read_to_string(path)
}

fn unusable(path: &Path, cause: &dyn std::fmt::Display) -> MemberError {
    MemberError::Refused(format!(
        "cannot use {}, the key of an earlier attempt to join: {cause}; delete it, and join with a new token",
        path.display()
    ))
}
