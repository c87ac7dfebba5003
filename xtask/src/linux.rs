//! `cargo xtask linux-guest`: runs Debian's kernel under our VMM, on an emulated host with a standard KVM.
//!
//! ```text
//! tests/linux/image.sh   Debian's kernel, busybox, our VMM   ->  <target>/linux/{vmlinuz,initrd}
//! tests/linux/disk.sh    Debian on a disk that boots         ->  <target>/linux/debian.raw
//! QEMU                   emulates the host, with AMD-V       ->  <target>/linux/console.log
//! tests/linux/jobs       the tests (jobs) that the host runs; each job that begins must pass
//! ```

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::builder::PossibleValuesParser;

use crate::command::{cargo, root, run, target_dir};
use crate::suite::BROKEN_PROMISE;
use crate::{linux_pc, qemu, setup};

/// Boot Debian's kernel under bellwether-vmm, on a host with a standard KVM: a QEMU machine with
/// emulated AMD-V, so that this machine needs no KVM. Each job tests one guest feature.
///
/// Jobs (all of them, if none is given):
///   boot-1, boot-4   bzImage and initrd, 1 or 4 vCPUs: detects its hardware, powers off by ACPI
///   boot-pvh         the same with the unpacked vmlinux, through its PVH entry, 2 vCPUs
///   reboot           the guest resets the machine
///   power-button     the guest receives the power button event and shuts down
///   restore-1        a guest that checks its memory, registers and clocks is saved and restored, then
///   restore-4        once more with pre-copy; 1 or 4 vCPUs
///   day              a guest stays saved for a day, then the host's clock goes back by an hour
///   disk             a guest is migrated twice under continuous disk I/O
///   net              two guests on a bridge and a stream between them, while each in turn is migrated
///   hotplug          a disk and a NIC are hotplugged, migrated with the guest, and removed
///   agent            qemu-guest-agent and the balloon driver respond before and after a migration
///   watchdog         a guest that stops reloading its watchdog is stopped; with Debian's other kernel
///   hvc0             the kernel prints on the virtio console, and receives input from it
///   vsock            host and guest reach each other through sockets without a network (socat)
///   ipxe             iPXE boots through SeaBIOS, is migrated at its prompt, and gets an address
///   no-bridge        a NIC without its bridge is refused
///   disk-image       Debian on a disk with GRUB boots through SeaBIOS to a login, is migrated
///                    there with pre-copy, accepts a login, and shuts down
///
/// Jobs for the machine type pc-1; all but netboot migrate their guest:
///   chipset          INTx, the ACPI PM timer, the RTC and SMBIOS
///   chipset-firmware the same through SeaBIOS and OVMF
///   uefi             a kernel boots through OVMF, and its boot entry survives a power cut
///   netboot          SeaBIOS with iPXE, and OVMF, boot from the network
///   cd-bios, cd-uefi GRUB's rescue CD and memtest86+ boot and take keys, checked by screenshot
///   display          Linux's driver sets a mode, and its console takes typed text
///   input            the PS/2 keyboard and the USB tablet
///   e1000            the driver's self-test, jumbo frames, TCP and hotplug
///   legacy           a 32-bit kernel without virtio drivers on SATA, a CD and e1000
///   tpm, hyperv      the TPM's state, and the Hyper-V clock
///   installer        Debian's installer in a cluster, driven by a VNC client through `bell vm vnc`
///
/// A job takes some minutes and up to 3.5 GiB of memory. Missing packages are installed, such as QEMU,
/// firmware and ISO images. The first run downloads 100 MB from the Debian archive, and
/// 100 MB more for disk-image; LAB_MIRROR selects another mirror. The full output is in
/// <target>/linux/console.log, and for pc-1 in <target>/linux/pc/.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Use the release build of the VMM: slower to build, faster to run
    #[arg(long)]
    release: bool,
    /// The jobs to run [default: all]
    #[arg(value_name = "JOB", value_parser = PossibleValuesParser::new(all_jobs()), hide_possible_values = true)]
    jobs: Vec<String>,
}

const JOBS: [&str; 18] = [
    "boot-1",
    "boot-4",
    "boot-pvh",
    "reboot",
    "power-button",
    "restore-1",
    "restore-4",
    "day",
    "disk",
    "net",
    "hotplug",
    "agent",
    "watchdog",
    "hvc0",
    "vsock",
    "ipxe",
    "no-bridge",
    DISK_IMAGE,
];
const DISK_IMAGE: &str = "disk-image";
/// Emulation on a busy machine is slow, so this timeout only catches hangs.
const LONGEST_PER_JOB: Duration = Duration::from_secs(1200);

pub fn all_jobs() -> Vec<&'static str> {
    [&JOBS[..], &linux_pc::JOBS].concat()
}

pub fn run_command(args: &Args) -> Result<()> {
    let jobs: Vec<&str> = args.jobs.iter().map(String::as_str).collect();
    let jobs = if jobs.is_empty() { all_jobs() } else { jobs };
    setup::ensure_linux_packages()?;
    let place = target_dir(true).join("../linux");
    fs::create_dir_all(&place).with_context(|| format!("make {}", place.display()))?;
    let place = place.canonicalize()?;
    build_programs(args.release)?;
    let (binaries, check) = (target_dir(!args.release), target_dir(false).join("check"));
    let (pc_jobs, jobs): (Vec<_>, Vec<_>) =
        jobs.into_iter().partition(|job| linux_pc::JOBS.contains(job));
    if !jobs.is_empty() {
        let files = [&place, &binaries.join("bellwether-vmm"), &check];
        run(Command::new(root().join("tests/linux/image.sh")).args(files))?;
        if jobs.contains(&DISK_IMAGE) {
            make_disk(&place)?;
        }
        let console = place.join("console.log");
        run_jobs(&jobs, &console, |jobs| boot_host(&place, &console, jobs))?;
    }
    if !pc_jobs.is_empty() {
        let place = place.join("pc");
        let boot = |jobs: &[&str]| linux_pc::boot_host(&place, &binaries, &check, jobs);
        run_jobs(&pc_jobs, &place.join("console.log"), boot)?;
    }
    Ok(())
}

/// Runs the jobs. The emulator sometimes freezes or aborts, and a new host then continues with the interrupted job.
/// Each job gets one such retry.
fn run_jobs(jobs: &[&str], console: &Path, boot: impl Fn(&[&str]) -> Result<()>) -> Result<()> {
    let (mut text, mut left) = (String::new(), jobs);
    loop {
        eprintln!("host: {} jobs; its console is {}", left.len(), console.display());
        let _none_yet = fs::remove_file(console);
        let ended = boot(left);
        let latest = String::from_utf8_lossy(&fs::read(console).unwrap_or_default()).into_owned();
        text = format!("{text}\n{latest}");
        let last = latest.lines().rfind(|line| line.starts_with("JOB ")).unwrap_or_default();
        let begins = |job: &str| format!("JOB {job} begins");
        match left.iter().position(|job| last.trim_end() == begins(job)) {
            Some(index) if ended.is_err() && text.matches(&begins(left[index])).count() == 1 => {
                eprintln!("the emulated host was lost during the job {}", left[index]);
                left = &left[index..];
            }
            _ => {
                fs::write(console, &text)?;
                return ended.and(judge(&text, jobs, console));
            }
        }
    }
}

fn build_programs(release: bool) -> Result<()> {
    let profile: &[&str] = if release { &["--release"] } else { &[] };
    run(&mut cargo(&[&["build", "-p", "bellwether-vmm"][..], profile].concat()))?;
    // The program runs on a system without a C library.
    let package = ["rustc", "--release", "-p", "bellwether-linux-check", "--bin", "check"];
    run(&mut cargo(&[&package[..], &["--", "-C", "target-feature=+crt-static"]].concat()))
}

/// Makes the disk image, unless there is one that is newer than its recipe.
fn make_disk(place: &Path) -> Result<()> {
    let recipe = root().join("tests/linux/disk.sh");
    let age = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified());
    if age(&place.join("debian.raw")).ok() > age(&recipe).ok() {
        return Ok(());
    }
    eprintln!("building a Debian disk image; this takes minutes");
    run(Command::new(recipe).arg(place))
}

/// Runs the host until it powers itself off.
fn boot_host(place: &Path, console: &Path, jobs: &[&str]) -> Result<()> {
    let file = |name: &str| place.join(name).display().to_string();
    let line = format!(
        "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable no_timer_check longest={} jobs={}",
        LONGEST_PER_JOB.as_secs(),
        jobs.join(",")
    );
    // The host ends a hung job by itself, and can then report that job's logs. This timeout only catches a hang of the
    // whole host.
    let longest = LONGEST_PER_JOB * (jobs.len() as u32 + 1);
    let mut command = Command::new(root().join("tests/linux/run-host"));
    command
        .arg(console)
        .arg(longest.as_secs().to_string())
        .env("PATH", qemu::search_path()?)
        // The emulated AMD-V does not intercept XSETBV, so guests would lose the features that they enable with that
        // instruction. XSAVE is therefore off. So is AVX, which QEMU would still offer although it is useless without
        // XSAVE.
        .args(["-accel", "tcg,thread=multi,tb-size=256"])
        .args(["-cpu", "max,+svm,+npt,-xsave,-avx,-avx2"])
        // Give the emulated host one CPU for each vCPU of its largest guest. With fewer, QEMU's AMD-V occasionally
        // writes into the emulated host's own memory, and then that host's kernel panics or its guest triple-faults.
        .args(["-machine", "q35,usb=off,vmport=off", "-m", "1280", "-smp", "4"])
        .args(["-kernel", &file("vmlinuz"), "-initrd", &file("initrd"), "-append", &line]);
    if jobs.contains(&DISK_IMAGE) {
        let disk = file("debian.raw").replace(',', ",,");
        command
            .args(["-drive", &format!("file={disk},format=raw,if=none,id=disk,snapshot=on")])
            .args(["-device", "virtio-blk-pci,drive=disk"]);
    }
    run(&mut command)
}

/// Checks that every job has reported success.
fn judge(text: &str, jobs: &[&str], console: &Path) -> Result<()> {
    let outcomes = text.lines().filter(|line| line.starts_with("JOB ")).map(str::trim_end);
    outcomes.clone().filter(|line| !line.ends_with("begins")).for_each(|line| println!("{line}"));
    // A guest's checker has found wrong memory or data, which a retry must not excuse.
    let fatal = text.lines().find(|line| line.contains("FATAL"));
    let passed = |job: &&&str| {
        let words = format!("JOB {job} passed ");
        outcomes.clone().any(|line| line.starts_with(&words))
    };
    let failed: Vec<&str> = jobs.iter().filter(|job| !passed(job)).copied().collect();
    if failed.is_empty() {
        Ok(())
    } else {
        if let Some(line) = fatal {
            eprintln!("{BROKEN_PROMISE}{line}");
        }
        bail!("failed: {}; the output is in {}", failed.join(", "), console.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    #[test]
    fn job_without_a_result_counts_as_failed() {
        let console = PathBuf::from("/c");
        let text =
            "JOB boot-1 begins\r\nJOB boot-1 passed after 7 s\r\nJOB reboot FAILED after 3 s\n";
        assert!(judge(text, &["boot-1"], &console).is_ok());
        let failed = judge(text, &["boot-1", "boot-4", "reboot"], &console).unwrap_err();
        assert!(failed.to_string().starts_with("failed: boot-4, reboot;"), "{failed}");
    }

    #[test]
    fn a_job_is_repeated_once_if_its_host_is_lost() {
        let console = std::env::temp_dir().join(format!("bw-console-{}", std::process::id()));
        for (losses, expected_boots, passes) in [(0, 1, true), (1, 2, true), (9, 2, false)] {
            let boots = std::cell::Cell::new(0);
            let result = run_jobs(&["a", "b"], &console, |jobs| {
                let is_lost = boots.replace(boots.get() + 1) < losses;
                let before = if jobs == ["b"] { "" } else { "JOB a passed after 1 s\n" };
                let after = if is_lost { "" } else { "JOB b passed after 1 s\n" };
                fs::write(&console, format!("{before}JOB b begins\r\n{after}"))?;
                if is_lost { bail!("killed") } else { Ok(()) }
            });
            assert_eq!((boots.get(), result.is_ok()), (expected_boots, passes));
        }
        fs::remove_file(console).unwrap();
    }

    #[test]
    fn every_job_is_in_the_help_and_has_a_shell_function() {
        let jobs = fs::read_to_string(root().join("tests/linux/jobs")).unwrap();
        let help = <Args as clap::Args>::augment_args(clap::Command::new("it"))
            .render_long_help()
            .to_string();
        for job in JOBS {
            assert!(help.contains(job), "{job}");
            assert!(jobs.contains(&format!("job_{}()", job.replace('-', "_"))), "{job}");
        }
    }
}
