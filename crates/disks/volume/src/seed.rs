//! The seed for cloud-init's NoCloud data source: a FAT12 file system with the label CIDATA.
//!
//! Its serial number is a checksum of the image. `fatfs` can panic on a damaged file system, so a seed is parsed only
//! if the checksum matches. A guest's write would invalidate the checksum, so VMs must get their seeds read-only.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read, Write};
use std::ops::Range;
use std::path::Path;

use bellwether_types::size::describe;
use bellwether_types::text::excerpt;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Context, Result, VolumeError};
use crate::part::Part;
use crate::source::Source;
use crate::space::writing_to;
use crate::target::Target;
use crate::{Progress, Report};

/// File names and contents.
pub type SeedFiles = BTreeMap<String, Vec<u8>>;

const LABEL: [u8; 11] = *b"CIDATA     ";
const FILES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
const CONTENT_BYTES_MAX: usize = 3 << 20;
/// With this cluster size, the largest seed is still FAT12.
const CLUSTER_BYTES: u32 = 2048;
/// The space that a seed needs besides its files' contents: the FATs, the root directory, and a partly used FAT cluster
/// for each file.
const OVERHEAD_BYTES: usize = 256 << 10;
/// `BS_VolID` in the boot sector.
const SERIAL: Range<usize> = 39..43;

/// Creates or replaces a cloud-init seed, and returns its size. Any file of the existing seed `copy_from` that is not
/// in `files` is carried over.
pub fn create_seed(
    target: &Target,
    files: SeedFiles,
    copy_from: Option<&Path>,
    report: Report,
) -> Result<u64> {
    let mut all = copy_from.map(read_seed).transpose()?.unwrap_or_default();
    all.extend(files);
    check_files(&all)?;
    let image = build(&all).context("build the seed", target.path())?;
    let bytes = image.len() as u64;
    writing_to(target.storage(), || {
        let part = Part::create(target)?;
        let mut writer = part.writer();
        writer.set_len(bytes)?;
        writer.write(0, &image)?;
        part.commit(|| report(Progress { bytes, total_bytes: bytes }))?;
        Ok(bytes)
    })
}

fn check_files(files: &SeedFiles) -> Result<()> {
    if files.len() > FILES_MAX || content_bytes(files) > CONTENT_BYTES_MAX {
        return Err(VolumeError::Invalid(format!(
            "a cloud-init seed holds at most {FILES_MAX} files and {}; shorten the user data",
            describe(CONTENT_BYTES_MAX as u64)
        )));
    }
    // FAT ignores case, so files whose names differ only in case would overwrite each other.
    let mut seen = BTreeSet::new();
    match files.keys().find(|name| !is_name(name) || !seen.insert(name.to_ascii_lowercase())) {
        None => Ok(()),
        Some(name) => Err(VolumeError::Invalid(format!(
            "`{}` cannot be a file name in a cloud-init seed; use up to {NAME_BYTES_MAX} letters, \
             digits, `-`, `_` and inner dots, and no names that differ only in case",
            excerpt(name)
        ))),
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.len() <= NAME_BYTES_MAX
        && name.split('.').all(|part| !part.is_empty() && part.bytes().all(is_allowed))
}

fn content_bytes(files: &SeedFiles) -> usize {
    files.values().map(Vec::len).sum()
}

const fn image_bytes(content_bytes: usize) -> usize {
    (content_bytes + OVERHEAD_BYTES).next_multiple_of(1 << 20)
}

fn build(files: &SeedFiles) -> io::Result<Vec<u8>> {
    let mut image = vec![0; image_bytes(content_bytes(files))];
    // `fatfs` writes the label to both the boot sector and the root directory.
    let options = FormatVolumeOptions::new().bytes_per_cluster(CLUSTER_BYTES).volume_label(LABEL);
    fatfs::format_volume(Cursor::new(&mut image[..]), options)?;
    let volume = FileSystem::new(Cursor::new(&mut image[..]), FsOptions::new())?;
    for (name, content) in files {
        let mut file = volume.root_dir().create_file(name)?;
        file.write_all(content)?;
        file.flush()?;
    }
    volume.unmount()?;
    let serial = checksum(&image);
    image[SERIAL].copy_from_slice(&serial);
    Ok(image)
}

fn checksum(image: &[u8]) -> [u8; 4] {
    let hash = xxh3_64(&image[..SERIAL.start]) ^ xxh3_64(&image[SERIAL.end..]);
    (hash as u32).to_le_bytes()
}

fn read_seed(path: &Path) -> Result<SeedFiles> {
    let source = Source::open(path)?;
    let sizes = image_bytes(0) as u64..=image_bytes(CONTENT_BYTES_MAX) as u64;
    let image =
        if sizes.contains(&source.bytes) { Some(source.read(0..source.bytes)?) } else { None };
    match image.filter(|image| image[SERIAL] == checksum(image)) {
        Some(image) => parse(image).context("read the seed", path),
        None => Err(VolumeError::Refused(format!(
            "`{}` is not a cloud-init seed that Bellwether wrote, or it has been changed since; \
             restore it from a backup",
            path.display()
        ))),
    }
}

fn parse(mut image: Vec<u8>) -> io::Result<SeedFiles> {
    let volume = FileSystem::new(Cursor::new(&mut image[..]), FsOptions::new())?;
    let mut files = SeedFiles::new();
    for entry in volume.root_dir().iter().take(FILES_MAX) {
        let entry = entry?;
        if entry.is_file() {
            let mut content = Vec::new();
            entry.to_file().take(CONTENT_BYTES_MAX as u64).read_to_end(&mut content)?;
            files.insert(entry.file_name(), content);
        }
    }
    Ok(files)
}
