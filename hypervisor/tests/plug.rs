//! Hotplug of disks and NICs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{Config, Vmm, assert_refused, disk};
use bellwether_proto::v1::{Devices, Disk, LoadRequest, LockRequest, Nic, PlugReply, PlugRequest};
use bellwether_test_support::own_network::in_a_network_of_its_own;
use bellwether_test_support::wait::{wait_for, wait_until};
use bellwether_vmm::base::layout::PLUG_EVENT;
use bellwether_vmm::devices::PortDevice;
use bellwether_vmm::devices::line::Line;
use bellwether_vmm::devices::pci::PlugPorts;
use bellwether_vmm::devices::power::AcpiPm;
use tempfile::tempdir;
use tonic::Code;

const MIB: u64 = 1 << 20;

/// Registers of [`PlugPorts`], and of [`AcpiPm`].
const INSERTED: u16 = 0;
const LEAVING: u16 = 4;
const EJECT: u16 = 8;
const STATUS: u16 = 8;
const ENABLE: u16 = 10;

pub fn disks(paths: &[&Path]) -> Devices {
    let disk = |path: &&Path| Disk {
        path: path.display().to_string(),
        format: "raw".into(),
        ..Default::default()
    };
    Devices { disks: paths.iter().map(disk).collect(), nics: vec![] }
}

pub async fn plug(vmm: &mut Vmm, wanted: Devices) -> PlugReply {
    vmm.client.plug(PlugRequest { wanted: Some(wanted) }).await.unwrap().into_inner()
}

/// Repeats the request until the guest has released every device that is to be removed.
pub async fn plug_in_the_end(vmm: &mut Vmm, wanted: Devices) -> PlugReply {
    wait_for("the guest lets nothing go", async || {
        let plugged = plug(vmm, wanted.clone()).await;
        (!plugged.waits).then_some(plugged)
    })
    .await
}

/// Starts a guest, and waits until it handles hotplug events.
pub async fn listening(directory: &Path, config: &Config) -> Vmm {
    let mut vmm = Vmm::running(directory, config, 1).await;
    vmm.console().await.wait_for("tick 1 ").await;
    vmm
}

#[tokio::test]
async fn a_disk_is_hotplugged_used_migrated_and_unplugged() {
    let directory = tempdir().unwrap();
    let path = disk(directory.path(), "disk.raw", 8 * MIB);
    let config = Config::new();
    let mut source = listening(directory.path(), &config).await;
    let plugged = plug(&mut source, disks(&[&path])).await;
    assert_eq!(plugged.disks, [path.display().to_string()]);
    assert_eq!((plugged.waits, plugged.problems), (false, vec![]));
    let mut console = source.console().await;
    console.wait_for("slot 1 come").await;
    console.wait_for("disk sectors=16384 ro=0 records=0 last=none").await;
    console.wait_for("journal 5").await;
    // Repeating the request adds nothing.
    assert_eq!(plug(&mut source, disks(&[&path])).await.disks.len(), 1);

    let with_disk = config.clone().with_disk(&path);
    let mut other = Vmm::created(directory.path(), &with_disk).await;
    assert_refused(other.start(1).await, Code::FailedPrecondition, &["disk.raw", "in use"]);

    let mut target = source.moved(directory.path(), &with_disk).await;
    let mut console = target.console().await;
    let journal = console.number("journal").await;
    assert!(journal > 5, "the journal restarted at record {journal}");

    let plugged = plug(&mut target, disks(&[])).await;
    assert_eq!((plugged.disks.len(), plugged.waits), (1, true));
    assert_eq!(plug_in_the_end(&mut target, disks(&[])).await.disks, [] as [String; 0]);
    console.wait_for("slot 1 gone").await;
    other.start(1).await.unwrap();
    let scan = other.console().await.wait_for("disk sectors=16384").await;
    assert!(scan.contains("bad=0") && !scan.contains("last=none"), "{scan}");

    let second = disk(directory.path(), "second.raw", 4 * MIB);
    plug(&mut target, disks(&[&second])).await;
    console.wait_for("disk sectors=8192 ro=0 records=0").await;
    console.wait_for("journal 3").await;
}

/// A saved guest can have other devices than the VM's specification lists, if an agent was interrupted during a
/// hotplug.
#[tokio::test]
async fn a_restored_guest_gets_the_disks_that_it_was_saved_with() {
    let directory = tempdir().unwrap();
    let [first, second] =
        ["first.raw", "second.raw"].map(|name| disk(directory.path(), name, 8 * MIB));
    let config = Config::new();
    let mut source = listening(directory.path(), &config).await;
    plug(&mut source, disks(&[&first])).await;
    source.console().await.wait_for("journal 2").await;
    let file = source.save(directory.path(), 1).await.unwrap().file.unwrap();
    source.stop().await;
    let mut strict = Vmm::created(directory.path(), &config).await;
    assert_refused(strict.load(&file).await, Code::FailedPrecondition, &["1 disks"]);
    let mut target = Vmm::created(directory.path(), &config.clone().with_disk(&second)).await;
    // As in a failover, the new VMM acquires the claim before it loads the state.
    target.client.lock(LockRequest { epoch: 2, wait_ms: 0 }).await.unwrap();
    target
        .client
        .load(LoadRequest { file: Some(file), fit: true, ..Default::default() })
        .await
        .unwrap();
    target.start(2).await.unwrap();
    assert!(target.console().await.number("journal").await > 2);
    let current = target.client.plug(PlugRequest { wanted: None }).await.unwrap().into_inner();
    assert_eq!(current.disks, [first.display().to_string()]);
    let mut other = Vmm::created(directory.path(), &config.clone().with_disk(&first)).await;
    assert_refused(other.start(1).await, Code::FailedPrecondition, &["first.raw", "in use"]);
    Vmm::running(directory.path(), &config.with_disk(&second), 1).await;
}

#[tokio::test]
async fn a_failed_hotplug_is_reported_and_leaves_nothing_behind() {
    let directory = tempdir().unwrap();
    let good = disk(directory.path(), "good.raw", 8 * MIB);
    let held = disk(directory.path(), "held.raw", 8 * MIB);
    let odd = disk(directory.path(), "odd.raw", 1000);
    let image = disk(directory.path(), "image.raw", MIB);
    std::fs::write(&image, [b"QFI\xfb".to_vec(), vec![0; 2044]].concat()).unwrap();
    let _holder = Vmm::running(directory.path(), &Config::new().with_disk(&held), 1).await;
    let mut vmm = listening(directory.path(), &Config::new()).await;
    let missing = directory.path().join("missing.raw");
    for (path, words) in [
        (&missing, "No such file"),
        (&held, "in use by another VMM"),
        (&odd, "multiple of 512"),
        (&image, "qcow2"),
    ] {
        let plugged = plug(&mut vmm, disks(&[path, &good])).await;
        let name = path.display().to_string();
        assert_eq!(plugged.disks, [good.display().to_string()], "the other one comes");
        assert_eq!(plugged.problems.len(), 1, "{:?}", plugged.problems);
        assert!(plugged.problems[0].contains(words) && plugged.problems[0].contains(&name));
        plug_in_the_end(&mut vmm, disks(&[])).await;
    }
    let seventeen: Vec<PathBuf> =
        (0..17).map(|n| disk(directory.path(), &format!("{n}.raw"), MIB)).collect();
    let wanted: Vec<&Path> = seventeen.iter().map(AsRef::as_ref).collect();
    let plugged = plug(&mut vmm, disks(&wanted)).await;
    assert_eq!((plugged.disks.len(), plugged.problems.len()), (16, 1));
    assert!(plugged.problems[0].contains("slot 17"), "{:?}", plugged.problems);
}

/// The guest here is only the firmware. It finds nothing to boot, waits forever, and never enables hotplug events.
#[tokio::test]
#[ignore = "needs a real KVM"]
async fn devices_stay_unchanged_if_the_guest_ignores_hotplug() {
    let directory = tempdir().unwrap();
    let [first, second] =
        ["first.raw", "second.raw"].map(|name| disk(directory.path(), name, 8 * MIB));
    let mut config = Config::new().with_disk(&first);
    (config.spec().kernel, config.spec().cmdline) = Default::default();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    for wanted in [disks(&[&first, &second]), disks(&[])] {
        let plugged = plug(&mut vmm, wanted).await;
        assert_eq!(plugged.disks, [first.display().to_string()]);
        assert!(
            plugged.problems[0].contains("not accepting hotplug events"),
            "{:?}",
            plugged.problems
        );
    }
    // The failed hotplug has not locked the second disk, so another VMM can use it.
    Vmm::running(directory.path(), &Config::new().with_disk(&second), 1).await;
}

#[test]
fn a_nic_is_hotplugged_and_unplugged() {
    in_a_network_of_its_own("a_nic_is_hotplugged_and_unplugged", || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let directory = tempdir().unwrap();
            let mut vmm = listening(directory.path(), &Config::new()).await;
            let one_nic = |bridge: &str| Devices {
                nics: vec![Nic { bridge: bridge.into(), isolated: true, ..Default::default() }],
                disks: vec![],
            };
            let refused = plug(&mut vmm, one_nic("nowhere")).await;
            assert_eq!(refused.nics.len(), 0);
            assert!(refused.problems[0].contains("nowhere"), "{:?}", refused.problems);
            assert_eq!(plug(&mut vmm, one_nic("br0")).await.nics.len(), 1);
            let port = Path::new("/sys/class/net/br0/brif").read_dir().unwrap().next().unwrap();
            let tap = Path::new("/sys/class/net").join(port.unwrap().file_name());
            let isolated = std::fs::read_to_string(tap.join("brport/isolated")).unwrap();
            assert_eq!(isolated, "1\n");
            vmm.console().await.wait_for("slot 18 come").await;
            assert_eq!(plug_in_the_end(&mut vmm, disks(&[])).await.nics.len(), 0);
            wait_until("the tap stays", || !tap.exists()).await;
        });
    });
}

/// Creates the hotplug registers, without a guest.
fn ports() -> (Arc<AcpiPm>, PlugPorts) {
    let acpi_pm = Arc::new(AcpiPm::new(Line::unconnected()));
    (Arc::clone(&acpi_pm), PlugPorts::new(acpi_pm))
}

fn read(ports: &PlugPorts, offset: u16) -> u32 {
    let mut word = [0; 4];
    ports.read(offset, &mut word);
    u32::from_le_bytes(word)
}

#[test]
fn each_hotplug_event_is_reported_to_the_guest_once() {
    let (_, ports) = ports();
    ports.announce(3);
    ports.ask(4);
    assert_eq!([read(&ports, INSERTED), read(&ports, INSERTED)], [1 << 3, 0]);
    assert_eq!([read(&ports, LEAVING), read(&ports, LEAVING)], [1 << 4, 0]);
    ports.ask(4);
    assert_eq!(read(&ports, LEAVING), 0, "a repeated request is not signalled");
    ports.withdraw();
    ports.ask(4);
    assert_eq!(read(&ports, LEAVING), 1 << 4);
}

#[test]
fn an_ejected_slot_stays_released_until_it_is_reused() {
    let (_, ports) = ports();
    ports.write(EJECT, &(1u32 << 5).to_le_bytes());
    ports.write(EJECT, &[0xff]);
    assert_eq!([4, 5, 6].map(|slot| ports.is_ejected_by_guest(slot)), [false, true, false]);
    let saved = ports.save();
    ports.clear(5);
    assert!(!ports.is_ejected_by_guest(5));
    ports.restore(saved);
    assert!(ports.is_ejected_by_guest(5));
    ports.ask(5);
    assert!(!ports.is_ejected_by_guest(5), "an eject before the request must not count");
}

#[test]
fn guest_that_masks_the_hotplug_event_still_counts_as_supporting_hotplug() {
    let (acpi_pm, ports) = ports();
    assert!(!ports.has_listener());
    acpi_pm.write(ENABLE, &[1 << PLUG_EVENT, 0]);
    acpi_pm.write(ENABLE, &[0, 0]);
    assert!(ports.has_listener());
    ports.announce(1);
    let mut status = [0; 2];
    acpi_pm.read(STATUS, &mut status);
    assert_eq!(status, [1 << PLUG_EVENT, 0]);
    acpi_pm.write(STATUS, &status);
    acpi_pm.read(STATUS, &mut status);
    assert_eq!(status, [0, 0]);
}
