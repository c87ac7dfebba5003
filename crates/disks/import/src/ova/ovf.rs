//! Parses an OVF descriptor. Exporters differ in their namespaces, so elements are matched by local name.

use bellwether_types::{DISKS_MAX, NICS_MAX};
use roxmltree::{Document, Node};

use super::error::DescriptorError;
use super::hardware::NAMESPACE;
use super::items::{Configurations, Item};
use super::{Devices, boot};
use crate::{BYTES_MAX, Format};

/// Values of `ResourceType` (CIM_ResourceAllocationSettingData).
pub(super) const CPU: u64 = 3;
pub(super) const MEMORY: u64 = 4;
pub(super) const NIC: u64 = 10;
const FLOPPY_DRIVE: u64 = 14;
pub(super) const CD_DRIVE: u64 = 15;
pub(super) const DVD_DRIVE: u64 = 16;
const DISK_DRIVE: u64 = 17;
const STORAGE_EXTENT: u64 = 19;
const LOGICAL_DISK: u64 = 31;

/// The virtual hardware of an appliance, except for its disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine {
    /// The machine's name. In an imported OVA it can be any text.
    pub name: String,
    pub vcpus: u32,
    pub memory_mib: u64,
    /// The network of each NIC.
    pub networks: Vec<String>,
    pub devices: Devices,
    /// Whether the VM had a cloud-init seed when Bellwether exported it.
    pub cloud_init: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Disk {
    /// The file with the disk's contents; `None` for an empty disk.
    pub file: Option<FileRef>,
    /// The format according to the descriptor. A signature in the file overrides it, because oVirt has labelled qcow2
    /// images as VMDK.
    pub format: Option<Format>,
    /// The disk's capacity, or 0 if the descriptor does not state it and it must be read from the image.
    pub bytes: u64,
}

/// A file of the appliance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct FileRef {
    pub href: String,
    /// The file's size, if the descriptor gives it.
    pub bytes: Option<u64>,
}

/// An OVF descriptor, parsed for one of the configurations that the appliance offers, such as `small` or `large`.
pub(super) struct Descriptor {
    pub machine: Machine,
    pub configurations: Configurations,
    pub disks: Vec<Disk>,
    /// The ISOs in the CD drives. Those that are connected at power-on come first.
    pub cds: Vec<FileRef>,
    /// Disk and floppy images that are not imported.
    pub unused: Vec<String>,
    /// All files that the descriptor lists.
    pub hrefs: Vec<String>,
    /// One warning for each boot setting that is not imported.
    pub warnings: Vec<String>,
}

/// Parses a descriptor.
pub(super) fn parse(xml: &str, configuration: Option<&str>) -> Result<Descriptor, DescriptorError> {
    let document = Document::parse(xml.trim_start())?;
    let root = document.root();
    let system = only_system(root)?;
    if all(root, "SecuritySection").any(|it| all(it, "EncryptedData").next().is_some()) {
        return Err(DescriptorError::Encrypted);
    }
    let configurations = Configurations::choose(root, configuration)?;
    let items = configurations.items(system);
    let machine = machine(system, &items)?;
    let mut drives = disk_drives(root, &items);
    if drives.len() > DISKS_MAX || machine.networks.len() > NICS_MAX {
        return Err(DescriptorError::TooManyDevices);
    }
    drives.sort_by_key(|drive| (controller_rank(&items, drive), drive.number("AddressOnParent")));
    // The firmware tries the first disk first. The sort is stable, so the other disks keep their order.
    drives.sort_by_key(|drive| !boot::is_boot_drive(system, drive));
    let mut disks = Vec::new();
    for drive in drives {
        disks.push(disk(root, &configurations, drive)?);
    }
    let cds = cds(root, &items)?;
    let unused = unused_images(root, &items, &disks, &cds);
    let mut hrefs = Vec::new();
    for file in all(root, "References").flat_map(|it| all(it, "File")) {
        if let Some(href) = attribute(file, "href") {
            hrefs.push(href.to_owned());
        }
    }
    let warnings = boot::warnings(system, &items, !cds.is_empty());
    Ok(Descriptor { machine, configurations, disks, cds, unused, hrefs, warnings })
}

fn cds(root: Node<'_, '_>, items: &[Item<'_>]) -> Result<Vec<FileRef>, DescriptorError> {
    let mut drives = Vec::from_iter(of_types(items, &[CD_DRIVE, DVD_DRIVE]));
    drives.sort_by_key(|drive| matches!(drive.field("AutomaticAllocation"), Some("false" | "0")));
    let mut cds = Vec::new();
    for drive in drives {
        if let Some(medium) = drive.medium(root) {
            cds.extend(file_of(root, medium)?);
        }
    }
    Ok(cds)
}

fn unused_images(
    root: Node<'_, '_>,
    items: &[Item<'_>],
    disks: &[Disk],
    cds: &[FileRef],
) -> Vec<String> {
    let floppies = of_types(items, &[FLOPPY_DRIVE]).filter_map(|drive| drive.medium(root));
    let mut unused = Vec::new();
    for image in all(root, "Disk").chain(floppies) {
        let Ok(Some(file)) = file_of(root, image) else { continue };
        let is_disk =
            disks.iter().any(|disk| disk.file.as_ref().is_some_and(|it| it.href == file.href));
        if !is_disk && !cds.iter().any(|cd| cd.href == file.href) {
            unused.push(file.href);
        }
    }
    unused
}

/// The items that stand for hard disks, in the descriptor's order.
pub(super) fn disk_drives<'a, 'b>(root: Node<'_, '_>, items: &'b [Item<'a>]) -> Vec<&'b Item<'a>> {
    let mut drives = Vec::new();
    for item in of_types(items, &[DISK_DRIVE, STORAGE_EXTENT, LOGICAL_DISK]) {
        // XenCenter lists a disk as a storage extent, without a drive. An extent can also be the medium of a drive.
        if item.resource_type() == Some(STORAGE_EXTENT) {
            let medium = item.medium(root);
            let mut others = of_types(items, &[CD_DRIVE, DVD_DRIVE, DISK_DRIVE, LOGICAL_DISK]);
            if medium.is_none() || others.any(|other| other.medium(root) == medium) {
                continue;
            }
        }
        drives.push(item);
    }
    drives
}

fn only_system<'a>(root: Node<'a, 'a>) -> Result<Node<'a, 'a>, DescriptorError> {
    let is_draft = |it| attribute(it, "type").is_some_and(|kind| kind.contains("VirtualSystem"));
    match all(root, "VirtualSystem").collect::<Vec<_>>()[..] {
        [system] => Ok(system),
        [] if all(root, "Content").any(is_draft) => Err(DescriptorError::DraftVersion),
        [] => Err(DescriptorError::NoVm),
        ref systems => Err(DescriptorError::SeveralVms(systems.len())),
    }
}

fn machine(system: Node<'_, '_>, items: &[Item<'_>]) -> Result<Machine, DescriptorError> {
    let vcpus = of_types(items, &[CPU]).find_map(|item| item.field("VirtualQuantity"));
    let memory = of_types(items, &[MEMORY]).next().ok_or(DescriptorError::NoMemory)?;
    let unit = unit_bytes(memory.field("AllocationUnits").unwrap_or("MegaBytes"))?;
    let memory = memory.number("VirtualQuantity").and_then(|count| count.checked_mul(unit));
    let name = field(system, "Name").or(attribute(system, "id"));
    Ok(Machine {
        name: name.unwrap_or_default().to_owned(),
        vcpus: vcpus.map_or(Ok(1), str::parse).map_err(|_| DescriptorError::InvalidVcpus)?,
        // Guest memory comes in steps of 2 MiB.
        memory_mib: memory.ok_or(DescriptorError::InvalidMemory)?.div_ceil(2 << 20) * 2,
        networks: of_types(items, &[NIC])
            .map(|it| it.field("Connection").unwrap_or_default().into())
            .collect(),
        cloud_init: system.descendants().any(|it| it.has_tag_name((NAMESPACE, "CloudInit"))),
        devices: Devices::needed_by(system, items),
    })
}

pub(super) fn of_types<'a, 'b>(
    items: &'b [Item<'a>],
    kinds: &'static [u64],
) -> impl Iterator<Item = &'b Item<'a>> {
    items.iter().filter(|it| it.resource_type().is_some_and(|kind| kinds.contains(&kind)))
}

/// The sort key of a drive's controller. Controllers are ordered by where their type first appears, and then by bus
/// number. Document order would not do, because VMware lists IDE 1 before IDE 0.
fn controller_rank<'a>(items: &[Item<'a>], drive: &Item<'a>) -> Option<(usize, u64, usize)> {
    let place = drive.parent(items)?;
    let first = items.iter().position(|it| it.resource_type() == items[place].resource_type())?;
    Some((first, items[place].number("Address").unwrap_or(0), place))
}

/// The `Disk` or `File` for a reference like `ovf:/disk/ID` or `ovf:/file/ID`. Exporters vary the prefix.
pub(super) fn resource<'a>(root: Node<'a, 'a>, reference: &str) -> Option<Node<'a, 'a>> {
    let (prefix, id) = reference.rsplit_once('/').unwrap_or(("", reference));
    if prefix.ends_with("file") {
        all(root, "File").find(|it| attribute(*it, "id") == Some(id))
    } else {
        all(root, "Disk").find(|it| attribute(*it, "diskId") == Some(id))
    }
}

fn undefined(id: &str) -> DescriptorError {
    DescriptorError::Undefined { id: id.to_owned() }
}

/// The file that has the contents of a `Disk` or `File`.
fn file_of(root: Node<'_, '_>, resource: Node<'_, '_>) -> Result<Option<FileRef>, DescriptorError> {
    let is_file = resource.tag_name().name() == "File";
    let Some(id) = given(resource, if is_file { "id" } else { "fileRef" }) else { return Ok(None) };
    let file = all(root, "File").find(|it| attribute(*it, "id") == Some(id));
    let file = file.ok_or_else(|| undefined(id))?;
    if given(file, "chunkSize").is_some() {
        return Err(DescriptorError::ChunkedDisk);
    }
    let href = given(file, "href").ok_or_else(|| undefined(id))?.to_owned();
    let bytes = given(file, "size").and_then(|text| text.parse().ok());
    Ok(Some(FileRef { href, bytes }))
}

fn disk(
    root: Node<'_, '_>,
    configurations: &Configurations,
    drive: &Item<'_>,
) -> Result<Disk, DescriptorError> {
    let reference = drive.field("HostResource").ok_or(DescriptorError::EmptyDrive)?;
    let disk = resource(root, reference).ok_or_else(|| undefined(reference))?;
    if given(disk, "parentRef").is_some() {
        return Err(DescriptorError::DiskWithParent);
    }
    let file = file_of(root, disk)?;
    let unit = unit_bytes(given(disk, "capacityAllocationUnits").unwrap_or("byte"))?;
    let capacity = given(disk, "capacity").unwrap_or_default();
    let key = capacity.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    let count = match key {
        Some(key) => configurations.property(root, key),
        None => Some(capacity),
    };
    let bytes =
        count.and_then(|it| it.trim().parse::<u64>().ok()).unwrap_or(0).saturating_mul(unit);
    if bytes > BYTES_MAX || (bytes == 0 && file.is_none()) {
        let disk = given(disk, "diskId").unwrap_or(reference).to_owned();
        return Err(match key {
            Some(key) => DescriptorError::InvalidCapacityProperty { disk, key: key.to_owned() },
            None => DescriptorError::InvalidCapacity { disk },
        });
    }
    let is_vmdk = given(disk, "format").is_some_and(|url| url.contains("vmdk"));
    Ok(Disk { file, format: is_vmdk.then_some(Format::Vmdk), bytes: bytes.next_multiple_of(512) })
}

/// The bytes in a unit like `byte * 2^20` (DSP0004), or in a unit with an older name.
fn unit_bytes(text: &str) -> Result<u64, DescriptorError> {
    let unit = text.replace(' ', "").to_ascii_lowercase();
    let bytes = match unit.trim_end_matches('s') {
        "byte" => Some(1),
        "kilobyte" | "kb" => Some(1 << 10),
        "megabyte" | "mb" => Some(1 << 20),
        "gigabyte" | "gb" => Some(1 << 30),
        other => other.strip_prefix("byte*").and_then(|factor| {
            let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
            base.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)
        }),
    };
    bytes.ok_or_else(|| DescriptorError::UnknownUnit { unit: text.to_owned() })
}

pub(super) fn all<'a>(
    node: Node<'a, 'a>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'a>> {
    node.descendants().filter(move |it| it.tag_name().name() == name)
}

pub(super) fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.attributes().find(|it| it.name() == name).map(|it| it.value())
}

/// An attribute that is not empty. oVirt writes `parentRef=""` for a disk without a parent.
fn given<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    attribute(node, name).map(str::trim).filter(|value| !value.is_empty())
}

/// The text of a child element.
pub(super) fn field<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = node.children().find(|it| it.tag_name().name().eq_ignore_ascii_case(name))?;
    child.text().map(str::trim)
}
