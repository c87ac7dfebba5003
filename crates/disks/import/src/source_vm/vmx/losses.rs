//! Reports the settings of a `.vmx` file that have no counterpart here.

use bellwether_proto::v1;

use super::settings::Settings;
use crate::Error;
use crate::source_vm::common;

/// Kinds of device, each with what users call it.
const DEVICES: [(&str, &str); 10] = [
    ("usb", "USB controllers and devices"),
    ("ehci", "USB controllers and devices"),
    ("usb_xhci", "USB controllers and devices"),
    ("serial", "serial ports"),
    ("parallel", "parallel ports"),
    ("floppy", "floppy drives"),
    ("sound", "sound devices"),
    ("sharedfolder", "shared folders"),
    ("pcipassthru", "PCI passthrough, SR-IOV and vGPU devices"),
    ("nvdimm", "persistent memory devices and their contents"),
];
/// The last parts of the keys below `sched.` that reserve, limit or weight a resource.
const ALLOCATIONS: [&str; 9] = [
    "min",
    "minsize",
    "max",
    "shares",
    "affinity",
    "latencysensitivity",
    "pin",
    "throughputcap",
    "bandwidthcap",
];
const ALLOCATION_DEFAULTS: [&str; 8] =
    ["", "0", "-1", "normal", "all", "off", "false", "unlimited"];
/// The beginnings of the keys that only record VMware's own state, or describe its chipset and tools.
const BOOKKEEPING_PREFIXES: &str = ".encoding config.version virtualhw. vmci0. pcibridge hpet0. chipset. svga. \
    tools. toolscripts. toolsinstallmanager. powertype. softpoweroff uuid. vc.uuid viv.moid vm.createdate \
    vm.lastpowerrequesttimestamp nvram extendedconfigfile migrate. vmotion. ftcpt. replay. checkpoint. snapshot. \
    sched.swap. sched.cpu.units numa.autosize. monitor.phys_bits_used vmxstats. remotedisplay.maxconnections log. \
    gui. guestinfo.detailed. guestinfo.vmtools. guestinfo.appinfo guestos.detailed. hostcpuid. guestcpuid. \
    usercpuid. evccompatibilitymode messagebus. unity. vtpm. encryption. vmx.encryptiontype sharedfolder.maxnum";
/// The same for the ends of keys. The models of controllers and NICs are replaced anyway.
const BOOKKEEPING_SUFFIXES: &str = ".pcislotnumber .virtualdev .redo .saswwid .subnqnuuid .cookie ctkenabled \
    .generatedaddressoffset .uptcompatibility .allowguestconnectioncontrol .checkmacaddress .externalid";

/// Consumes all remaining settings.
pub(super) fn note(vm: &mut v1::SourceVm, mut settings: Settings<'_>) -> Result<(), Error> {
    for (kind, name) in DEVICES {
        for device in settings.devices(kind)? {
            settings.discard(&format!("{device}."));
            let sentence = format!("{name} are not kept");
            if !vm.differences.contains(&sentence) {
                vm.differences.push(sentence);
            }
        }
    }
    note_allocations(vm, &mut settings);
    if let Ok(cores @ 2..) = settings.take("cpuid.corespersocket").parse::<u32>() {
        vm.differences.push(format!("the topology of {cores} cores per socket is not kept"));
    }
    let mut unknown = settings.keys("");
    unknown.retain(|key| !is_bookkeeping(key));
    common::note_unknown(vm, &unknown);
    Ok(())
}

fn note_allocations(vm: &mut v1::SourceVm, settings: &mut Settings<'_>) {
    let mut changed = Vec::new();
    for key in settings.keys("sched.") {
        let is_allocation = key.rsplit('.').next().is_some_and(|last| ALLOCATIONS.contains(&last));
        if is_allocation && !ALLOCATION_DEFAULTS.contains(&settings.word(&key).as_str()) {
            changed.push(key);
        }
    }
    if !changed.is_empty() {
        let keys = common::listed(&changed);
        vm.differences.push(format!("reservations, limits and shares are not kept: {keys}"));
    }
}

fn is_bookkeeping(key: &str) -> bool {
    BOOKKEEPING_PREFIXES.split(' ').any(|prefix| key.starts_with(prefix))
        || BOOKKEEPING_SUFFIXES.split(' ').any(|suffix| key.ends_with(suffix))
}
