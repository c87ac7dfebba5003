//! Finds, mounts and reads the file systems of a guest.

use std::collections::BTreeMap;

use bellwether_proto::v1;
use bellwether_types::text::{excerpt, shorten};
use rustix::fs::FileType;
use tonic::Status;

use super::fstab::{self, DiskNames, Table};
use super::names::{self, to_bytes, to_text};
use crate::failure::{Failure, Result};
use crate::libguestfs::{CommandError, Guestfish, Reply};

const ENTRIES_MAX: usize = 1000;
/// A listing ends early at this size, which only long link targets reach.
const LISTING_BYTES_MAX: usize = 1 << 20;
/// The name under which the operating system with its mounts is chosen.
const SYSTEM: &str = "";

/// A file, with its path as the file system spells it.
type Found = (Vec<u8>, v1::GuestFile);

pub struct Guest {
    fish: Guestfish,
    /// The type of each file system, by its name.
    filesystems: Table,
    /// The file system at each mount point of the operating system. Empty unless there is exactly one.
    system: Table,
    mounted: Option<String>,
    /// Why each of these mount points is not mounted.
    unmounted: Table,
}

impl Guest {
    pub fn inspect(mut fish: Guestfish, disks: &DiskNames) -> Result<Self> {
        let mut filesystems = table(&fish.ask("list-filesystems", &[])?.map_err(damaged)?);
        filesystems.retain(|_, kind| !["swap", "unknown"].contains(&kind.as_str()));
        if filesystems.is_empty() {
            return Err(damaged("no file system was found on its disks"));
        }
        let roots = to_text(&fish.ask("inspect-os", &[])?.unwrap_or_default());
        let mut guest = Self {
            fish,
            filesystems,
            system: Table::new(),
            mounted: None,
            unmounted: Table::new(),
        };
        if let [root] = Vec::from_iter(roots.lines())[..] {
            guest.system = guest.mounts_of(root, disks)?;
        }
        Ok(guest)
    }

    /// The mount points of the operating system whose root file system is `root`.
    fn mounts_of(&mut self, root: &str, disks: &DiskNames) -> Result<Table> {
        let found = self.fish.ask("inspect-get-mountpoints", &[&to_bytes(root)])?;
        let mut mounts = table(&found.unwrap_or_default());
        self.mount(root)?;
        let text = to_text(&self.fish.ask("download", &[b"/etc/fstab", b"-"])?.unwrap_or_default());
        let mut properties = BTreeMap::new();
        if fstab::needs_properties(&text) {
            for name in self.filesystems.keys() {
                let found = self.fish.ask("blkid", &[&to_bytes(name)])?;
                properties.insert(name.clone(), table(&found.unwrap_or_default()));
            }
        }
        fstab::correct(&mut mounts, &text, disks, &properties);
        // The kernel has mounted the root before anything reads the fstab, so that line may be wrong or missing.
        mounts.insert("/".into(), root.into());
        Ok(mounts)
    }

    pub fn list(&mut self, request: &v1::GuestFilesRequest) -> Result<v1::GuestFiles> {
        let (path, file, others) = self.find(request)?;
        let filesystem = self.mounted.clone().unwrap_or_default();
        let unmounted =
            self.unmounted.iter().map(|(at, why)| format!("{at} is not mounted: {why}"));
        let notes =
            unmounted.chain(others.map(|it| format!("this is {filesystem}, but {it}"))).collect();
        let filesystems = self.filesystems.clone();
        let mut files = v1::GuestFiles { filesystem, filesystems, notes, ..<_>::default() };
        if file.kind != "directory" {
            return Ok(v1::GuestFiles { entries: vec![file], ..files });
        }
        files.is_directory = true;
        let (all, after) =
            (self.fish.ask("ls0", &[&path, b"-"])?.map_err(damaged)?, to_bytes(&request.after));
        let mut names =
            Vec::from_iter(all.split(|it| *it == 0).filter(|it| *it > after.as_slice()));
        names.sort_unstable();
        let mut bytes = 0;
        for name in names {
            if files.entries.len() == ENTRIES_MAX || bytes > LISTING_BYTES_MAX {
                files.next = files.entries.last().map(|it| it.name.clone()).unwrap_or_default();
                break;
            }
            let entry = self.describe("lstatns", &[&path[..], b"/", name].concat())?;
            let entry = entry
                .unwrap_or_else(|_| v1::GuestFile { kind: "damaged".into(), ..<_>::default() });
            bytes += name.len() + entry.target.len();
            files.entries.push(v1::GuestFile { name: to_text(name), ..entry });
        }
        Ok(files)
    }

    /// Sends a file's data, and returns the last frame.
    pub fn get(
        &mut self,
        request: &v1::GuestFilesRequest,
        send: impl Fn(v1::DataFrame) -> Result<()>,
    ) -> Result<v1::DataFrame> {
        let (path, file, others) = self.find(request)?;
        if file.kind != "file" {
            let why = format!(
                "`{}` is not a regular file; `bell backup files list` shows the files",
                excerpt(&request.path)
            );
            return Err(Status::invalid_argument(why).into());
        }
        if let Some(why) = others {
            return Err(Status::invalid_argument(why).into());
        }
        let (mut offset, total_bytes) = (0, file.bytes);
        let resized = || damaged("the file's data does not match its size");
        let relay = |data: &[u8]| {
            let frame = v1::DataFrame { offset, data: data.into(), total_bytes, ..<_>::default() };
            offset += data.len() as u64;
            if offset > total_bytes { Err(resized()) } else { send(frame) }
        };
        self.fish.stream("download", &[&names::as_file(&path), b"-"], relay)?.map_err(damaged)?;
        if offset != total_bytes {
            return Err(resized());
        }
        Ok(v1::DataFrame { offset, total_bytes, last: true, ..<_>::default() })
    }

    /// Mounts the file system that has the requested path. Also returns a remark if that choice is not the only one.
    fn find(
        &mut self,
        request: &v1::GuestFilesRequest,
    ) -> Result<(Vec<u8>, v1::GuestFile, Option<String>)> {
        let (path, all) =
            (names::path(&request.path)?, Vec::from_iter(self.filesystems.keys().cloned()));
        let choose = |names: &[String]| {
            format!("choose one of {} with --filesystem", shorten(&names.join(", "), 400))
        };
        let candidates = match request.filesystem.as_str() {
            SYSTEM if self.system.is_empty() => all.clone(),
            name if name == SYSTEM || self.filesystems.contains_key(name) => vec![name.to_owned()],
            name => {
                let text =
                    format!("the backup has no file system `{}`; {}", excerpt(name), choose(&all));
                return Err(Status::not_found(text).into());
            }
        };
        let (mut first, mut holders, mut failure) = (None, Vec::new(), None);
        for name in candidates {
            match self.look_up(&name, &path)? {
                Ok(None) => {}
                Ok(found) => {
                    first = first.or(found);
                    holders.push(name);
                }
                Err(why) => failure = Some(damaged(why)),
            }
        }
        let Some((path, file)) = first else {
            let remedy = if all.len() > 1 {
                format!("check the path, or {}", choose(&all))
            } else {
                "check the path".into()
            };
            let text = format!(
                "the backup has no `{}`, or that is a broken link; {remedy}",
                shorten(&to_text(&path), 200)
            );
            return Err(failure.unwrap_or_else(|| Status::not_found(text).into()));
        };
        self.mount(&holders[0])?;
        let others = if holders.len() > 1 {
            Some(format!("several file systems have this path; {}", choose(&holders)))
        } else {
            None
        };
        Ok((path, file, others))
    }

    fn look_up(&mut self, filesystem: &str, path: &[u8]) -> Result<Reply<Option<Found>>> {
        self.mount(filesystem)?;
        let text = to_text(path);
        if let Some((_, why)) =
            self.unmounted.iter().find(|(at, _)| std::path::Path::new(&text).starts_with(at))
        {
            return Ok(Err(CommandError(why.clone())));
        }
        let root = match self.system.get("/") {
            Some(root) if filesystem == SYSTEM => root.as_str(),
            _ => filesystem,
        };
        let mut path = path.to_vec();
        if self.filesystems.get(root).is_some_and(|it| it == "ntfs")
            && self.describe("statns", &path)?.is_err()
            && let Ok(spelled) = self.fish.ask("case-sensitive-path", &[&path])?
        {
            path = line(&spelled).into();
        }
        Ok(match self.describe("statns", &path)? {
            Err(why) if why.is_absent() => Ok(None),
            file => file.map(|it| Some((path, it))),
        })
    }

    fn mount(&mut self, filesystem: &str) -> Result<()> {
        if self.mounted.as_deref() == Some(filesystem) {
            return Ok(());
        }
        self.fish.ask("umount-all", &[])?.map_err(damaged)?;
        (self.mounted, self.unmounted) = (Some(filesystem.into()), Table::new());
        let alone = Table::from([("/".into(), filesystem.into())]);
        // In this order, a directory comes before those inside it.
        for (at, name) in if filesystem == SYSTEM { &self.system } else { &alone } {
            if let Err(why) = self.fish.ask("mount-ro", &[&to_bytes(name), &to_bytes(at)])? {
                self.unmounted.insert(at.clone(), shorten(&why.0, 300));
            }
        }
        Ok(())
    }

    fn describe(&mut self, stat: &str, path: &[u8]) -> Result<Reply<v1::GuestFile>> {
        let fields = match self.fish.ask(stat, &[path])? {
            Ok(output) => table(&output),
            Err(why) => return Ok(Err(why)),
        };
        let number =
            |name: &str| fields.get(name).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
        let (kind, target) = match FileType::from_raw_mode(number("st_mode") as u32) {
            FileType::RegularFile => ("file", Vec::new()),
            FileType::Directory => ("directory", Vec::new()),
            FileType::Symlink => ("link", self.fish.ask("readlink", &[path])?.unwrap_or_default()),
            _ => ("special", Vec::new()),
        };
        Ok(Ok(v1::GuestFile {
            name: to_text(path.rsplit(|it| *it == b'/').next().unwrap_or_default()),
            kind: kind.into(),
            bytes: number("st_size"),
            modified_ms: number("st_mtime_sec").min(u32::MAX.into()) * 1000,
            target: to_text(line(&target)),
        }))
    }
}

fn line(output: &[u8]) -> &[u8] {
    output.strip_suffix(b"\n").unwrap_or(output)
}

fn table(output: &[u8]) -> Table {
    let text = to_text(output);
    let rows = text.lines().filter_map(|it| it.rsplit_once(": ")).take(ENTRIES_MAX);
    rows.map(|(key, value)| (key.into(), value.into())).collect()
}

fn damaged(why: impl std::fmt::Display) -> Failure {
    Failure(Status::data_loss(format!(
        "the guest's file system is damaged, encrypted or not supported: {}; try an older backup, or restore the VM \
         with --as and repair that copy",
        shorten(&why.to_string(), 300)
    )))
}
