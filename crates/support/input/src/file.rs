//! Finds a file and reads it, up to a size limit.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use crate::decode::decode;

/// The size limit of every file that users write.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file or a pipe as text with LF line endings and without a byte order mark.
///
/// A file over [`FILE_BYTES_MAX`] fails with [`ErrorKind::FileTooLarge`], and one that is not text with
/// [`ErrorKind::InvalidData`].
pub fn read_text(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    if file.metadata()?.is_dir() {
        return Err(io::Error::new(ErrorKind::IsADirectory, "it is a directory; give a file"));
    }
    // Pipes and devices report a length of 0, so only the read itself can enforce the size limit.
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let reason = format!(
            "it is larger than the limit of {} MiB ({FILE_BYTES_MAX} bytes); check that it is the \
             right file",
            FILE_BYTES_MAX >> 20
        );
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    decode(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}

/// Whether the path has this extension, in any letter case.
pub fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own.eq_ignore_ascii_case(extension))
}

/// Finds a file that a program looks up by name, whatever the letter case of its extension.
///
/// Returns `path` unchanged if it exists, or if no file matches in any letter case. Without this function, an optional
/// file named `n2.TOML` would be ignored silently.
pub fn locate(path: &Path) -> PathBuf {
    let in_other_case = || {
        let extension = path.extension()?.to_str()?;
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let entries = std::fs::read_dir(directory.unwrap_or(Path::new("."))).ok()?;
        entries
            .filter_map(|entry| Some(path.with_file_name(entry.ok()?.file_name())))
            .filter(|other| other.file_stem() == path.file_stem())
            .filter(|other| has_extension(other, extension))
            .min()
    };
    match path.try_exists() {
        Ok(false) => in_other_case().unwrap_or_else(|| path.to_owned()),
        Ok(true) | Err(_) => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn the_size_limit_applies_to_files_and_devices() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, vec![b'#'; 1 << 20]).unwrap();
        assert_eq!(read_text(file.path()).unwrap().len(), 1 << 20);
        std::fs::write(&file, vec![b'#'; (1 << 20) + 1]).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let error = read_text(path).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::FileTooLarge);
            assert!(error.to_string().contains("limit of 1 MiB"), "{error}");
        }
    }

    #[test]
    fn a_directory_and_a_missing_file_give_different_errors() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_text(directory.path()).unwrap_err().kind(), ErrorKind::IsADirectory);
        let missing = directory.path().join("missing");
        assert_eq!(read_text(&missing).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_pipe_is_read() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"nodes 3\r\n").unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/proc/self/fd/{}", reader.as_raw_fd()));
        assert_eq!(read_text(&path).unwrap(), "nodes 3\n");
    }

    #[test]
    fn file_lookup_ignores_the_case_of_the_extension_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["n1.TOML", "n2.TOML", "n2.toml", "N3.toml", "n3.toml.bak"] {
            std::fs::write(path(name), "").unwrap();
        }
        assert_eq!(locate(&path("n1.toml")), path("n1.TOML"));
        assert_eq!(locate(&path("n2.toml")), path("n2.toml"));
        assert_eq!(locate(&path("n3.toml")), path("n3.toml"));
    }
}
