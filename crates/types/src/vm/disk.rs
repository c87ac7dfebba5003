//! Virtual disks.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::DiskBus;
use crate::size::mib_per_s;
use crate::states::lowercase_names;
use crate::text::excerpt;

/// The longest serial number of a disk (virtio 1.2, 5.2.6.1).
pub const SERIAL_LEN_MAX: usize = 20;
/// The default burst size of a rate limit: an idle disk saves up at most this many milliseconds' worth of its rate.
pub const BURST_MS: u32 = 1000;

/// The format of a disk image. It must be specified, and is never probed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskFormat {
    /// A plain image: the guest's sector n is at byte offset 512 × n of the file.
    Raw,
    /// QEMU's format, for read-only disks.
    Qcow2,
}

/// The policy for a failed storage request: the storage is full, has an I/O error, or has revoked the lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskErrorPolicy {
    /// The VM pauses before its guest sees the error. The request is retried when the VM is resumed.
    #[default]
    Stop,
    /// The guest gets an I/O error.
    Report,
}

/// The handling of the guest's discard (TRIM) requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Discard {
    /// The space is freed on the storage.
    #[default]
    Unmap,
    /// The requests are ignored, and the space stays allocated.
    Ignore,
}

/// Whether the host caches the disk's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskCache {
    /// Direct I/O. The guest has its own cache, and a save or a migration has no dirty host pages to flush.
    #[default]
    None,
    /// The host's page cache is used.
    Host,
}

lowercase_names!(DiskFormat { Raw => "raw", Qcow2 => "qcow2" });
lowercase_names!(DiskErrorPolicy { Stop => "stop", Report => "report" });
lowercase_names!(DiskCache { None => "none", Host => "host" });
lowercase_names!(Discard { Unmap => "unmap", Ignore => "ignore" });

/// The rate limits of a disk, in MiB and in requests per second; 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskLimits {
    pub mib_s: u32,
    pub iops: u32,
    /// The burst size: an idle disk saves up at most this many milliseconds' worth of its rate. 0 means [`BURST_MS`].
    pub burst_ms: u32,
}

/// The optional settings of a disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskOptions {
    /// The serial number that the guest sees. If empty, it is derived from the disk's position.
    pub serial: String,
    pub on_error: DiskErrorPolicy,
    pub discard: Discard,
    pub limits: DiskLimits,
    pub cache: DiskCache,
    /// The disk's slot, from 0. `None` means its position in the specification. With explicit slots, removing a disk
    /// does not move the others.
    pub slot: Option<u8>,
    pub bus: DiskBus,
}

/// One virtual disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "DiskRecord", into = "DiskRecord")]
pub struct DiskSpec {
    /// Absolute path of the image, the same on every node that may run the VM.
    pub path: PathBuf,
    pub format: DiskFormat,
    pub read_only: bool,
    pub options: DiskOptions,
}

impl DiskSpec {
    /// A writable raw disk.
    pub fn raw(path: impl Into<PathBuf>) -> Self {
        let (format, options) = (DiskFormat::Raw, DiskOptions::default());
        Self { path: path.into(), format, read_only: false, options }
    }

    /// Checks the disk's own settings, without regard to the VM or a host.
    pub fn check(&self) -> Result<(), &'static str> {
        match (self.format, self.read_only) {
            (DiskFormat::Qcow2, false) => Err(READ_ONLY_FORMAT),
            _ => Ok(()),
        }
    }

    /// Checks that the disk suits its bus.
    pub(super) fn check_bus(&self) -> Result<(), &'static str> {
        match (self.options.bus, self.format, self.read_only) {
            (DiskBus::Cdrom, DiskFormat::Raw, true) | (DiskBus::Nvram, _, false) => Ok(()),
            (DiskBus::Cdrom, ..) => Err("a CD is a read-only ISO image; give format=raw,readonly"),
            (DiskBus::Nvram, ..) => Err("an NVRAM disk is written to; omit readonly"),
            (DiskBus::Virtio | DiskBus::Sata, ..) => Ok(()),
        }
    }

    /// The serial number that the guest sees, if the disk is at position `index`.
    pub fn serial_at(&self, index: usize) -> String {
        match self.options.serial.as_str() {
            "" => format!("bellwether-disk{index}"),
            serial => serial.to_owned(),
        }
    }

    /// The disk's slot, given that the disk is at position `index` in the specification.
    pub fn slot_at(&self, index: usize) -> usize {
        self.options.slot.map_or(index, usize::from)
    }

    /// Stores the serial number and slot that the disk has at position `index`, so that they stay the same when other
    /// disks are added or removed.
    pub fn named_at(mut self, index: usize) -> Self {
        self.options.serial = self.serial_at(index);
        self.options.slot = u8::try_from(self.slot_at(index)).ok();
        self
    }
}

/// The serde form that the first release published. Replicated data no longer uses it.
#[derive(Clone, Serialize, Deserialize)]
struct DiskRecord {
    path: PathBuf,
    format: DiskFormat,
    access: Access,
}

/// Takes the place of the original field `read_only: bool` without breaking old data: the first two variants have the
/// same encoding as `false` and `true`. Options that are added later need a new variant.
#[derive(Clone, Serialize, Deserialize)]
enum Access {
    ReadWrite,
    ReadOnly,
    Special {
        read_only: bool,
        options: FirstOptions,
    },
    /// A disk with the options of the variant `Special`, and also a slot and a cache mode.
    More {
        read_only: bool,
        options: FirstOptions,
        slot: Option<u8>,
        cache: DiskCache,
    },
    /// Like `More`, for a disk on a bus other than virtio.
    OnBus {
        read_only: bool,
        options: FirstOptions,
        slot: Option<u8>,
        cache: DiskCache,
        bus: DiskBus,
    },
}

/// The first disk options that were added, as `Access::Special` stores them. Options that were added later are separate
/// fields of the later variants of `Access`.
#[derive(Clone, Serialize, Deserialize)]
struct FirstOptions {
    serial: String,
    on_error: DiskErrorPolicy,
    discard: Discard,
    limits: DiskLimits,
}

impl FirstOptions {
    fn with(self, slot: Option<u8>, cache: DiskCache) -> DiskOptions {
        let Self { serial, on_error, discard, limits } = self;
        DiskOptions { serial, on_error, discard, limits, cache, slot, bus: DiskBus::Virtio }
    }
}

impl From<DiskSpec> for DiskRecord {
    fn from(disk: DiskSpec) -> Self {
        let DiskSpec { path, format, read_only, options } = disk;
        let access = match (read_only, options == DiskOptions::default()) {
            (false, true) => Access::ReadWrite,
            (true, true) => Access::ReadOnly,
            (read_only, false) => {
                let DiskOptions { serial, on_error, discard, limits, cache, slot, bus } = options;
                let options = FirstOptions { serial, on_error, discard, limits };
                match (slot, cache == DiskCache::default()) {
                    _ if bus != DiskBus::Virtio => {
                        Access::OnBus { read_only, options, slot, cache, bus }
                    }
                    (None, true) => Access::Special { read_only, options },
                    (slot, _) => Access::More { read_only, options, slot, cache },
                }
            }
        };
        Self { path, format, access }
    }
}

impl From<DiskRecord> for DiskSpec {
    fn from(DiskRecord { path, format, access }: DiskRecord) -> Self {
        let (read_only, options) = match access {
            Access::ReadWrite => (false, DiskOptions::default()),
            Access::ReadOnly => (true, DiskOptions::default()),
            Access::Special { read_only, options } => {
                (read_only, options.with(None, DiskCache::default()))
            }
            Access::More { read_only, options, slot, cache } => {
                (read_only, options.with(slot, cache))
            }
            Access::OnBus { read_only, options, slot, cache, bus } => {
                (read_only, DiskOptions { bus, ..options.with(slot, cache) })
            }
        };
        Self { path, format, read_only, options }
    }
}

const READ_ONLY_FORMAT: &str = "qcow2 images are supported only read-only: convert it to raw with `bell disk import`, \
    or add the option readonly";

const PATH_USAGE: &str = "write path=/srv/web.raw,format=raw|qcow2";
const OPTIONS: &str = "[,readonly][,serial=TEXT]\
    [,on-error=stop|report][,discard=unmap|ignore][,cache=none|host][,bandwidth=RATE][,iops=N]\
    [,burst-ms=N][,slot=N][,bus=virtio|sata]";
const COMMA_IN_PATH: &str = "a comma ends the path, so write a comma that is part of the path twice \
    (path=/srv/a,,b.raw); the other properties are format, readonly, serial, on-error, discard, \
    cache, bandwidth, iops, burst-ms, slot and bus";
const KEYS: [&str; 13] = [
    "path",
    "format",
    "readonly",
    "serial",
    "on-error",
    "discard",
    "cache",
    "bandwidth",
    "iops",
    "burst-ms",
    "slot",
    "bus",
    "mib-s",
];

/// The properties parsed so far.
#[derive(Default)]
struct Words {
    path: Option<PathBuf>,
    format: Option<DiskFormat>,
    read_only: Option<bool>,
    serial: Option<String>,
    on_error: Option<DiskErrorPolicy>,
    discard: Option<Discard>,
    cache: Option<DiskCache>,
    mib_s: Option<u32>,
    iops: Option<u32>,
    burst_ms: Option<u32>,
    slot: Option<u8>,
    bus: Option<DiskBus>,
}

impl Words {
    /// Parses one property. `None` if its value is invalid, or if it was given before.
    fn take(&mut self, key: &str, value: Option<&str>) -> Option<()> {
        match (key, value) {
            ("path", Some(path)) => set(&mut self.path, Some(path.into())),
            ("readonly", None) => set(&mut self.read_only, Some(true)),
            ("serial", Some(serial)) => set(&mut self.serial, Some(serial.to_owned())),
            ("on-error", Some(word)) => set(&mut self.on_error, DiskErrorPolicy::from_word(word)),
            ("discard", Some(word)) => set(&mut self.discard, Discard::from_word(word)),
            ("cache", Some(word)) => set(&mut self.cache, DiskCache::from_word(word)),
            // The name that earlier releases use for `bandwidth`. Its value is a plain number, without a unit.
            ("mib-s", Some(number)) => set(&mut self.mib_s, positive(number)),
            ("iops", Some(number)) => set(&mut self.iops, positive(number)),
            ("burst-ms", Some(number)) => set(&mut self.burst_ms, positive(number)),
            ("slot", Some(number)) => set(&mut self.slot, number.parse().ok()),
            ("bus", Some(word)) => set(&mut self.bus, DiskBus::from_word(word)),
            _ => None,
        }
    }

    fn into_disk(self, form: &str) -> Result<DiskSpec, String> {
        let path = self.path.ok_or_else(|| format!("the path is missing; {form}"))?;
        let format = self
            .format
            .ok_or_else(|| format!("the disk format is missing, and is never guessed; {form}"))?;
        if self.burst_ms.is_some() && self.mib_s.unwrap_or(0) == 0 && self.iops.is_none() {
            return Err(format!("burst-ms has no effect without bandwidth or iops; {form}"));
        }
        let limits = DiskLimits {
            mib_s: self.mib_s.unwrap_or(0),
            iops: self.iops.unwrap_or(0),
            burst_ms: self.burst_ms.unwrap_or(0),
        };
        let options = DiskOptions {
            serial: self.serial.unwrap_or_default(),
            on_error: self.on_error.unwrap_or_default(),
            discard: self.discard.unwrap_or_default(),
            limits,
            cache: self.cache.unwrap_or_default(),
            slot: self.slot,
            bus: self.bus.unwrap_or_default(),
        };
        let read_only = self.read_only.unwrap_or(options.bus == DiskBus::Cdrom);
        let disk = DiskSpec { path, format, read_only, options };
        disk.check()?;
        Ok(disk)
    }
}

fn set<T>(place: &mut Option<T>, value: Option<T>) -> Option<()> {
    place.replace(value?).is_none().then_some(())
}

fn positive(text: &str) -> Option<u32> {
    text.parse().ok().filter(|number| *number > 0)
}

impl FromStr for DiskFormat {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        Self::from_word(word).ok_or_else(|| {
            format!("the format `{}` is not known; give raw or qcow2", excerpt(word))
        })
    }
}

impl FromStr for DiskSpec {
    type Err = String;

    /// Parses `path=FILE,format=raw` and further options. A comma in the path is written twice.
    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse_with_usage(text, PATH_USAGE)
    }
}

impl DiskSpec {
    /// Parses a disk as [`FromStr`] does, for a caller whose users name a disk in another way than by its path. An
    /// error that shows how to write a disk has `usage` in place of `write path=…,format=…`, followed by the options.
    pub fn parse_with_usage(text: &str, usage: &str) -> Result<Self, String> {
        let form = format!("{usage}{OPTIONS}");
        let mut words = Words::default();
        let mut follows_path = false;
        for part in split_at_single_commas(text) {
            let (key, value) = part.split_once('=').map_or((&*part, None), |(k, v)| (k, Some(v)));
            if !KEYS.contains(&key) {
                let remedy = if follows_path { COMMA_IN_PATH } else { form.as_str() };
                return Err(format!("`{}` is not a property of a disk; {remedy}", excerpt(key)));
            }
            let taken = match (key, value) {
                ("format", Some(word)) => set(&mut words.format, Some(word.parse()?)),
                ("bandwidth", Some(rate)) => set(&mut words.mib_s, Some(mib_per_s(rate)?)),
                _ => words.take(key, value),
            };
            taken.ok_or_else(|| {
                format!("`{}` is given twice or has the wrong form; {form}", excerpt(&part))
            })?;
            follows_path = key == "path" && value != Some("");
        }
        words.into_disk(&form)
    }
}

impl DiskSpec {
    /// Takes the option `sector-size` out of a disk's properties, because it belongs to the VM's extensions. Returns
    /// the other properties, and whether the sectors have 4096 bytes.
    pub fn take_sector_size(text: &str) -> Result<(String, Option<bool>), String> {
        let (mut others, mut are_large) = (Vec::new(), None);
        for part in split_at_single_commas(text) {
            match (part.strip_prefix("sector-size="), are_large) {
                (None, _) => others.push(part.replace(',', ",,")),
                (Some(size @ ("512" | "4096")), None) => are_large = Some(size == "4096"),
                _ => return Err("give sector-size once, as 512 or 4096".into()),
            }
        }
        Ok((others.join(","), are_large))
    }
}

/// Splits a list of properties. Two commas stand for one that is part of a value, as in QEMU.
fn split_at_single_commas(text: &str) -> Vec<String> {
    let (mut parts, mut part) = (Vec::new(), String::new());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            ',' if characters.next_if_eq(&',').is_none() => parts.push(std::mem::take(&mut part)),
            _ => part.push(character),
        }
    }
    parts.push(part);
    parts
}

/// The value of `--disk` for a writable raw disk, with the commas in its path doubled.
pub fn raw_disk_argument(path: &Path) -> String {
    format!("path={},format=raw", path.to_string_lossy().replace(',', ",,"))
}

/// Whether this is a serial number that a guest can read and an operator can type.
pub fn is_serial(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b',';
    text.len() <= SERIAL_LEN_MAX && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_parsed_from_its_properties() {
        let plain: DiskSpec = "path=/srv/a=b.raw,format=raw".parse().unwrap();
        assert_eq!(plain, DiskSpec::raw("/srv/a=b.raw"));
        let full = "format=raw,readonly,path=/d,serial=WD-1,on-error=report,discard=ignore,\
                    cache=host,mib-s=100,iops=500,burst-ms=2000";
        let full: DiskSpec = full.parse().unwrap();
        assert!(full.read_only);
        assert_eq!(full.options.serial, "WD-1");
        assert_eq!(full.options.on_error, DiskErrorPolicy::Report);
        assert_eq!(full.options.discard, Discard::Ignore);
        assert_eq!(full.options.cache, DiskCache::Host);
        assert_eq!(full.options.limits, DiskLimits { mib_s: 100, iops: 500, burst_ms: 2000 });
    }

    #[test]
    fn bandwidth_sets_the_same_limit_as_the_released_key() {
        let disk =
            |option: &str| format!("path=/d,format=raw,{option}").parse::<DiskSpec>().unwrap();
        assert_eq!(disk("bandwidth=50M"), disk("mib-s=50"));
        assert_eq!(disk("bandwidth=1G"), disk("mib-s=1024"));
        assert_eq!(disk("bandwidth=0"), DiskSpec::raw("/d"));
    }

    #[test]
    fn a_comma_in_a_path_is_written_twice() {
        assert_eq!("format=raw,path=/a,,b.raw".parse(), Ok(DiskSpec::raw("/a,b.raw")));
        for path in ["/a,b.raw", "/ends,", "/a,,b", "/a,readonly", "/a,format=qcow2"] {
            assert_eq!(raw_disk_argument(Path::new(path)).parse(), Ok(DiskSpec::raw(path)));
        }
        let error = "path=/a,b.raw,format=raw".parse::<DiskSpec>().unwrap_err();
        assert!(error.contains("`b.raw`") && error.contains("a comma ends the path"), "{error}");
    }

    #[test]
    fn a_disk_round_trips_through_its_serde_record() {
        for text in [
            "path=/d,format=raw",
            "path=/d,format=raw,readonly",
            "path=/d,format=raw,serial=WD-1",
            "path=/d,format=raw,readonly,slot=3",
            "path=/d,format=raw,cache=host",
            "path=/d,format=qcow2,readonly",
            "path=/d,format=raw,bus=sata,slot=2",
        ] {
            let disk: DiskSpec = text.parse().unwrap();
            assert_eq!(DiskSpec::from(DiskRecord::from(disk.clone())), disk);
        }
    }

    #[test]
    fn an_invalid_disk_is_refused_with_its_cause() {
        for (text, word) in [
            ("", "not a property"),
            ("/srv/a.raw", "not a property"),
            ("path=/a", "never guessed"),
            ("format=raw", "path is missing"),
            ("path=/a,format=qcow2", "bell disk import"),
            ("path=/a,format=vmdk", "vmdk"),
            ("path=/a,path=/b,format=raw", "twice"),
            ("path=/a,format=raw,readonly=yes", "wrong form"),
            ("path=/a,format=raw,on-error=ignore", "wrong form"),
            ("path=/a,format=raw,iops=0", "wrong form"),
            ("path=/a,format=raw,burst-ms=5", "without bandwidth"),
            ("path=/a,format=raw,bandwidth=0,burst-ms=5", "without bandwidth"),
            ("path=/a,format=raw,bandwidth=512K", "whole number of MiB/s"),
            ("path=/a,format=raw,bandwidth=5M,mib-s=5", "twice"),
            ("path=/a,format=raw,cache=writeback", "wrong form"),
            ("path=/a,format=raw,aio=native", "aio"),
        ] {
            let error = text.parse::<DiskSpec>().unwrap_err();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
