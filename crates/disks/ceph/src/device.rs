//! Block devices: what they hold, and the label by which an OSD's device is recognised under any name.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, major, minor};
use uuid::Uuid;

use crate::host::{command, run};
use crate::{Context, Error, Result};

pub const BYTES_MIN: u64 = 5 << 30;
const LABEL_BYTES: usize = 4096;
/// The first line of our label. BlueStore's label replaces it. In both, the second line is the OSD's UUID.
const RESERVED: &str = "bellwether ceph disk";
const BLUESTORE: &str = "bluestore block device";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Label {
    pub osd: Uuid,
    pub is_bluestore: bool,
}

impl Label {
    fn parse(block: &[u8]) -> Option<Self> {
        let mut lines = block.split(|byte| *byte == b'\n');
        let kind =
            str::from_utf8(lines.next()?).ok().filter(|it| [RESERVED, BLUESTORE].contains(it))?;
        Some(Self {
            osd: Uuid::try_parse_ascii(lines.next()?).ok()?,
            is_bluestore: kind == BLUESTORE,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Device {
    /// The path without symbolic links.
    pub path: PathBuf,
    sysfs: PathBuf,
}

impl Device {
    pub fn at(path: &Path) -> Result<Self> {
        let found = fs::metadata(path)
            .ok()
            .filter(|it| path.is_absolute() && it.file_type().is_block_device());
        let number = found
            .map(|it| it.rdev())
            .ok_or_else(|| Error::NotBlockDevice { path: path.to_owned() })?;
        let sysfs = format!("/sys/dev/block/{}:{}", major(number), minor(number));
        Ok(Self {
            path: fs::canonicalize(path).context("find", path)?,
            sysfs: fs::canonicalize(sysfs).context("find", path)?,
        })
    }

    /// The devices that are large enough, except those on which another is built, such as the paths of a multipath
    /// device.
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir("/sys/class/block").into_iter().flatten().flatten();
        let devices = entries.flat_map(|it| Self::at(&Path::new("/dev").join(it.file_name())));
        let is_held = |it: &Self| {
            fs::read_dir(it.sysfs.join("holders")).is_ok_and(|mut all| all.next().is_some())
        };
        let mut all = Vec::from_iter(devices.filter(|it| it.bytes() >= BYTES_MIN && !is_held(it)));
        all.sort_by(|a, b| a.path.cmp(&b.path));
        all
    }

    fn attribute(&self, name: &str) -> String {
        fs::read_to_string(self.sysfs.join(name)).unwrap_or_default().trim().to_owned()
    }

    pub fn bytes(&self) -> u64 {
        self.attribute("size").parse().unwrap_or(0) * 512
    }

    pub fn model(&self) -> String {
        self.attribute("device/model")
    }

    /// Whether this is the other device, one of its partitions, or the disk that it is a partition of.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.sysfs.starts_with(&other.sysfs) || other.sysfs.starts_with(&self.sysfs)
    }

    pub fn label(&self) -> Result<Option<Label>> {
        let mut block = [0; LABEL_BYTES];
        File::open(&self.path)
            .and_then(|it| it.read_exact_at(&mut block, 0))
            .context("read", &self.path)?;
        Ok(Label::parse(&block))
    }

    /// The kernel refuses this while the device or a partition of it is mounted, in any namespace.
    fn open_exclusively(&self, writes: bool) -> Result<File> {
        let exclusive = OFlags::EXCL.bits().cast_signed();
        match File::options().read(true).write(writes).custom_flags(exclusive).open(&self.path) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                Err(Error::DeviceInUse { path: self.path.clone() })
            }
            opened => opened.context("open", &self.path),
        }
    }

    /// Refuses a device that cannot become an OSD even if it is erased.
    pub fn check_usable(&self) -> Result<()> {
        if self.bytes() < BYTES_MIN {
            return Err(Error::DeviceTooSmall { path: self.path.clone(), bytes: self.bytes() });
        }
        if self.attribute("ro") == "1" {
            return Err(Error::DeviceReadOnly { path: self.path.clone() });
        }
        self.open_exclusively(false).map(drop)
    }

    /// The types of its file systems, partition tables and other signatures.
    pub fn signatures(&self) -> Result<Vec<String>> {
        let listed = run(command("wipefs")
            .args(["--no-act", "--noheadings", "--output=TYPE"])
            .arg(&self.path))?;
        let mut all = Vec::from_iter(listed.split_whitespace().map(str::to_owned));
        all.extend(self.label()?.filter(|it| it.is_bluestore).map(|_| "ceph_bluestore".into()));
        all.sort();
        all.dedup();
        Ok(all)
    }

    pub(crate) fn erase_signatures(&self) -> Result<()> {
        run(command("wipefs").arg("--all").arg(&self.path)).map(drop)
    }

    /// Overwrites the first block with our label, or with zeros.
    pub fn write_label(&self, osd: Option<Uuid>) -> Result<()> {
        let mut block =
            osd.map(|osd| format!("{RESERVED}\n{osd}\n")).unwrap_or_default().into_bytes();
        block.resize(LABEL_BYTES, 0);
        let file = self.open_exclusively(true)?;
        file.write_all_at(&block, 0).and_then(|()| file.sync_all()).context("write", &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_label_and_that_of_bluestore_name_an_osd() {
        let osd = Uuid::new_v4();
        let parse = |kind| Label::parse(format!("{kind}\n{osd}\n\0\0").as_bytes());
        assert_eq!(parse(RESERVED), Some(Label { osd, is_bluestore: false }));
        assert_eq!(parse(BLUESTORE), Some(Label { osd, is_bluestore: true }));
        assert_eq!(parse("other"), None);
        assert_eq!(Label::parse(&[0; LABEL_BYTES]), None);
    }
}
