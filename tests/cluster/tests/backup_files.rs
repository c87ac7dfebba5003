//! Single files from backups, through libguestfs.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::backup::{SOON, Site};
use tokio::process::Command;

/// A system on ext4 with `/srv` on XFS in LVM, a disk with NTFS, two without partitions, and the system's two data disks.
const DISKS: &str = r#"
sparse a.raw 512M
sparse b.raw 32M
sparse c.raw 8M
sparse d.raw 8M
sparse e.raw 8M
sparse f.raw 8M
launch
part-init /dev/sda gpt
part-add /dev/sda p 2048 65535
part-add /dev/sda p 65536 -2048
part-set-gpt-guid /dev/sda 1 6f1c2a34-5b7d-4e89-9a01-23456789abcd
mkfs ext4 /dev/sda1
pvcreate /dev/sda2
vgcreate vg /dev/sda2
lvcreate srv vg 400
mkfs xfs /dev/vg/srv
mount /dev/sda1 /
mkdir /etc ; mkdir /bin ; mkdir /srv ; mkdir /odd ; mkdir /many ; mkdir /data
write /etc/fstab "PARTUUID=6f1c2a34-5b7d-4e89-9a01-23456789abcd / ext4 defaults 0 1\n"
write-append /etc/fstab "/dev/vg/srv /srv xfs defaults 0 2\n/dev/vdc1 /data ext4 defaults 0 2\n"
write /etc/passwd guest
write "/odd/a\"\n!b\xe9" odd
touch /odd/empty
ln-s ../../../../etc/passwd /odd/up
ln-s /etc/hostname /odd/out
mkfifo 0600 /odd/pipe
fill-dir /many 1001
mount /dev/vg/srv /srv
fill-pattern 0123456 3000000 /srv/large
umount-all
part-disk /dev/sdb mbr
mkfs ntfs /dev/sdb1
mount /dev/sdb1 / ; mkdir /Users ; write /Users/Report.txt windows
mkdir-p /dev/sdk ; write /dev/sdk/x kit ; umount-all
mkfs ext4 /dev/sdc ; mount /dev/sdc / ; write /bare bare ; umount-all
mkfs ext4 /dev/sdd blocksize:1024
part-disk /dev/sde mbr ; mkfs ext4 /dev/sde1 ; mount /dev/sde1 / ; write /which first ; umount-all
part-disk /dev/sdf mbr ; mkfs ext4 /dev/sdf1 ; mount /dev/sdf1 / ; write /which second ; umount-all
"#;

/// Creates the VM `web`. Its seed is `/dev/vdb` in the guest, so the first data disk is `/dev/vdc`.
async fn create_with_seed(site: &Site, system: &Path, data: &[PathBuf]) -> Result<()> {
    let kernel = site.cluster.guest("any")?.kernel;
    site.bell(&format!(
        "vm create web --memory 64M --no-nic --hostname web --kernel {} --disk path={},format=raw",
        kernel.display(),
        system.display()
    ))
    .await?;
    for disk in data {
        site.bell(&format!("vm disk add web path={},format=raw", disk.display())).await?;
    }
    Ok(())
}

async fn get(site: &Site, arguments: &str) -> Result<String> {
    let to = site.cluster.root().join("recovered");
    site.bell(&format!("backup files get {arguments} --latest --to {}", to.display())).await?;
    let text = fs::read_to_string(&to)?;
    Ok(fs::remove_file(to).map(|()| text)?)
}

#[tokio::test]
#[ignore = "needs guestfish with libguestfs-xfs"]
async fn files_are_read_from_every_layout_and_never_from_the_host() -> Result<()> {
    let mut site = Site::start(Options::patient(1)).await?;
    site.timeout = 10 * SOON;
    let storage = site.cluster.storage().to_owned();
    fs::write(storage.join("script"), DISKS.replace(" ; ", "\n"))?;
    let mut guestfish = Command::new("guestfish");
    // Not every KVM can boot the appliance.
    guestfish.env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg");
    let made = guestfish.args(["-f", "script"]).current_dir(&storage).output().await?;
    ensure!(made.status.success(), "{made:?}");
    let disks = ["a", "b", "c", "d", "e", "f"].map(|it| storage.join(format!("{it}.raw")));
    // This destroys the group descriptors, and leaves the superblock.
    fs::File::options().write(true).open(&disks[3])?.write_all_at(&[0xff; 4096], 2048)?;
    create_with_seed(&site, &disks[0], &disks[4..]).await?;
    site.create_with("data", &disks[1..4]).await?;
    site.bell("backup create web data").await?;
    site.bell("vm set web --name shop").await?;

    let large = "0123456".repeat(500_000);
    for (arguments, expected) in [
        ("shop /etc/passwd", "guest"),
        ("shop ../../odd/up", "guest"),
        ("shop /odd/a\"\u{fffd}0a!b\u{fffd}e9", "odd"),
        ("shop /odd/empty", ""),
        ("shop /data/which", "first"),
        ("shop /srv/large", &large[..3_000_000]),
        ("shop /large --filesystem /dev/vg/srv", &large[..3_000_000]),
        ("data C:\\users\\report.TXT", "windows"),
        ("data C:\\dev\\sdk\\x", "kit"),
        ("data /bare", "bare"),
        (&format!("data /bare {}", site.access(&site.repository())), "bare"),
    ] {
        ensure!(get(&site, arguments).await? == expected, "{arguments}");
    }
    let odd = site.bell("backup files list shop /odd --latest").await?["entries"].take();
    ensure!(odd[0]["name"] == "a\"\n!b\u{fffd}e9" && odd[2]["target"] == "/etc/hostname", "{odd}");
    let many = site.bell("backup files list shop /many --latest").await?;
    ensure!(many["entries"].as_array().map(Vec::len) == Some(1001));
    ensure!(site.movers().len() <= 3, "each request has started an appliance");
    for (arguments, words) in [
        ("shop /odd/out", "has no"),
        ("shop /odd/pipe", "not a regular file"),
        ("shop /etc", "not a regular file"),
        ("shop /etc/passwd --filesystem /dev/sdz", "choose one of"),
        ("data /any --filesystem /dev/sdc", "is damaged"),
    ] {
        let error = format!("{:#}", get(&site, arguments).await.err().context(arguments)?);
        ensure!(
            error.contains(words) && !site.cluster.root().join("recovered").exists(),
            "{error}"
        );
    }
    // A read shows damage to a backup only once the cluster has recorded it, with an event.
    let events = site.cluster.bell().text(&["event", "list"]).await?;
    ensure!(!events.contains("damaged backups"), "{events}");
    site.finish().await
}
