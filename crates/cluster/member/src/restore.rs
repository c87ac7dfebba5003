//! Creates the data directory of a controller from the files of a backup.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path};
use std::time::SystemTime;

use bellwether_broker::fs::parent;
use bellwether_pki::{Ca, Identity, KeyAndCsr, Role, Validity, VerifiedCsr};

use crate::files::{StagedDir, check_data_dir_free, create_private_dir, write_atomic};
use crate::init::absolute;
use crate::{CERTIFICATE_DAYS, MemberConfig, MemberError, open_member};

/// Creates a controller's data directory from a backup. Writes `files` at their relative paths, and issues a new
/// identity with the CA found among them. `fill` adds the database. The directory appears complete or not at all. If it
/// already exists, it must be empty, and it keeps its owner.
pub fn restore_controller<'a, E: From<MemberError>>(
    data_dir: &Path,
    config: &MemberConfig,
    files: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    fill: impl FnOnce(&Path) -> Result<(), E>,
) -> Result<(), E> {
    let data_dir = absolute(data_dir)?;
    check_data_dir_free(&data_dir)?;
    let existing = std::fs::metadata(&data_dir).ok();
    let staged = StagedDir::new(&data_dir)?;
    for (name, bytes) in files {
        if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(MemberError::Refused(format!("`{name}` is not a plain file name")).into());
        }
        let path = staged.path().join(name);
        create_private_dir(parent(&path))?;
        write_atomic(&path, bytes, 0o600)?;
    }
    issue_identity(staged.path(), config)?;
    config.save(staged.path())?;
    open_member(staged.path())?;
    fill(staged.path())?;
    if let Some(existing) = existing {
        chown_all(staged.path(), existing.uid(), existing.gid())
            .map_err(|source| MemberError::io("set the owner of", &data_dir, source))?;
    }
    Ok(staged.publish()?)
}

fn issue_identity(dir: &Path, config: &MemberConfig) -> Result<(), MemberError> {
    let ca = Ca::load(dir).map_err(MemberError::pki("read the cluster's CA"))?;
    let key = KeyAndCsr::generate(&config.name).map_err(MemberError::pki("generate a key"))?;
    let request = VerifiedCsr::parse(key.csr_pem()).map_err(MemberError::pki("generate a key"))?;
    let (id, name) = (config.id.0, config.name.clone());
    let identity = Identity { cluster: ca.cluster(), role: Role::Controller, id, name };
    let certificate = ca
        .issue(&identity, &request, Validity::days(SystemTime::now(), CERTIFICATE_DAYS))
        .map_err(MemberError::pki("issue a certificate"))?;
    write_atomic(&dir.join("key.pem"), key.key_pem().as_bytes(), 0o600)?;
    write_atomic(&dir.join("cert.pem"), certificate.pem().as_bytes(), 0o644)
}

fn chown_all(path: &Path, uid: u32, gid: u32) -> std::io::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            chown_all(&entry?.path(), uid, gid)?;
        }
    }
    chown(path, Some(uid), Some(gid))
}
