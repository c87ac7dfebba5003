//! Tests the data movers that prepare an imported guest, as processes of a real agent.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_proto::v1;
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::mover_output::Kind as Output;
use bellwether_test_support::guests::{NIC_RULE, StandInV2v, debugfs, write_linux};
use bellwether_test_support::own_network::run;
use bellwether_test_support::wait::wait_until;
use tonic::Status;

use crate::common::{Lab, kill};
use crate::host_backups::{finish, start};
use crate::real_vmm::vmm;

const MAC: &str = "00:50:56:aa:00:01";

/// The agent jails its movers only if its VMM supports the jail, which the stand-in does not.
async fn lab(search_path: Option<String>) -> Lab {
    let mut lab = Lab::without_agent(vmm()).await;
    lab.environment.extend(search_path.map(|it| ("PATH".into(), it)));
    lab.restart_agent().await;
    lab
}

fn file(lab: &Lab, path: &Path) -> v1::FileRef {
    let storage = v1::StorageRef { path: lab.storage().display().to_string(), ..<_>::default() };
    v1::FileRef { storage: Some(storage), path: path.display().to_string() }
}

fn changes(lab: &Lab) -> PathBuf {
    lab.storage().join("changes")
}

/// The job that keeps the name of a NIC from VMware.
fn naming(lab: &Lab, disks: &[PathBuf]) -> v1::GuestJob {
    let linux_names = vec!["ens192".into(), "eth0".into()];
    let disk = |path| v1::GuestDisk { file: Some(file(lab, path)), sector_bytes: 0 };
    v1::GuestJob {
        disks: disks.iter().map(PathBuf::as_path).map(disk).collect(),
        nics: vec![v1::SourceNic { mac: MAC.into(), linux_names, ..<_>::default() }],
        ..<_>::default()
    }
}

fn conversion(lab: &Lab, disks: &[PathBuf]) -> v1::GuestJob {
    v1::GuestJob { changes: Some(file(lab, &changes(lab))), ..naming(lab, disks) }
}

async fn notes(lab: &Lab, job: v1::GuestJob) -> Result<String, Status> {
    for output in finish(start(lab, Job::Guest(job)).await).await? {
        if let Output::GuestReport(report) = output {
            return Ok(report.notes.join("\n"));
        }
    }
    panic!("the job has sent no report");
}

async fn apply(lab: &Lab, disks: &[PathBuf]) {
    let disks = disks.iter().map(|disk| file(lab, disk)).collect();
    let job = v1::ApplyJob { changes: Some(file(lab, &changes(lab))), disks };
    finish(start(lab, Job::Apply(job)).await).await.unwrap();
}

/// The process that has this directory open.
fn holder_of(directory: &Path) -> u32 {
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let mut files = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        if files.any(|it| fs::read_link(it.path()).is_ok_and(|path| path == directory)) {
            return process.file_name().to_str().unwrap().parse().unwrap();
        }
    }
    panic!("no process has {} open", directory.display())
}

fn contents(disks: &[PathBuf]) -> Vec<Vec<u8>> {
    disks.iter().map(|disk| fs::read(disk).unwrap()).collect()
}

#[tokio::test]
async fn a_guestfish_that_fails_costs_only_a_note() {
    let programs = tempfile::tempdir().unwrap();
    let search_path = StandInV2v::new(programs.path()).search_path();
    std::os::unix::fs::symlink("/bin/false", programs.path().join("guestfish")).unwrap();
    let lab = lab(Some(search_path)).await;
    let disks = [lab.storage().join("disk")];
    fs::write(&disks[0], [1; 4096]).unwrap();
    assert_eq!(notes(&lab, naming(&lab, &disks)).await.unwrap(), "");
    write_linux(&disks[0], "ens192");
    let notes = notes(&lab, naming(&lab, &disks)).await.unwrap();
    assert!(notes.contains("not kept") && notes.contains("libguestfs-test-tool"), "{notes}");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn only_a_whole_conversion_yields_changes_and_none_writes_the_disks() {
    let programs = tempfile::tempdir().unwrap();
    let v2v = StandInV2v::new(programs.path());
    let lab = lab(Some(v2v.search_path())).await;
    let disks = ["a", "b"].map(|name| lab.storage().join(name));
    let mut expected = vec![vec![1; 1 << 20], vec![2; (1 << 20) + 512]];
    for (disk, data) in disks.iter().zip(&expected) {
        fs::write(disk, data).unwrap();
    }
    let succeed = StandInV2v::SUCCEED;
    for (commands, reason) in [
        (format!("qemu-io -c 'write 0 1k' -c 'sigraise 9' $1 || {succeed}"), "incomplete"),
        ("say info 'This guest does not have virtio drivers installed.'".into(), "virtio-win"),
        (r#"say error "$(id -u) $(grep -c : /proc/net/dev)"; exit 1"#.into(), ": 1879048192 1;"),
    ] {
        v2v.set(&commands);
        let status = notes(&lab, conversion(&lab, &disks)).await.unwrap_err();
        assert!(status.message().contains(reason) && !changes(&lab).exists(), "{status}");
    }

    v2v.set(&format!(
        "qemu-io -c 'write -z 512 128k' -c 'discard 512k 256k' $1; qemu-io -c 'write -P 9 1M 512' $2
         say warning 'no agent'; {succeed}"
    ));
    assert!(notes(&lab, conversion(&lab, &disks)).await.unwrap().ends_with("warns: no agent"));
    assert!(contents(&disks) == expected);
    apply(&lab, &disks).await;
    expected[0][512..][..128 << 10].fill(0);
    expected[1][1 << 20..].fill(9);
    assert!(contents(&disks) == expected);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_cancelled_conversion_leaves_no_process_or_file() {
    an_ended_conversion_leaves_nothing(false).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_killed_conversion_leaves_no_process_or_file() {
    an_ended_conversion_leaves_nothing(true).await;
}

async fn an_ended_conversion_leaves_nothing(kills: bool) {
    let programs = tempfile::tempdir().unwrap();
    let v2v = StandInV2v::new(programs.path());
    v2v.set(r#"say message "$HOME"; tail -n 0 -f "$0""#);
    let lab = lab(Some(v2v.search_path())).await;
    let disks = [lab.storage().join("disk")];
    fs::write(&disks[0], [1; 4096]).unwrap();
    let mut call = start(&lab, Job::Guest(conversion(&lab, &disks))).await;
    let home = loop {
        if let Some(Output::Progress(progress)) =
            call.outputs.message().await.unwrap().unwrap().kind
            && let Some(home) = progress.step.strip_prefix("virt-v2v: ")
        {
            break PathBuf::from(home);
        }
    };
    assert!(home.exists() && v2v.is_running());
    assert!(fs::read_to_string(lab.dir.path().join("agent.log")).unwrap().contains("jail is on"));
    if kills {
        kill(holder_of(&home));
    } else {
        drop(call);
    }
    wait_until("the conversion to end", || !home.exists() && !v2v.is_running()).await;
    assert!(!changes(&lab).exists());
}

#[tokio::test]
#[ignore = "needs guestfish with libguestfs-xfs"]
async fn a_labelled_rule_is_written_once_and_not_into_a_hibernated_guest() {
    let programs = tempfile::tempdir().unwrap();
    let v2v = StandInV2v::new(programs.path());
    v2v.set(StandInV2v::SUCCEED);
    let lab = lab(Some(v2v.search_path())).await;
    let disks = ["root", "swap", "other"].map(|name| lab.storage().join(name));
    write_linux(&disks[0], "ens192");
    debugfs(&disks[0], &["-w"], "ea_set /etc/udev security.selinux system_u:object_r:etc_t:s0");
    let swap = File::create(&disks[1]).unwrap();
    swap.set_len(1 << 20).unwrap();
    run(Command::new("/sbin/mkswap").arg("-q").arg(&disks[1]));
    // This plain swap area must not be taken for an encrypted one of the guest's.
    File::create(&disks[2]).unwrap().set_len(1 << 20).unwrap();
    run(Command::new("/sbin/mkswap").args(["-q", "-L", "plain"]).arg(&disks[2]));
    swap.write_all_at(b"S1SUSPEND\0", 4086).unwrap();
    let before = contents(&disks);
    let report = notes(&lab, naming(&lab, &disks)).await.unwrap();
    assert!(report.contains("hibernated") && contents(&disks) == before, "{report}");

    let refusal = notes(&lab, conversion(&lab, &disks)).await.unwrap_err();
    assert!(refusal.message().contains("is hibernated"), "{refusal}");

    swap.write_all_at(&[7; 4096], 0).unwrap();
    let put = |path: &str, text: &str| {
        let file = lab.dir.path().join("file");
        fs::write(&file, text).unwrap();
        debugfs(&disks[0], &["-w"], &format!("rm {path}"));
        debugfs(&disks[0], &["-w"], &format!("write {} {path}", file.display()));
    };
    put("/etc/fstab", "/dev/vda / ext4 defaults 0 1\n/dev/mapper/s none swap sw 0 0\n");
    put("/etc/crypttab", "s /dev/vdb none plain\n");
    let report = notes(&lab, naming(&lab, &disks)).await.unwrap();
    assert!(report.contains("swap is encrypted"), "{report}");
    let refusal = notes(&lab, conversion(&lab, &disks)).await.unwrap_err();
    assert!(refusal.message().contains("swap is encrypted"), "{refusal}");

    let swap = "/dev/mapper/s none swap sw 0 0\nLABEL=plain none swap sw 0 0";
    put("/etc/fstab", &format!("/dev/vda / ext4 defaults 0 1\n{swap}\n"));
    put("/etc/crypttab", "s /dev/vdb /dev/urandom swap\ndata /dev/vdd none luks\n");
    let report = notes(&lab, naming(&lab, &disks)).await.unwrap();
    assert!(
        report.starts_with("wrote") && report.ends_with(&format!("{MAC} is `ens192`")),
        "{report}"
    );
    let rule = debugfs(&disks[0], &[], &format!("cat {NIC_RULE}"));
    assert!(rule.contains(MAC) && rule.ends_with("NAME=\"ens192\"\n"), "{rule}");
    let inode = debugfs(&disks[0], &[], &format!("stat {NIC_RULE}"));
    assert!(inode.contains("0644") && inode.contains("object_r:etc_t"), "{inode}");
    run(Command::new("/sbin/e2fsck").arg("-fn").arg(&disks[0]));

    let before = contents(&disks);
    let report = notes(&lab, naming(&lab, &disks)).await.unwrap();
    assert!(report.contains("already") && contents(&disks) == before, "{report}");
}

#[tokio::test]
#[ignore = "needs virt-v2v and mmdebstrap"]
async fn virt_v2v_converts_debian() {
    let lab = lab(None).await;
    // The guest names its disk as on SATA. The file of zeros becomes a hole, and so the free space that virt-v2v needs.
    let files = lab.dir.path().join("files");
    fs::create_dir_all(files.join("etc")).unwrap();
    fs::write(files.join("etc/fstab"), "/dev/sda1 / ext4 defaults 0 1\n").unwrap();
    fs::write(files.join("zeros"), vec![0; 128 << 20]).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/linux/disk.sh");
    run(Command::new(script).arg(lab.storage()).arg(files));
    let disks = [lab.storage().join("debian.raw")];
    let root = PathBuf::from(format!("{}?offset=1048576", disks[0].display()));

    let report = notes(&lab, conversion(&lab, &disks)).await.unwrap();
    assert!(report.contains("has converted"), "{report}");
    assert!(debugfs(&root, &[], "cat /etc/fstab").starts_with("/dev/sda1"));
    apply(&lab, &disks).await;
    assert!(debugfs(&root, &[], "cat /etc/fstab").starts_with("/dev/vda1"));
    assert!(debugfs(&root, &[], "cat /etc/initramfs-tools/modules").contains("virtio_blk"));
    run(Command::new("/sbin/e2fsck").arg("-fn").arg(root));
}
