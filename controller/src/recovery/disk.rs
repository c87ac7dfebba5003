//! `bellwether-controller disk`: opens and repairs an encrypted disk without a cluster.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bellwether_broker::fs::{Open, replace_durably};
use bellwether_core::access::auth::Secret;
use bellwether_input::read_text;
use bellwether_luks::{Codec, DiskKey, KeyError, key_file};
use bellwether_types::encryption::{KeyId, disk_bytes};
use clap::{Args, Subcommand};

use super::file;

const PART_BYTES: usize = 1 << 20;

#[derive(Subcommand)]
pub enum DiskCommand {
    /// Print a disk's LUKS passphrase, without a line break.
    #[command(after_help = "Example:\n  \
        (umask 077; bellwether-controller disk key DISK.luks --recovery-key-file recovery.key > disk.key)")]
    Key(Disk),
    /// Write an encrypted copy without holes, for qemu-img or cryptsetup.
    ///
    /// The holes in a disk's file are zeros to its guest, but other programs read them as random data. The copy has
    /// the same passphrase, and takes the disk's full size. Stop the VM first.
    #[command(after_help = "Example:\n  \
        bellwether-controller disk copy DISK.luks --key-file disk.key --to full.luks")]
    Copy {
        #[command(flatten)]
        disk: Disk,
        /// The file to create.
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
    /// Write a damaged LUKS header again. The data is not touched.
    ///
    /// With both keys, this also replaces a lost or damaged key file.
    #[command(after_help = "Example:\n  \
        bellwether-controller disk repair DISK.luks --recovery-key-file recovery.key")]
    Repair(Disk),
}

#[derive(Args)]
pub struct Disk {
    /// The encrypted file, under its original name.
    file: PathBuf,
    /// A file with the cluster's recovery key, which opens the `.key` file next to the disk.
    #[arg(long, value_name = "FILE", required_unless_present = "key_file")]
    recovery_key_file: Option<PathBuf>,
    /// The file that `bell disk export-key` wrote.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl DiskCommand {
    pub fn run(&self) -> anyhow::Result<()> {
        let (Self::Key(disk) | Self::Copy { disk, .. } | Self::Repair(disk)) = self;
        let output = disk.key().and_then(|key| {
            key.add_to_keyring();
            match self {
                Self::Key(_) => Ok(key.passphrase()),
                Self::Copy { to, .. } => disk.copy(to),
                Self::Repair(_) => disk.repair(&key),
            }
        });
        let output = output.with_context(|| format!("disk {}", disk.file.display()))?;
        Ok(write!(std::io::stdout(), "{output}")?)
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    read_text(path).with_context(|| format!("read {}", path.display()))
}

impl Disk {
    fn recovery_key(&self) -> anyhow::Result<Option<Secret>> {
        self.recovery_key_file.as_ref().map(|path| Ok(file::parse_key(&read(path)?)?)).transpose()
    }

    fn key(&self) -> anyhow::Result<DiskKey> {
        let id = KeyId::of(&self.file)
            .context("its name does not end in `.KEY_ID.luks`; give it its original name")?;
        ensure!(self.file.metadata()?.is_file(), "it is not a regular file");
        if let Some(path) = &self.key_file {
            let key = DiskKey::parse(read(path)?.trim())?;
            ensure!(key.id() == id, "{} has the key of another disk", path.display());
            return Ok(key);
        }
        let recovery_key = self.recovery_key()?.context("give --recovery-key-file")?;
        match DiskKey::from_wrapped(id, &key_file::read(&self.file)?, &recovery_key.0) {
            Err(KeyError::OtherRecoveryKey) => {
                bail!("it needs another recovery key; give the cluster's newest one")
            }
            opened => Ok(opened?),
        }
    }

    fn copy(&self, to: &Path) -> anyhow::Result<String> {
        ensure!(
            to.symlink_metadata().is_err(),
            "{} already exists; choose another name",
            to.display()
        );
        let is_restoring = self.file.with_added_extension("restoring").exists();
        ensure!(!is_restoring, "its instant restore is not complete; use `bell backup export`");
        let source = File::open(&self.file)?;
        let (codec, before) = (Codec::open(&self.file, &source)?, source.metadata()?);
        let bytes = disk_bytes(&self.file, before.len());
        let fill = |copy: &mut File| {
            let mut buffer = vec![0; PART_BYTES];
            for offset in (0..bytes).step_by(PART_BYTES) {
                let part = &mut buffer[..(bytes - offset).min(PART_BYTES as u64) as usize];
                codec.content(&source).read_exact_at(part, offset)?;
                codec.content(copy).write_all_at(part, offset)?;
            }
            if source.metadata()?.modified()? != before.modified()? {
                return Err(std::io::Error::other("the disk changed meanwhile; stop its VM"));
            }
            codec.write_header(copy)
        };
        let staged = to.with_added_extension(format!("{}.part", std::process::id()));
        replace_durably(to, &staged, Open::write().create_new(0o600), fill)
            .with_context(|| format!("copy it to {}", to.display()))?;
        Ok(format!("Wrote {}.\n", to.display()))
    }

    fn repair(&self, key: &DiskKey) -> anyhow::Result<String> {
        let (file, mut done) =
            (File::options().read(true).write(true).open(&self.file)?, String::new());
        ensure!(
            !key.is_foreign_to(&file),
            "it was encrypted with another key; put back its own name and key file"
        );
        if Codec::open(&self.file, &file).is_err() {
            Codec::of(&self.file)?.write_header(&file)?;
            file.sync_all()?;
            done.push_str("The header was written again.\n");
        }
        if let Some(Secret(recovery_key)) = &self.recovery_key()?
            && DiskKey::from_wrapped(key.id(), &key_file::read(&self.file)?, recovery_key).is_err()
        {
            key_file::replace(&self.file, &key.wrap(recovery_key)?)?;
            done.push_str("The key file was written again.\n");
        }
        Ok(if done.is_empty() {
            "The header is intact; nothing was changed.\n".into()
        } else {
            done
        })
    }
}
