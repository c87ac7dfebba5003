//! SeaBIOS boots from a SATA disk and from a CD, and the VMM's API works on both.

use std::path::Path;

use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_proto::v1::{AdjustRequest, Devices, Disk, DiskSize, Hardware, LoadRequest};
use tempfile::tempdir;
use tonic::Code;

use crate::common::{Config, Vmm, assert_refused, disk, loader};
use crate::disk_move::{copy, mirror};
use crate::firmware::next_sector;
use crate::plug::plug;

const BLOCK: usize = 2048;
const FIRST_LABEL: usize = 20;

/// Builds an El Torito CD that boots the test loader. Every 512-byte sector of the image carries a label, and the
/// loader prints the first label of each block that it reads. CD blocks have 2048 bytes, so it prints every fourth
/// label.
fn bootable_cd() -> Vec<u8> {
    let mut image = vec![0; 4 << 20];
    loader::label(&mut image, 4 * FIRST_LABEL);
    let mut put = |block: usize, at: usize, bytes: &[u8]| {
        image[block * BLOCK + at..][..bytes.len()].copy_from_slice(bytes);
    };
    put(16, 0, b"\x01CD001\x01");
    // The boot record points to the boot catalog. The catalog's default entry loads four sectors without emulation.
    put(17, 0, b"\0CD001\x01EL TORITO SPECIFICATION");
    put(17, 0x47, &[18]);
    put(18, 0, &[1]);
    put(18, 0x1c, &[0xaa, 0x55, 0x55, 0xaa, 0x88, 0, 0, 0, 0, 0, 4, 0, 19]);
    put(19, 0, &loader::boot_sector(FIRST_LABEL as u16));
    image
}

fn on(bus: &str, path: &Path) -> Disk {
    let (path, read_only) = (path.display().to_string(), bus == "cdrom");
    Disk { path, format: "raw".into(), read_only, bus: bus.into(), ..Default::default() }
}

fn pc(disks: &[Disk]) -> Config {
    let mut config = Config::new();
    let spec = config.spec();
    (spec.kernel, spec.cmdline, spec.disks) = (String::new(), String::new(), disks.to_vec());
    spec.hardware = Some(Hardware { machine: "pc-1".into(), ..Default::default() });
    config
}

async fn problems(vmm: &mut Vmm, disks: &[Disk]) -> String {
    plug(vmm, Devices { disks: disks.to_vec(), nics: vec![] }).await.problems.concat()
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_sata_disk_boots_and_is_moved_resized_and_migrated() {
    let directory = tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| disk(directory.path(), name, 4 << 20));
    std::fs::write(&first, loader::disk()).unwrap();
    let mut config = pc(&[on("sata", &first)]);
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    assert_eq!(next_sector(&mut source.console().await).await, 1);
    for disks in [&[][..], &[on("sata", &first), on("sata", &second)]] {
        assert!(problems(&mut source, disks).await.contains("shut the VM down first"));
    }
    copy(&mut source, [&first, &second]).await.unwrap();
    mirror(&mut source, Verb::Switch, [&first, &second]).await.unwrap();
    std::fs::write(&first, []).unwrap();
    config.spec().disks = vec![on("sata", &second)];
    // The migration's destination opens the disk before the source resizes it. The migration must still succeed.
    let mut target = Vmm::created(directory.path(), &config).await;
    let disk = Some(DiskSize { path: second.display().to_string(), bytes: 8 << 20 });
    source.client.adjust(AdjustRequest { disk, ..Default::default() }).await.unwrap();
    target.load(&source.save(directory.path(), 1).await.unwrap().file.unwrap()).await.unwrap();
    source.stop().await;
    target.start(2).await.unwrap();
    let mut console = target.console().await;
    let sector = next_sector(&mut console).await;
    assert!(sector > 1 && next_sector(&mut console).await == sector + 1);
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_shared_cd_boots_and_is_swapped_and_other_images_are_refused() {
    let directory = tempdir().unwrap();
    let [first, second, blank] =
        ["first", "second", "blank"].map(|name| disk(directory.path(), name, 1 << 20));
    [&first, &second].into_iter().for_each(|path| std::fs::write(path, bootable_cd()).unwrap());
    let mut refused = Vmm::created(directory.path(), &pc(&[on("cdrom", &blank)])).await;
    assert_refused(refused.start(1).await, Code::InvalidArgument, &["not an ISO", "as a disk"]);

    let mut config = pc(&[on("cdrom", &first)]);
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    Vmm::running(directory.path(), &pc(&[on("cdrom", &first)]), 1).await.stop().await;
    assert_eq!(next_sector(&mut source.console().await).await, 4 * FIRST_LABEL);
    assert!(problems(&mut source, &[on("cdrom", &blank)]).await.contains("not an ISO"));

    // The target is created with an empty drive, and gets the CD that the guest was saved with.
    config.spec().disks.clear();
    let file = source.save(directory.path(), 1).await.unwrap().file;
    let mut target = Vmm::created(directory.path(), &config).await;
    target.client.load(LoadRequest { file, fit: true, ..Default::default() }).await.unwrap();
    source.stop().await;
    target.start(2).await.unwrap();
    let mut console = target.console().await;
    let sector = next_sector(&mut console).await;
    assert!(sector > 4 * FIRST_LABEL && next_sector(&mut console).await == sector + 4);

    let wanted = Devices { disks: vec![on("cdrom", &second)], nics: vec![] };
    let swapped = plug(&mut target, wanted).await;
    assert_eq!((swapped.disks, swapped.problems), (vec![second.display().to_string()], vec![]));
    // The first read after a CD change fails, and the loader prints `!` for a failed read.
    console.wait_text("!").await;
}
