//! Reads an appliance (DMTF DSP0243): an OVF descriptor, an optional manifest, and disk images. They are either in
//! one tar archive, an OVA, or in one directory.

mod archive;
mod boot;
mod description;
mod error;
mod export;
mod hardware;
mod items;
mod ovf;

use std::io::ErrorKind;
use std::path::Path;

use bellwether_image::{Foreign, Source, is_cd};
use bellwether_input::{has_extension, read_text};
use bellwether_types::text::excerpt;
use percent_encoding::percent_decode_str;

use self::archive::Wanted;
pub use self::description::describe;
pub use self::export::Export;
pub use self::hardware::Devices;
pub use self::items::Configurations;
pub use self::ovf::Machine;
use self::ovf::{Descriptor, FileRef};
use crate::chain::Package;
use crate::format::signature;
use crate::job::length;
use crate::qemu::descriptor_path;
use crate::unpack::unpack;
use crate::{Checksum, Companions, Error, Format, Image, Job};

const MEMBERS_MAX: usize = 256;

/// Whether the file is an OVA or an OVF descriptor.
pub fn is_appliance(image: &Image) -> Result<bool, Error> {
    Ok(package_of(image)?.is_some())
}

fn package_of(image: &Image) -> Result<Option<Package>, Error> {
    Ok(match signature(&image.file)? {
        // Some exporters do not put the descriptor first, so any tar archive may be an OVA.
        Some(Foreign::Ova | Foreign::Tar) => Some(Package::Archive),
        _ => has_extension(Path::new(&image.name), "ovf").then_some(Package::Directory),
    })
}

fn require_package(image: &Image) -> Result<Package, Error> {
    let reason = "is not an OVA or an .ovf file; import a disk image with `bell image import`";
    package_of(image)?.ok_or_else(|| image.invalid(reason))
}

fn parse(file: &Image, configuration: Option<&str>) -> Result<Descriptor, Error> {
    ovf::parse(&text(file)?, configuration).map_err(|why| file.invalid(why.to_string()))
}

/// The appliance as one file: an OVA as it is, or an archive of a descriptor and the files beside it.
pub fn pack(job: &Job, image: Image, configuration: Option<&str>) -> Result<Source, Error> {
    if matches!(require_package(&image)?, Package::Archive) {
        return image.into_bytes();
    }
    let (hrefs, name) = (parse(&image, configuration)?.hrefs, image.name.clone());
    let file = image.file.try_clone().map_err(Error::during("reading the appliance"))?;
    // Open the appliance before packing it. An error about a missing or damaged file then refers to the user's
    // directory, not to the archive.
    Appliance::open(
        job,
        Image { file, name: name.clone(), directory: image.directory.clone() },
        configuration,
    )?;
    let packed = job.file()?;
    archive::write(job, &files_beside(image, &hrefs)?, &packed)?;
    Image::unnamed(packed, name).into_bytes()
}

/// An unpacked and verified appliance.
#[derive(Debug)]
pub struct Appliance {
    pub machine: Machine,
    pub configurations: Configurations,
    /// One warning for each image or boot setting of the appliance that is not imported.
    pub warnings: Vec<String>,
    disks: Vec<ovf::Disk>,
    cd: Option<Image>,
    members: Members,
}

impl Appliance {
    /// Unpacks and verifies an appliance. Without a `configuration`, the appliance's default one is used.
    pub fn open(job: &Job, image: Image, configuration: Option<&str>) -> Result<Self, Error> {
        let package = require_package(&image)?;
        let parse = |file: &Image| parse(file, configuration).map(|it| (file.name.clone(), it));
        let ((name, descriptor), files) = match package {
            Package::Archive => {
                let files = archive::extract(job, &image, Wanted::All)?;
                (parse(only_descriptor(&image, &files)?)?, files)
            }
            Package::Directory => {
                let (name, descriptor) = parse(&image)?;
                let files = files_beside(image, &descriptor.hrefs)?;
                ((name, descriptor), files)
            }
        };
        let Descriptor { machine, configurations, disks, cds, unused, mut warnings, .. } =
            descriptor;
        let manifests = files.iter().filter(|it| has_extension(Path::new(&it.name), "mf"));
        let manifests: Vec<_> = manifests.map(|it| it.name.clone()).collect();
        let members = Members { package, files: Companions::of(package, files) };
        for file in disks.iter().filter_map(|disk| disk.file.as_ref()) {
            members.require(&name, &file.href)?;
        }
        for manifest in &manifests {
            verify(job, members.require(&name, manifest)?, &members)?;
        }
        let left_out = |href: &str, why| format!("`{}` is left out: {why}", excerpt(href));
        let unused = unused.iter().map(|href| left_out(href, "it is in no disk or CD drive"));
        warnings.extend(unused);
        let mut cd = None;
        for file in cds {
            if members.find(&file.href).is_none() {
                warnings.push(left_out(&file.href, "the file is missing"));
            } else if cd.is_some() {
                warnings.push(left_out(&file.href, "a VM has one CD drive"));
            } else {
                cd = Some(members.unpacked(job, &file, None)?).filter(|it| is_cd(&it.file));
                if cd.is_none() {
                    warnings.push(left_out(&file.href, "it is not an ISO image"));
                }
            }
        }
        Ok(Self { machine, configurations, warnings, disks, cd, members })
    }

    pub fn disk_count(&self) -> usize {
        self.disks.len()
    }

    /// Returns the contents and the virtual size of the disk at `index`. The boot disk comes first, and the
    /// others in the order of their disk controllers. The size exceeds that of the contents if the descriptor declares
    /// a larger disk.
    pub fn disk(&self, job: &Job, index: usize) -> Result<(Source, u64), Error> {
        let ovf::Disk { file, format, bytes } = &self.disks[index];
        let Some(file) = file else {
            return Ok((Source::Raw { file: job.file()?, bytes: 0 }, *bytes));
        };
        let image = self.members.unpacked(job, file, *format)?;
        let is_recognised = signature(&image.file)?.is_some();
        let format = if is_recognised { None } else { *format };
        let raw = image.to_raw(job, format, &self.members.files)?;
        let bytes = raw.bytes().max(*bytes);
        Ok((raw, bytes))
    }

    pub const fn has_cd(&self) -> bool {
        self.cd.is_some()
    }

    /// The ISO in the appliance's CD drive, if any.
    pub fn cd(&self, job: &Job) -> Result<Option<Source>, Error> {
        self.cd.as_ref().map(|iso| iso.to_raw(job, None, &self.members.files)).transpose()
    }
}

/// The files of an appliance.
#[derive(Debug)]
struct Members {
    package: Package,
    files: Companions,
}

impl Members {
    fn find(&self, href: &str) -> Option<&Image> {
        spellings(href).iter().find_map(|name| self.files.named(name))
    }

    fn require(&self, referrer: &str, href: &str) -> Result<&Image, Error> {
        self.find(href).ok_or_else(|| {
            Error::invalid(referrer, format!("names `{}`, {}", excerpt(href), self.package.lacks()))
        })
    }

    /// Returns a member file, decompressed. `format` is the format that the descriptor declares.
    fn unpacked(&self, job: &Job, file: &FileRef, format: Option<Format>) -> Result<Image, Error> {
        let member = self.require("the descriptor", &file.href)?;
        let failed = Error::during("reading the appliance");
        // Check the declared size only for raw files. Exporters declare wrong sizes for sparse images, and such an
        // image's own tables show whether it is complete.
        let bytes = length(&member.file).map_err(&failed)?;
        if file.bytes.is_some_and(|stated| bytes < stated)
            && format.is_none()
            && signature(&member.file)?.is_none()
        {
            return Err(Error::Incomplete { file: member.name.clone(), bytes });
        }
        let unpacked = unpack(job, &member.name, member.file.try_clone().map_err(&failed)?)?;
        Ok(Image::unnamed(unpacked, member.name.clone()))
    }
}

/// The file names that `href` may mean. An `href` should be URL-escaped, but many exporters do not escape it.
fn spellings(href: &str) -> [String; 2] {
    let href = href.trim_start_matches("./");
    [href.to_owned(), percent_decode_str(href).decode_utf8_lossy().into_owned()]
}

fn only_descriptor<'a>(archive: &Image, files: &'a [Image]) -> Result<&'a Image, Error> {
    let descriptors = files.iter().filter(|it| has_extension(Path::new(&it.name), "ovf"));
    match descriptors.collect::<Vec<_>>()[..] {
        [descriptor] => Ok(descriptor),
        ref found => {
            Err(archive.invalid(format!("has {} .ovf files, but an OVA has one", found.len())))
        }
    }
}

/// Opens the files next to an OVF descriptor: the manifest, and those of `hrefs` that exist. The descriptor is
/// untrusted, so neither a path nor a symbolic link may lead out of its directory.
fn files_beside(descriptor: Image, hrefs: &[String]) -> Result<Vec<Image>, Error> {
    let Some(directory) = descriptor.directory.clone() else {
        let reason = "is only a descriptor; download it and its disks into one directory, and import it there";
        return Err(descriptor.invalid(reason));
    };
    if hrefs.len() > MEMBERS_MAX {
        return Err(descriptor.invalid(format!("lists more than {MEMBERS_MAX} files")));
    }
    let manifest = Path::new(&descriptor.name).with_extension("mf").to_string_lossy().into_owned();
    let mut files = vec![descriptor];
    for name in hrefs.iter().flat_map(|href| spellings(href)).chain([manifest]) {
        if name.contains('/') || files.iter().any(|it| it.name == name) {
            continue;
        }
        let path = directory.join(&name);
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_file() => files.push(Image::open(&path)?),
            Ok(_) => {
                return Err(Error::invalid(&name, "is not a regular file; links are not followed"));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(source) => return Err(Error::Open { path, source }),
        }
    }
    Ok(files)
}

fn text(member: &Image) -> Result<String, Error> {
    read_text(Path::new(&descriptor_path(&member.file)))
        .map_err(|error| member.invalid(format!("cannot be read: {error}")))
}

/// Checks each line of a manifest, such as `SHA256(web.ovf)= 1f…`.
fn verify(job: &Job, manifest: &Image, members: &Members) -> Result<(), Error> {
    let name = &manifest.name;
    for line in text(manifest)?.lines().filter(|line| !line.trim().is_empty()) {
        let parsed = line.split_once('(').and_then(|(algorithm, rest)| {
            let (file, hex) = rest.rsplit_once(')')?;
            let hex = hex.trim().strip_prefix('=')?.trim();
            Some((file, Checksum::new(Some(&algorithm.trim().replace("SHA2-", "SHA")), hex)?))
        });
        let (file, checksum) = parsed.ok_or_else(|| {
            Error::invalid(name, format!("has an invalid line: {}", excerpt(line)))
        })?;
        let member = members.require(name, file)?;
        // A script that hashes a whole directory also lists the manifest, which cannot hold its own checksum.
        if member.name != *name {
            checksum.verify(job, file, &member.file)?;
        }
    }
    Ok(())
}
