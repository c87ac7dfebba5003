//! Measures imports of other products' VMs. Times are those of whole commands, from a cold page cache.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::Site;
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::process::{processes_of, status_field};
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_test_support::qemu::StorageDaemon;
use bellwether_test_support::vhdx::{MIB, VhdxFile, export_hyperv};
use serde_json::json;
use tokio::process::Command;

use crate::disk;

const TURNS: usize = 5;
const UPLOAD_TURNS: usize = 3;
/// The two ways to run `qemu-img convert`. The faster one counts.
const CACHED: &[&str] = &["-t", "writeback"];
const DIRECT: &[&str] = &["-t", "none", "-T", "none", "-W", "-m", "16"];
const MANY: usize = 100;
/// The size of a small VM's disk, and the data on a disk that is adopted.
const SMALL_MIB: u64 = 16;

pub async fn measure(site: Site, mib: u64) -> Result<(Site, Report, Vec<String>)> {
    let mut report = Report::default();
    adoption(&site, &mut report).await?;
    for format in ["qcow2", "vmdk"] {
        copy(&site, &mut report, format, mib).await?;
    }
    uploaded_cutover(&site, &mut report, mib).await?;
    cutover_in_place(&site, &mut report, mib).await?;
    many(&site, &mut report).await?;
    let version = Command::new("qemu-img").arg("--version").output().await?.stdout;
    let version = String::from_utf8(version)?.lines().next().unwrap_or_default().to_owned();
    Ok((site, report, vec![version]))
}

/// An empty directory on the storage.
fn staging(site: &Site) -> Result<PathBuf> {
    let directory = site.cluster.storage().join("staging");
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir(&directory)?;
    Ok(directory)
}

/// Writes the Proxmox configuration of the VM `vm-NUMBER`, and returns the path for its disk.
fn describe(directory: &Path, number: usize, format: &str) -> Result<PathBuf> {
    let file = format!("vm-{number}-disk-0.{format}");
    let config = format!("memory: 64\nostype: l26\nvirtio0: local:{number}/{file}\n");
    fs::write(directory.join(format!("{number}.conf")), config)?;
    Ok(directory.join(file))
}

async fn import(site: &Site, directory: &Path, options: &str) -> Result<f64> {
    timed(site, directory, &format!("vm import {} --yes {options}", directory.display())).await
}

/// The time of a command that reads `source`.
async fn timed(site: &Site, source: &Path, line: &str) -> Result<f64> {
    disk::evict(source)?;
    let started = Instant::now();
    site.bell(line).await?;
    Ok(started.elapsed().as_secs_f64())
}

async fn check_and_delete(site: &Site, vm: &str, expected: &Path) -> Result<()> {
    let spec = site.cluster.admin().vm(vm).await?.spec.unwrap_or_default();
    disk::ensure_same(spec.disks[0].path.as_ref(), expected)?;
    disk::evict(expected)?;
    site.bell(&format!("vm delete {vm} --delete-disks --yes")).await.map(drop)
}

async fn delete(site: &Site, number: usize) -> Result<()> {
    site.bell(&format!("vm delete vm-{number} --delete-disks --yes")).await.map(drop)
}

async fn adoption(site: &Site, report: &mut Report) -> Result<()> {
    let (mut small, mut large) = (Vec::new(), Vec::new());
    for _ in 0..TURNS {
        for (gib, times) in [(1, &mut small), (100, &mut large)] {
            let directory = staging(site)?;
            let path = describe(&directory, 100, "raw")?;
            disk::fill(&path, SMALL_MIB)?;
            File::options().write(true).open(path)?.set_len(gib << 30)?;
            times.push(import(site, &directory, "--adopt").await?);
            delete(site, 100).await?;
        }
    }
    let (small, large) = (median(small), median(large));
    let details = json!({ "1_gib_s": small, "100_gib_s": large });
    report.add("adoption_100_gib_ratio", large / small, Goal::AtMost(1.2), details);
    Ok(())
}

/// Converts an image, and flushes the result, as an import does.
async fn convert(options: &[&str], from: &Path, format: &str, to: &Path) -> Result<()> {
    let mut convert = Command::new("qemu-img");
    convert.arg("convert").args(options).args(["-O", format]).arg(from).arg(to);
    ensure!(convert.status().await?.success(), "qemu-img failed");
    Ok(File::open(to)?.sync_all()?)
}

async fn copy(site: &Site, report: &mut Report, format: &str, mib: u64) -> Result<()> {
    let (directory, raw) = (staging(site)?, site.cluster.storage().join("peer.raw"));
    let image = describe(&directory, 100, format)?;
    disk::fill(&raw, mib)?;
    convert(DIRECT, &raw, format, &image).await?;
    let (mut ours, mut cached, mut direct) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..TURNS {
        for (options, times) in [(CACHED, &mut cached), (DIRECT, &mut direct)] {
            fs::remove_file(&raw)?;
            disk::evict(&directory)?;
            let started = Instant::now();
            convert(options, &image, "raw", &raw).await?;
            times.push(started.elapsed().as_secs_f64());
        }
        ours.push(import(site, &directory, "").await?);
        check_and_delete(site, "vm-100", &raw).await?;
    }
    fs::remove_file(raw)?;
    let (ours, cached, direct) = (median(ours), median(cached), median(direct));
    let details =
        json!({ "bellwether_s": ours, "qemu_img_cached_s": cached, "qemu_img_direct_s": direct });
    let ratio = ours / cached.min(direct);
    report.add(&format!("copy_{format}_ratio"), ratio, Goal::AtMost(1.1), details);
    Ok(())
}

/// A QEMU source changes 1 % of its disk, in pieces of 1 MiB. `bell` uploads it, also for the cold import.
async fn uploaded_cutover(site: &Site, report: &mut Report, mib: u64) -> Result<()> {
    let (directory, storage) = (staging(site)?, site.cluster.storage());
    // No node looks for disks in the root of the storage.
    let image = storage.join(describe(&directory, 100, "qcow2")?.strip_prefix(&directory)?);
    let (raw, options) = (storage.join("peer.raw"), format!("--disk-dir {}", storage.display()));
    disk::fill(&raw, mib)?;
    convert(DIRECT, &raw, "qcow2", &image).await?;
    let qmp = site.cluster.root().join("source.qmp");
    let (mut cold, mut warm) = (Vec::new(), Vec::new());
    for turn in 1..=UPLOAD_TURNS {
        let mut source = StorageDaemon::start(&qmp, &[&image]);
        import(site, &directory, &format!("{options} --warm --qmp {}", qmp.display())).await?;
        for piece_mib in (0..mib).step_by(100) {
            source.write(0, piece_mib << 20, &vec![turn as u8; MIB]);
        }
        source.quit();
        warm.push(timed(site, &image, "vm cutover vm-100 --yes").await?);
        fs::remove_file(&raw)?;
        convert(DIRECT, &image, "raw", &raw).await?;
        check_and_delete(site, "vm-100", &raw).await?;
        disk::evict(&image)?;
        cold.push(import(site, &directory, &options).await?);
        delete(site, 100).await?;
    }
    fs::remove_file(raw)?;
    fs::remove_file(image)?;
    add_cutover(report, "cutover_uploaded_ratio", warm, cold);
    Ok(())
}

/// The same for Hyper-V, whose files a node reads in place.
async fn cutover_in_place(site: &Site, report: &mut Report, mib: u64) -> Result<()> {
    let (directory, raw) = (staging(site)?, site.cluster.storage().join("peer.raw"));
    disk::fill(&raw, mib)?;
    let (file, mut piece) = (File::options().read(true).write(true).open(&raw)?, vec![0; MIB]);
    let mut base = VhdxFile::new(1, mib << 20, 512);
    let mut top = VhdxFile::new(2, mib << 20, 512).with_parent(1, "relative_path", "sql.vhdx");
    for offset in (0..mib << 20).step_by(MIB) {
        file.read_exact_at(&mut piece, offset)?;
        base.write(offset as usize, &piece);
        if (offset >> 20).is_multiple_of(100) {
            piece.fill(7);
            top.write(offset as usize, &piece);
            file.write_all_at(&piece, offset)?;
        }
    }
    fs::write(directory.join("sql.vhdx"), base.bytes)?;
    fs::write(directory.join("top.avhdx"), top.bytes)?;
    let (mut cold, mut warm) = (Vec::new(), Vec::new());
    for _ in 0..TURNS {
        export_hyperv(&directory, "Running", "top.avhdx", "sql.vhdx")?;
        import(site, &directory, "--warm").await?;
        export_hyperv(&directory, "Off", "top.avhdx", "")?;
        warm.push(timed(site, &directory, "vm cutover sql --yes").await?);
        check_and_delete(site, "sql", &raw).await?;
        cold.push(import(site, &directory, "").await?);
        site.bell("vm delete sql --delete-disks --yes").await?;
    }
    fs::remove_file(raw)?;
    add_cutover(report, "cutover_in_place_ratio", warm, cold);
    Ok(())
}

fn add_cutover(report: &mut Report, name: &str, warm: Vec<f64>, cold: Vec<f64>) {
    let (cold, warm) = (median(cold), median(warm));
    let details = json!({ "cutover_s": warm, "cold_s": cold });
    report.add(name, warm / cold, Goal::AtMost(0.05), details);
}

/// The highest peak resident memory of any controller.
fn controller_kib(site: &Site) -> u64 {
    let mut most = 0;
    for process in processes_of(site.cluster.root()) {
        if process.program == "bellwether-controller" {
            let text = status_field(process.pid, "VmHWM").unwrap_or_default();
            most = most.max(text.trim_end_matches("kB").trim().parse().unwrap_or_default());
        }
    }
    most
}

async fn many(site: &Site, report: &mut Report) -> Result<()> {
    let mut one = Vec::new();
    let directory = staging(site)?;
    disk::fill(&describe(&directory, 100, "raw")?, SMALL_MIB)?;
    for _ in 0..TURNS {
        one.push(import(site, &directory, "").await?);
        delete(site, 100).await?;
    }
    for number in 101..100 + MANY {
        disk::fill(&describe(&directory, number, "raw")?, SMALL_MIB)?;
    }
    for process in processes_of(site.cluster.root()) {
        // This resets the peak.
        let _may_have_ended = fs::write(format!("/proc/{}/clear_refs", process.pid), "5");
    }
    let before_kib = controller_kib(site);
    let (one, all) = (median(one), import(site, &directory, "").await?);
    let growth_kib = controller_kib(site) - before_kib;
    let details = json!({ "one_s": one, "all_s": all, "controller_growth_kib": growth_kib });
    report.add("100_vms_time_per_vm_ratio", all / MANY as f64 / one, Goal::AtMost(1.2), details);
    Ok(())
}
