//! Why an import or export failed, and what to do about it.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use bellwether_types::text::{excerpt, shell_word};

use crate::Format;

/// An error of an import or export. Its message follows "cannot import …: ".
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{}` cannot be opened: {source}", path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error("{step}: {source}")]
    Io { step: String, source: io::Error },
    #[error("a temporary file in `{}` cannot be written: {source}", directory.display())]
    Scratch { directory: PathBuf, source: io::Error },
    /// `is_transient` says whether another attempt may succeed.
    #[error("the download failed: {reason}")]
    Download { reason: String, is_transient: bool },
    #[error("the URL leads to {0}, which is a loopback or link-local address")]
    LocalAddress(std::net::IpAddr),
    #[error("the checksum of `{file}` is {actual}, but {expected} was expected")]
    Checksum { file: String, expected: String, actual: String },
    #[error("`{file}` is specified as {given}, but it {found}")]
    OtherFormat { file: String, given: Format, found: bellwether_image::Foreign },
    /// A file is invalid. `reason` is the rest of a sentence that begins with the file's name.
    #[error("`{}` {reason}", excerpt(file))]
    Invalid { file: String, reason: String },
    /// A file has the extension of a VM's description, but is something else. `reason` is as for `Invalid`.
    #[error("`{}` {reason}", excerpt(file))]
    NotAVm { file: String, reason: String },
    #[error("`{}` is incomplete: it ends after {bytes} bytes", excerpt(file))]
    Incomplete { file: String, bytes: u64 },
    #[error(
        "the server did not give the file's size, and nothing in the file shows whether it is complete"
    )]
    UnknownSize,
    #[error("`{file}` needs the {role} `{}`, which was not listed with --with", path.display())]
    Unlisted { file: String, role: &'static str, path: PathBuf },
    /// A file that the description of a VM names is not below any of the directories.
    #[error(
        "the file `{}` of the disk `{}` is not below {}",
        excerpt(file),
        excerpt(disk),
        listed(directories)
    )]
    DiskNotFound { disk: String, file: String, directories: Vec<PathBuf> },
    /// `sign` is a clause that says what shows it.
    #[error("the source VM may be running: {sign}")]
    SourceRuns { sign: String, remedy: &'static str },
    /// A file that the source should not have written since a warm copy is changed or gone.
    #[error(
        "the base of the disk `{}` has changed since the warm copy, as it does when a checkpoint or snapshot is \
         deleted",
        excerpt(disk)
    )]
    BaseChanged { disk: String },
    /// The QEMU of a running source cannot be used.
    #[error("{reason}")]
    Qemu { reason: String, remedy: &'static str },
    /// The copy can resume, from the new QEMU or from the files.
    #[error("the source's QEMU has exited, restarted or closed the connection")]
    QemuEnded,
    #[error("qemu-img is not installed")]
    NoQemuImg,
    #[error("qemu-img failed: {0}")]
    QemuImg(String),
    #[error("cancelled")]
    Cancelled,
}

/// Names directories, after the word "below".
pub(crate) fn listed(directories: &[PathBuf]) -> String {
    if directories.is_empty() {
        return "any given directory".into();
    }
    Vec::from_iter(directories.iter().map(|it| format!("`{}`", it.display()))).join(" or ")
}

impl Error {
    pub(crate) fn invalid(file: &str, reason: impl Into<String>) -> Self {
        Self::Invalid { file: file.to_owned(), reason: reason.into() }
    }

    /// Returns a function for `map_err` that adds `step` to an I/O error. A step is worded like "reading the image".
    pub(crate) fn during(step: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { step: step.to_owned(), source }
    }

    pub fn remedy(&self) -> Option<String> {
        const TMPDIR: &str = "set TMPDIR to a writable directory with enough free space";
        Some(match self {
            Self::Scratch { .. } => TMPDIR.into(),
            Self::QemuImg(stderr) if stderr.contains("No space left") => TMPDIR.into(),
            Self::QemuImg(_) => "check the image and its format with `qemu-img check`".into(),
            Self::NoQemuImg => "install it; on Debian, `apt-get install qemu-utils`".into(),
            Self::Download { .. } => {
                "check the URL and the proxy settings (https_proxy, no_proxy), and try again".into()
            }
            Self::LocalAddress(_) => {
                "use another server, or add the address to `download_allow` in the node's agent.toml".into()
            }
            Self::Checksum { .. } => {
                "download the file again, and check that the checksum is for this file as published"
                    .into()
            }
            Self::Io { source, .. } if source.kind() == ErrorKind::UnexpectedEof => {
                "the file is incomplete; download or copy it again".into()
            }
            Self::Incomplete { .. } => "download or copy it again".into(),
            Self::UnknownSize => {
                "give its --checksum, or download it first and import the file".into()
            }
            Self::OtherFormat { .. } => "give its actual format with --format".into(),
            Self::Unlisted { path, .. } => format!(
                "if that file belongs to this image, add `--with {}`; its contents become part of the disk",
                shell_word(path)
            ),
            Self::DiskNotFound { .. } => {
                "give the directory that holds it with --disk-dir (symbolic links below a directory are not followed)".into()
            }
            Self::BaseChanged { .. } => {
                "if it is still the right disk, add --compare, which reads all of it".into()
            }
            Self::SourceRuns { remedy, .. } | Self::Qemu { remedy, .. } => (*remedy).into(),
            Self::QemuEnded => "repeat the command to resume the copy".into(),
            _ => return None,
        })
    }
}
