//! Checks and installs a machine's prerequisites: a C compiler and linker, Rust's own tools, and what tests use.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::apt::{self, Changes};
use crate::command::{cargo, find, is_installed, root, run as run_command};
use crate::{kvm, qemu};

/// Install what is missing on this machine.
///
/// Installs, only where missing: a C compiler and linker (apt: gcc, libc6-dev), the compiler of ACPI tables,
/// firmware, a boot loader and disk images for tests (acpica-tools, seabios, grub-common, grub-pc-bin,
/// e2fsprogs, qemu-utils), and rustfmt and clippy (rustup). `cargo xtask test` and `verify` do this
/// themselves. Debian has no S3 server, so where micromamba exists, it installs MinIO from conda-forge into
/// target/minio. Without `minio` there or in PATH, the tests of S3 are skipped, and their parts of the full
/// suite fail.
///
/// Most of the parts `slow-*` also install guestfish, libguestfs-xfs and virt-v2v, which this
/// command does not. They depend on QEMU and systemd. Where /boot has no kernel, Debian's is installed with
/// them (linux-image-amd64). If that fails, the part runs its other tests, and then fails. The part `crates`
/// installs fence-agents.
///
/// It prints which packages apt will install or upgrade, and never removes one. Where installing QEMU for
/// `lab` or `linux-guest` would remove a package, QEMU is unpacked into <target>/qemu and runs from there.
/// Any other conflict is an error that names the packages.
#[derive(clap::Args)]
pub struct Args {
    /// Also install cargo-nextest (parallel tests) and cargo-deny (licences), which can take some minutes
    #[arg(long)]
    tools: bool,
    /// Also install what the tests of CephFS, logins and monitoring run against: Ceph, slapd, Samba, Prometheus
    /// and aiosmtpd from apt, and schemathesis, Ansible, OpenTofu and PowerShell into target/tools.
    /// Debian starts slapd, Samba and
    /// Prometheus as services; the tests start their own, so you can disable those
    #[arg(long)]
    servers: bool,
}

/// A program, and the Debian package that has it.
const PACKAGES: [(&str, &[&str]); 1] = [("cc", &["gcc", "libc6-dev"])];
/// The packages that only tests need: the reference implementations of ACPI tables and of qcow2, firmware, boot
/// loaders, and the programs that networks, seeds, imports and guest services are tested against.
const TEST_PACKAGES: [(&str, &[&str]); 21] = [
    ("vncsnapshot", &["vncsnapshot"]),
    ("swtpm", &["swtpm"]),
    ("/usr/sbin/nft", &["nftables"]),
    ("/usr/sbin/dnsmasq", &["dnsmasq-base"]),
    ("/usr/sbin/qemu-ga", &["qemu-guest-agent"]),
    ("/sbin/fsck.vfat", &["dosfstools"]),
    ("/sbin/mkfs.xfs", &["xfsprogs"]),
    ("ip", &["iproute2"]),
    ("udevadm", &["udev"]),
    ("ping", &["iputils-ping"]),
    ("busybox", &["busybox-static"]),
    ("mcopy", &["mtools"]),
    ("xz", &["xz-utils"]),
    ("zstd", &["zstd"]),
    ("iasl", &["acpica-tools"]),
    ("qemu-img", &["qemu-utils"]),
    ("grub-mkimage", &["grub-common"]),
    ("/usr/lib/grub/i386-pc/boot.img", &["grub-pc-bin"]),
    ("mke2fs", &["e2fsprogs"]),
    ("/usr/share/OVMF/OVMF_CODE_4M.fd", &["ovmf"]),
    SEABIOS,
];
/// This is a file rather than a program, so it is looked up by its path.
const SEABIOS: (&str, &[&str]) = ("/usr/share/seabios/bios-256k.bin", &["seabios"]);
/// The packages that only the lab needs.
const LAB_PACKAGES: [(&str, &[&str]); 13] = [
    ("grub-mkimage", &["grub-common"]),
    ("/usr/lib/grub/x86_64-efi/kernel.img", &["grub-efi-amd64-bin"]),
    ("/sbin/sfdisk", &["fdisk"]),
    ("mcopy", &["mtools"]),
    (qemu::PROGRAM, &[qemu::PACKAGE]),
    ("mmdebstrap", &["mmdebstrap"]),
    ("busybox", &["busybox-static"]),
    ("mke2fs", &["e2fsprogs"]),
    ("xz", &["xz-utils"]),
    ("zstd", &["zstd"]),
    ("setpriv", &["util-linux"]),
    ("qemu-img", &["qemu-utils"]),
    SEABIOS,
];
/// The packages that only Linux guests need.
const LINUX_PACKAGES: [(&str, &[&str]); 10] = [
    (qemu::PROGRAM, &[qemu::PACKAGE]),
    ("busybox", &["busybox-static"]),
    ("lz4", &["lz4"]),
    ("socat", &["socat"]),
    ("strip", &["binutils"]),
    ("setpriv", &["util-linux"]),
    ("mmdebstrap", &["mmdebstrap"]),
    ("mke2fs", &["e2fsprogs"]),
    ("/usr/lib/ipxe/ipxe.iso", &["ipxe"]),
    SEABIOS,
];
/// The packages that read single files from backups. apt installs no recommended packages here, so each is named.
const GUESTFISH_PACKAGES: [(&str, &[&str]); 2] = [
    ("guestfish", &["guestfish"]),
    ("/usr/lib/x86_64-linux-gnu/guestfs/supermin.d/packages-xfs", &["libguestfs-xfs"]),
];
const VIRT_V2V_PACKAGES: [(&str, &[&str]); 3] =
    [("virt-v2v", &["virt-v2v"]), ("nbdkit", &["nbdkit"]), ("mmdebstrap", &["mmdebstrap"])];
const KERNEL: (&str, &[&str]) = ("/boot/vmlinuz", &["linux-image-amd64"]);
const COMPONENTS: [(&str, &str); 2] = [("cargo-fmt", "rustfmt"), ("cargo-clippy", "clippy")];
pub const NEXTEST: &str = "cargo-nextest";
pub const DENY: &str = "cargo-deny";

pub fn run(args: &Args) -> Result<()> {
    ensure_test_packages()?;
    ensure_components();
    if args.tools {
        ensure_cargo_tool(NEXTEST)?;
        ensure_cargo_tool(DENY)?;
    }
    if args.servers {
        crate::web::ensure_servers()?;
    }
    match kvm::check() {
        Ok(()) => println!("this machine is ready"),
        Err(error) => println!("this machine is ready, and uses the emulated KVM: {error:#}"),
    }
    Ok(())
}

/// Installs the packages that are missing.
pub fn ensure_packages() -> Result<()> {
    ensure(&PACKAGES)
}

/// Installs the missing packages that tests need.
pub fn ensure_test_packages() -> Result<()> {
    ensure_packages()?;
    ensure(&TEST_PACKAGES)?;
    ensure_minio();
    Ok(())
}

/// Installs restic and borg, and returns a `PATH` that has them. Where it can, it takes restic from conda-forge, whose
/// release is newer than Debian's.
pub fn ensure_backup_peers() -> Result<OsString> {
    ensure(&[("borg", &["borgbackup"])])?;
    let prefix = root().join("target/tools/restic");
    if !is_installed("micromamba") {
        ensure(&[("restic", &["restic"])])?;
    } else if !prefix.join("bin/restic").exists() {
        from_conda_forge("restic", &prefix)?;
    }
    let path = env::var_os("PATH").unwrap_or_default();
    env::join_paths([prefix.join("bin")].into_iter().chain(env::split_paths(&path)))
        .context("add restic to PATH")
}

/// Installs the S3 server that backups are tested against, if that is possible.
fn ensure_minio() {
    let prefix = root().join("target/minio");
    if prefix.join("bin/minio").exists() || is_installed("minio") || !is_installed("micromamba") {
        return;
    }
    if let Err(error) = from_conda_forge("minio-server", &prefix) {
        eprintln!("warning: cannot install MinIO, so the tests of S3 are skipped: {error:#}");
    }
}

/// Installs what reads single files from backups, unless that would remove a package.
pub fn ensure_guestfish() {
    let mut packages = GUESTFISH_PACKAGES.to_vec();
    // The appliance of guestfish can boot the machine's own kernel. A second one could become the default at boot.
    if !has_kernel(Path::new("/boot")) {
        packages.push(KERNEL);
    }
    if let Err(error) = ensure(&packages) {
        eprintln!("warning: cannot install what the tests of guestfish need: {error:#}");
    }
}

/// Installs what converts a guest, and what makes one for that, unless that would remove a package.
pub fn ensure_virt_v2v() {
    if let Err(error) = ensure(&VIRT_V2V_PACKAGES) {
        eprintln!("warning: cannot install what the test of virt-v2v needs: {error:#}");
    }
}

fn has_kernel(boot: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(boot) else { return false };
    entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("vmlinuz-"))
}

pub fn from_conda_forge(package: &str, prefix: &Path) -> Result<()> {
    let mut micromamba = Command::new("micromamba");
    micromamba.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]);
    run_command(micromamba.arg(prefix).arg(package))
}

/// Installs the missing packages that the lab and every build need.
pub fn ensure_lab_packages() -> Result<()> {
    ensure_packages()?;
    ensure(&LAB_PACKAGES)
}

/// Installs the missing packages that Linux guests need.
pub fn ensure_linux_packages() -> Result<()> {
    ensure_packages()?;
    ensure(&LINUX_PACKAGES)
}

/// Installs the missing packages for benchmarks that compare with QEMU.
pub fn ensure_qemu() -> Result<()> {
    ensure(&[(qemu::PROGRAM, &[qemu::PACKAGE]), SEABIOS])
}

/// Installs the packages of those programs that are missing.
pub fn ensure(packages: &[(&str, &[&str])]) -> Result<()> {
    let is_present =
        |program: &str| is_installed(program) || (program == qemu::PROGRAM && qemu::is_unpacked());
    let missing: Vec<&str> = packages
        .iter()
        .filter(|(program, _)| !is_present(program))
        .flat_map(|(_, packages)| packages.iter().copied())
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let wanted = missing.join(" ");
    if !is_installed("apt-get") {
        bail!("these packages are missing, and there is no apt-get to install them: {wanted}");
    }
    eprintln!("missing packages: {wanted}");
    provide(&missing)
        .with_context(|| format!("set up {wanted} (manually: apt-get install {wanted})"))
}

fn provide(missing: &[&str]) -> Result<()> {
    apt::update()?;
    let plan = Plan::choose(missing, apt::simulate)?;
    if !plan.install.is_empty() {
        apt::install(&plan.install)?;
    }
    if plan.unpack_qemu { qemu::unpack(&apt::simulate(&[qemu::PACKAGE])?) } else { Ok(()) }
}

/// A plan for providing the missing packages without removing any installed one.
#[derive(PartialEq, Eq, Debug)]
struct Plan<'a> {
    install: Vec<&'a str>,
    unpack_qemu: bool,
}

impl<'a> Plan<'a> {
    fn choose(missing: &[&'a str], simulate: impl Fn(&[&str]) -> Result<Changes>) -> Result<Self> {
        let mut plan = Self { install: missing.to_vec(), unpack_qemu: false };
        let mut removed = simulate(missing)?.removed;
        if !removed.is_empty() && missing.contains(&qemu::PACKAGE) {
            plan.install.retain(|package| *package != qemu::PACKAGE);
            plan.unpack_qemu = true;
            removed = simulate(&plan.install)?.removed;
        }
        if !removed.is_empty() {
            bail!(
                "installing {} would remove {}. Setup never removes packages, so nothing was installed",
                plan.install.join(" "),
                removed.join(" ")
            );
        }
        Ok(plan)
    }
}

/// Installs the missing rustup components. If rustup is absent, this does nothing: the distribution's packages must
/// provide the components, and a command that needs a missing one reports it.
pub fn ensure_components() {
    for (program, component) in COMPONENTS {
        if !is_installed(program) && is_installed("rustup") {
            let added = run_command(Command::new("rustup").args(["component", "add", component]));
            if let Err(error) = added {
                eprintln!("warning: {error:#}");
            }
        }
    }
}

/// Installs a cargo tool if it is missing, and returns its path. Prefers conda-forge's build, because compiling one
/// takes minutes.
pub fn ensure_cargo_tool(name: &str) -> Result<PathBuf> {
    if let Some(installed) = find(name) {
        return Ok(installed);
    }
    let prefix = root().join("target/tools").join(name);
    let program = prefix.join("bin").join(name);
    if !program.exists()
        && is_installed("micromamba")
        && let Err(error) = from_conda_forge(name, &prefix)
    {
        eprintln!("warning: {error:#}; compiling {name} instead");
    }
    if !program.exists() {
        run_command(cargo(&["install", "--locked", "--debug", name, "--root"]).arg(&prefix))?;
    }
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates apt on a machine where installing the package `conflicting` would remove `qemu-utils`.
    fn machine(conflicting: &str) -> impl Fn(&[&str]) -> Result<Changes> {
        move |packages| {
            let conflicts = packages.contains(&conflicting);
            Ok(Changes::parse(if conflicts { "Remv qemu-utils [1:10.0.2]" } else { "" }))
        }
    }

    #[test]
    fn without_a_conflict_everything_is_installed() {
        let plan = Plan::choose(&[qemu::PACKAGE, "lz4"], machine("socat")).unwrap();
        assert_eq!(plan, Plan { install: vec![qemu::PACKAGE, "lz4"], unpack_qemu: false });
    }

    #[test]
    fn qemu_is_unpacked_where_installing_it_would_remove_a_package() {
        let plan = Plan::choose(&[qemu::PACKAGE, "lz4"], machine(qemu::PACKAGE)).unwrap();
        assert_eq!(plan, Plan { install: vec!["lz4"], unpack_qemu: true });
    }

    #[test]
    fn plan_that_would_remove_another_package_is_refused_and_names_it() {
        let refused = Plan::choose(&[qemu::PACKAGE, "lz4"], machine("lz4")).unwrap_err();
        assert!(refused.to_string().contains("lz4 would remove qemu-utils"), "{refused}");
    }
}
