//! `cargo xtask lab`: builds the images from which the lab's hosts boot, and starts the lab.
//!
//! ```text
//! tests/lab/hosts/image.sh   Debian's packages       ->  <target>/lab-hosts/   kept until the recipe changes
//! cargo xtask package   our programs            ->  <target>/package/
//! tests/lab/hosts/layer.sh   ours, over Debian       ->  <target>/lab-hosts/   every time
//! tests/lab/hosts/debian.sh  Debian guests' disks    ->  <target>/lab-hosts/   when the lab needs one; kept
//! bellwether-lab        machines, networks, cluster, scenarios
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::cluster::build_guest;
use crate::command::{Profile, build_programs, root, run};
use crate::lab_tests::{self, Kind};
use crate::suite::BROKEN_PROMISE;
use crate::{package, qemu, setup};

const HELP: &str = "\
Runs a cluster of emulated hosts on this machine. Each host is a QEMU machine with Debian's kernel and
KVM, under software emulation, so this machine needs neither /dev/kvm nor root.

Usage: cargo xtask lab [--profile PROFILE] [--hosts SYSTEM] <command> [options]

Commands:
  up         Boot the hosts, form a cluster, and open a prompt
             [--nodes N]  hosts besides the storage server, 1 to 5 (default 3)
             [--storage nfs|ceph|own|lun]  the shared storage (default nfs); ceph needs root; own is managed
                          Ceph; lun is an iSCSI LUN that the nodes serve
             [--keep]     leave it running in the background
             [--bare]     form no cluster, so that you can follow the manual by hand
             [--debian]   with the image for the step `vm NAME from a debian image`
             [--cloud]    with the image for `import cloud image NAME`, and the network `default`
             [--libvirt]  with the host for `vm NAME under libvirt`; needs root
  run        Run scenarios: `run power-loss freeze-and-thaw`, `run FILE`, `run --standard`, `run --all`
             [--nodes N] [--storage nfs|ceph|own|lun]  as for `up`
             [--json]     print what was measured
             [--times N]  run each of them N times
  scenarios  List the scenarios
  tests      Run the VMM's and the agent's KVM tests inside a host; `tests plug boot`
             runs those of these modules
             [--share 2/4]  only the second quarter of the modules
             [--vlans]      instead, the tests of taps that need a kernel with VLAN filtering
  clusters   Run the cluster tests inside a host, minutes for each; takes modules, tests
             or `--share` in the same way
             [--real-kvm]   only those that the emulated KVM cannot run; also for `tests`
  exec       Run a command of this machine inside such a host: `exec PROGRAM ARGUMENT..`
  image      Only build the hosts' boot image

With a lab that is up (another terminal, or `up --keep`):
  list       Show the hosts with their power and link states
  ssh NODE [COMMAND]  Run a command in a host, or open a root shell there
  console NODE        Watch a host's serial console; Ctrl-] leaves it
  do STEP    Run one scenario step: `do power off node2`
  down       Stop the lab and remove its files

Options, before the command:
  --profile PROFILE  How our programs are built: `lab` (the default), `release`, or `dev`, which takes
                     what `cargo xtask test` has built and is slower in the hosts
  --hosts SYSTEM     What the hosts run: `debian-12` (the default), `debian-13` with the newest kernel
                     of its backports, or `mixed`, in which the odd nodes run Debian 13

Example:
  cargo xtask lab up --keep
  cargo xtask lab ssh node1 bell node list
  cargo xtask lab run power-loss
  cargo xtask lab down

Needs about 3 GiB of memory, and packages that it installs if they are missing (qemu-system-x86,
qemu-utils, seabios, mmdebstrap, busybox-static); it removes none. The first time it downloads 150 MB of
Debian packages; LAB_MIRROR names another mirror. docs/dev/lab.md explains steps and files.";

/// The directory with the files from which the hosts' boot image is built.
const RECIPE: &str = "tests/lab/hosts";
/// The lab commands that boot hosts.
const BOOTING: [&str; 6] = ["up", "run", "image", TESTS, CLUSTERS, EXEC];
const EXEC: &str = "exec";
const TESTS: &str = "tests";
const CLUSTERS: &str = "clusters";
/// The programs that `--storage ceph` needs on this machine, with their Debian packages.
const CEPH_PACKAGES: [(&str, &[&str]); 5] = [
    ("ceph", &["ceph-common"]),
    ("ceph-mon", &["ceph-mon"]),
    ("ceph-osd", &["ceph-osd"]),
    ("ceph-mds", &["ceph-mds"]),
    ("/bin/ip", &["iproute2"]),
];

/// The exit status of `bellwether-lab run` if data was lost or two runners wrote one disk.
const UNSAFE_STATUS: i32 = 3;

pub fn run_command(arguments: &[&str]) -> Result<()> {
    // The lab prints its own errors, so only its exit status is passed on.
    match status_with(arguments, None)? {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// Runs a lab command, and returns its exit status. If `released` is given, the hosts start with the programs of an
/// earlier release from that directory.
pub fn status_with(arguments: &[&str], released: Option<&Path>) -> Result<i32> {
    let Some(mut lab) = prepare(arguments, released)? else { return Ok(0) };
    let status = lab.status().context("start bellwether-lab")?;
    report_broken_promise(status);
    Ok(status.code().unwrap_or(1))
}

/// Runs a lab command, and returns its standard output, also if it fails.
pub fn output_of(arguments: &[&str]) -> Result<Vec<u8>> {
    let Some(mut lab) = prepare(arguments, None)? else { return Ok(Vec::new()) };
    let output = lab.stderr(Stdio::inherit()).output().context("start bellwether-lab")?;
    report_broken_promise(output.status);
    Ok(output.stdout)
}

fn report_broken_promise(status: ExitStatus) {
    if status.code() == Some(UNSAFE_STATUS) {
        eprintln!("{BROKEN_PROMISE}the lab lost data or ran a VM twice; see above");
    }
}

/// Builds what a lab command needs, and returns the process that runs it. Returns `None` if nothing is left to do.
fn prepare(arguments: &[&str], released: Option<&Path>) -> Result<Option<Command>> {
    let (profile, arguments) = match arguments {
        ["--profile", name, rest @ ..] => {
            let known = Profile::parse(name);
            (known.with_context(|| format!("there is no profile `{name}`\n\n{HELP}"))?, rest)
        }
        rest => (Profile::Lab, rest),
    };
    let (suites, arguments): (&[&str], _) = match arguments {
        ["--hosts", "debian-12", rest @ ..] => (&["bookworm"], rest),
        ["--hosts", "debian-13", rest @ ..] => (&["trixie"], rest),
        ["--hosts", "mixed", rest @ ..] => (&["bookworm", "trixie"], rest),
        ["--hosts", ..] => bail!("`--hosts` takes debian-12, debian-13 or mixed"),
        rest => (&["bookworm"], rest),
    };
    let command = match arguments.first() {
        None => bail!("a command is required\n\n{HELP}"),
        Some(&"-h" | &"--help" | &"help") => {
            println!("{HELP}");
            return Ok(None);
        }
        Some(command) => *command,
    };
    let boots = BOOTING.contains(&command) && !arguments.iter().any(|word| is_help(word));
    let place = profile.directory().join("../lab-hosts");
    fs::create_dir_all(&place).with_context(|| format!("make {}", place.display()))?;
    let place = place.canonicalize()?;
    let mut lab = Command::new(profile.directory().join("bellwether-lab"));
    let mut words: Vec<PathBuf> = arguments.iter().map(PathBuf::from).collect();
    if boots {
        setup::ensure_lab_packages()?;
        if arguments.iter().any(|word| matches!(*word, "ceph" | "--storage=ceph")) {
            setup::ensure(&CEPH_PACKAGES)?;
        }
        let with = if arguments.iter().any(|word| matches!(*word, "own" | "--storage=own")) {
            "+ceph"
        } else {
            ""
        };
        let images = suites.iter().map(|suite| ensure_image(&place, &format!("{suite}{with}")));
        let image = std::env::join_paths(images.collect::<Result<Vec<_>>>()?)?;
        make_layer(&place, profile, released)?;
        if arguments == ["image"] {
            println!("{}", image.display());
            return Ok(None);
        }
        lab.env("BELLWETHER_LAB_IMAGE", image);
        if let [TESTS | CLUSTERS, names @ ..] = arguments {
            setup::ensure_test_packages()?;
            let kind = if command == TESTS { Kind::Vms } else { Kind::Clusters(profile) };
            words = vec![TESTS.into(), lab_tests::list(&place, kind, names)?];
        } else if let [EXEC, line @ ..] = arguments {
            ensure!(!line.is_empty(), "`exec` needs a command");
            words = vec![TESTS.into(), lab_tests::list(&place, Kind::None, &[])?, "--".into()];
            words.extend(line.iter().map(PathBuf::from));
        }
    } else {
        build_lab(profile)?
    }
    lab.args(words)
        .env("PATH", qemu::search_path()?)
        .env("BELLWETHER_LAB_LAYER", place.join("layer.ext4"))
        .env("BELLWETHER_LAB_DEBIAN_SCRIPT", root().join(RECIPE).join("debian.sh"))
        .env("BELLWETHER_LAB_CEPH_SCRIPT", root().join("tests/lab/ceph.sh"))
        .env("BELLWETHER_LAB_LIBVIRT_SCRIPT", root().join("tests/lab/libvirt/run.sh"))
        .env("BELLWETHER_LAB_DIR", place.join("run"))
        .env("BELLWETHER_LAB_SCENARIOS", root().join("tests/lab/scenarios"));
    Ok(Some(lab))
}

fn is_help(word: &str) -> bool {
    matches!(word, "-h" | "--help")
}

/// Builds `bellwether-lab` if it is missing. In other profiles, building the packages also rebuilds the lab. In the
/// release profile it does not, so there this always runs cargo.
fn build_lab(profile: Profile) -> Result<()> {
    if profile.directory().join("bellwether-lab").is_file() && profile != Profile::Release {
        Ok(())
    } else {
        build_programs(profile, &["bellwether-lab", "bellwether-lab-agent"])
    }
}

/// Builds the Debian base image of the hosts, if it is missing or its recipe has changed.
fn ensure_image(place: &Path, suite: &str) -> Result<PathBuf> {
    let image = place.join(format!("image-{suite}-{:016x}", recipe()?));
    if image.join("root.ext4").is_file() {
        return Ok(image);
    }
    let making = place.join("making");
    if making.exists() {
        fs::remove_dir_all(&making)?;
    }
    fs::create_dir_all(&making)?;
    run(Command::new(root().join(RECIPE).join("image.sh")).arg(&making).arg(suite))?;
    // Rename atomically, so that an existing image is always complete.
    fs::rename(&making, &image).with_context(|| format!("make {}", image.display()))?;
    Ok(image)
}

/// A hash of the files from which the image is built.
fn recipe() -> Result<u64> {
    let directory = root().join(RECIPE);
    let names: BTreeSet<&str> = ["image.sh", "init", "masked", "modules", "packages"].into();
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for name in names {
        let file = directory.join(name);
        let bytes = fs::read(&file).with_context(|| format!("read {}", file.display()))?;
        for byte in bytes {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    Ok(hash)
}

/// Builds the file system layer that the hosts mount over Debian. It has our packages, the test guest and the lab
/// agent.
fn make_layer(place: &Path, profile: Profile, released: Option<&Path>) -> Result<()> {
    let packages = package::make_for_lab(profile)?;
    build_lab(profile)?;
    build_guest()?;
    let guest = root().join("demo/guest/target/release/bellwether-guest");
    let agent = profile.directory().join("bellwether-lab-agent");
    run(Command::new(root().join(RECIPE).join("layer.sh"))
        .args([place, &packages, &agent, &guest])
        .args(released))
}
