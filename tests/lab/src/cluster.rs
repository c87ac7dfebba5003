//! Manages the lab's cluster by running `bell` inside the hosts, as a user does.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use bellwether_test_support::wait::retry_every;
use serde_json::Value;

use crate::ceph::Storage;
use crate::lab::{Lab, STORAGE};
use crate::scenario::{VmForm, WatchdogBehaviour};
use crate::supply::SwitchMode;

pub(crate) const DATA: &str = "/var/lib/bellwether";
/// The path of the shared storage on the storage host. The nodes mount it at `STORAGE_PATH`.
const EXPORT: &str = "/export";
pub(crate) const STORAGE_PATH: &str = "/srv/bellwether";
/// Where `bell setup --ceph-disk` puts the default storage.
const MANAGED_CEPH_PATH: &str = "/var/lib/bellwether/cephfs/default";
/// The WWID of the LUN `san1`, and where `bell setup --lun` puts the default storage.
pub(crate) const LUN_WWID: &str = "36001405a100000000000000000000000";
const LUN_PATH: &str = "/var/lib/bellwether/luns/36001405a100000000000000000000000";
/// The script that connects the nodes to the LUNs of `--storage lun`, and injects faults into their paths.
pub(crate) const SAN: &str = "/usr/lib/lab/san";
/// The name of a storage that a scenario may add, and of its directory in the export.
const SECOND: &str = "second";
/// The path at which the nodes see the second storage. It is a symlink into the export, because one storage's path
/// cannot be inside another's.
const SECOND_PATH: &str = "/srv/second";
/// The timeout for one administrative command. TLS is slow under emulation, and starting a VM can take a minute on
/// hosts that run the debug build.
pub(crate) const COMMAND: Duration = Duration::from_secs(150);

/// The path of the cluster's default storage on the nodes.
pub(crate) fn default_storage(lab: &Lab) -> &'static str {
    match lab.storage() {
        Storage::Nfs | Storage::Ceph => STORAGE_PATH,
        Storage::Own => MANAGED_CEPH_PATH,
        Storage::Lun => LUN_PATH,
    }
}

/// The path of a test guest's disk on the nodes.
fn disk_path(lab: &Lab, name: &str) -> String {
    format!("{}/{name}.raw", default_storage(lab))
}

pub fn await_online(lab: &mut Lab, count: usize, limit: Duration) -> Result<()> {
    let from = any_well(lab)?;
    let lab = &*lab;
    retry(&format!("{count} nodes online"), limit, || {
        let nodes = bell_json(lab, &from, &["node", "list"])?;
        let online =
            nodes.as_array().into_iter().flatten().filter(|node| node["phase"] == "online");
        Ok((online.count() >= count).then_some(()))
    })
}

/// Waits until every node has mounted the default storage. An agent mounts a LUN only after its node is online.
pub fn await_default_storage(lab: &Lab, limit: Duration) -> Result<()> {
    let is_mounted = ["mountpoint", "-q", default_storage(lab)];
    for node in lab.nodes() {
        retry(&format!("{node} to mount the storage"), limit, || {
            lab.exec_ok(&node, &is_mounted, COMMAND).map(Some)
        })?;
    }
    Ok(())
}

/// Any node on which `bell` can be expected to work.
pub fn any_well(lab: &mut Lab) -> Result<String> {
    let nodes = lab.nodes();
    let well = nodes.into_iter().find(|node| lab.is_well(node));
    well.context("no lab node is usable: all are powered off, frozen or cut off")
}

/// Runs `bell` in a host.
pub fn bell(lab: &Lab, host: &str, words: &[&str]) -> Result<String> {
    bell_within(lab, host, words, COMMAND)
}

pub fn bell_within(lab: &Lab, host: &str, words: &[&str], limit: Duration) -> Result<String> {
    // `bell`'s default timeout of 15 s is too short for emulated hosts.
    let timeout = format!("{}s", limit.as_secs().saturating_sub(5));
    let mut argv = vec!["bell", "--timeout", &timeout];
    argv.extend(words);
    lab.exec_ok(host, &argv, limit)
}

pub fn bell_json(lab: &Lab, host: &str, words: &[&str]) -> Result<Value> {
    let mut words = words.to_vec();
    words.extend(["-o", "json"]);
    let text = bell(lab, host, &words)?;
    serde_json::from_str(&text)
        .with_context(|| format!("read the JSON of `bell {}`", words.join(" ")))
}

/// The node whose controller leads.
pub fn leader(lab: &mut Lab) -> Result<String> {
    let from = any_well(lab)?;
    let status = bell_json(lab, &from, &["cluster", "status"])?;
    let controllers = status["controllers"].as_array().into_iter().flatten();
    let leader = controllers.into_iter().find(|controller| controller["leader"] == true);
    let name = leader.and_then(|controller| controller["member"]["name"].as_str());
    Ok(name.context("the controllers have no leader")?.to_owned())
}

/// The cluster's report on whether a node can provide a fence proof.
pub fn proof_outlook(lab: &mut Lab, node: &str, proof: &str) -> Result<Value> {
    let from = any_well(lab)?;
    let node = bell_json(lab, &from, &["node", "show", node])?;
    let outlooks = node["proofs"].as_array().into_iter().flatten();
    let found = outlooks.into_iter().find(|outlook| outlook["proof"] == proof);
    Ok(found.cloned().unwrap_or_default())
}

/// Waits until `bell node show` gives one of these fencing methods for each storage of a node. Unless `methods`
/// includes `locks`, it also waits until no failover of the node's VMs would depend on the NFS server's lease.
pub fn await_fencing(lab: &mut Lab, node: &str, methods: &[&str], limit: Duration) -> Result<()> {
    let from = any_well(lab)?;
    let lab = &*lab;
    let what = format!("{node} to be fenced by {}", methods.join(" or "));
    retry_every(Duration::from_secs(1), &what, limit, || {
        let shown = bell_json(lab, &from, &["node", "show", node])?;
        let (storages, waiting) = (&shown["fencing"], &shown["vms_waiting_for_lease"]);
        let is_expected = |it: &Value| methods.iter().any(|method| it["method"] == *method);
        let all = storages.as_array().filter(|all| !all.is_empty());
        ensure!(all.is_some_and(|all| all.iter().all(is_expected)), "it has {storages}");
        let none_waits = waiting.as_array().is_some_and(Vec::is_empty);
        ensure!(none_waits || methods.contains(&"locks"), "{waiting} would wait for the lease");
        Ok(Some(()))
    })
}

/// Configures the watchdog of a node's fencer. Restarts the fencer if the setting has changed.
pub fn set_watchdog(lab: &Lab, node: &str, behaviour: WatchdogBehaviour) -> Result<()> {
    let word = match behaviour {
        WatchdogBehaviour::Off => "off",
        WatchdogBehaviour::Hardware => "hardware",
        WatchdogBehaviour::Software => "software",
    };
    lab.exec_ok(node, &["/usr/lib/lab/watchdog", word], COMMAND).map(drop)
}

/// Configures a host's fence device on every controller, or removes it.
pub fn set_switch(lab: &Lab, host: &str, manner: Option<SwitchMode>) -> Result<()> {
    lab.set_switch(host, manner.unwrap_or_default());
    let directory = format!("{DATA}/controller/power");
    let file = format!("{host}.toml");
    let settings =
        format!("agent = \"fence_lab\"\noff_ms = 10000\n[parameters]\nplug = \"{host}\"\n");
    let set = |node: String| match manner {
        None => {
            let file = format!("{directory}/{file}");
            lab.exec_ok(&node, &["rm", "-f", &file], COMMAND).map(drop)
        }
        Some(_) => own(lab, &node, &directory, &file, &settings),
    };
    lab.nodes().into_iter().try_for_each(set)
}

/// Configures every controller with a fence agent that can revoke a node's access to the NFS server.
pub fn obey(lab: &Lab) -> Result<()> {
    let output = lab.exec_ok(STORAGE, &["/usr/lib/lab/sshd"], COMMAND)?;
    let at = output.find("storage ssh-").context("the server's key is missing")?;
    let (key, known) = output.split_at(at);
    let directory = format!("{DATA}/controller/storage");
    let mut files = vec![("key".to_owned(), key.to_owned()), ("known_hosts".into(), known.into())];
    files.extend(lab.nodes().iter().map(|node| {
        let address = storage_address(node);
        let settings = format!(
            "agent = \"fence_bellwether_nfs\"\nstatus_ms = 60000\n[parameters]\nip = \"storage\"\n\
             plug = \"{address}\"\nlogin_timeout = 50\nidentity_file = \"{directory}/key\"\n"
        );
        (format!("{node}.toml"), settings)
    }));
    for node in lab.nodes() {
        for (name, content) in &files {
            own(lab, &node, &directory, name, content)?;
        }
    }
    Ok(())
}

pub fn obey_no_more(lab: &Lab) -> Result<()> {
    let directory = format!("{DATA}/controller/storage");
    let remove = |node: String| lab.exec_ok(&node, &["rm", "-rf", &directory], COMMAND).map(drop);
    lab.nodes().into_iter().try_for_each(remove)
}

/// How long the NFS server keeps the locks of a silent client; see `tests/lab/hosts/layer/etc/nfs.conf`.
pub const STORAGE_LEASE: Duration = Duration::from_secs(90);

/// Sets the NFS server's lease time. A change restarts the server.
pub fn set_storage_lease(lab: &Lab, lease: Duration) -> Result<()> {
    let line = format!("lease-time={}", lease.as_secs());
    let script = format!(
        "grep -qx {line} /etc/nfs.conf || {{ sed -i 's/^lease-time=.*/{line}/' /etc/nfs.conf && \
         systemctl restart nfs-server; }}"
    );
    lab.exec_ok(STORAGE, &["sh", "-c", &script], COMMAND).map(drop)
}

/// A node's address on the storage network.
pub fn storage_address(node: &str) -> String {
    format!("10.71.0.{}", node.trim_start_matches("node"))
}

/// Writes a file that only the controller can read.
fn own(lab: &Lab, node: &str, directory: &str, name: &str, content: &str) -> Result<()> {
    let owned = "-o bellwether -g bellwether";
    let script = format!(
        "install -d {owned} -m 700 {directory} && install {owned} -m 600 /dev/stdin {directory}/{name}"
    );
    lab.exec_input(node, &["sh", "-c", &script], content, COMMAND).map(drop)
}

/// The JSON output of `bell vm show`.
pub fn vm(lab: &mut Lab, vm: &str) -> Result<Value> {
    let from = any_well(lab)?;
    bell_json(lab, &from, &["vm", "show", vm])
}

pub fn node_phase(lab: &mut Lab, node: &str) -> Result<String> {
    let from = any_well(lab)?;
    let node = bell_json(lab, &from, &["node", "show", node])?;
    Ok(node["phase"].as_str().unwrap_or_default().to_owned())
}

/// The node that has a network's gateway.
pub fn gateway(lab: &mut Lab, network: &str) -> Result<String> {
    let from = any_well(lab)?;
    let shown = bell_json(lab, &from, &["network", "show", network])?;
    let node = shown["gateway_node"].as_str().filter(|node| !node.is_empty());
    Ok(node
        .with_context(|| format!("the network has no gateway: {}", shown["problems"]))?
        .to_owned())
}

/// The node that serves a storage's LUN, once it does.
pub fn server(lab: &mut Lab, storage: &str) -> Result<String> {
    let from = any_well(lab)?;
    let lun = &bell_json(lab, &from, &["storage", "show", storage])?["lun"];
    ensure!(lun["condition"] == "served", "the storage is not served: {lun}");
    Ok(lun["server"].as_str().unwrap_or_default().to_owned())
}

/// The events with a sequence number above `after`.
pub fn events(lab: &mut Lab, after: u64) -> Result<Vec<Value>> {
    let from = any_well(lab)?;
    let words = ["event", "list", "--after", &after.to_string()];
    let events = bell_json(lab, &from, &words)?;
    let events = events.as_array().cloned().unwrap_or_default();
    Ok(events.into_iter().filter(|event| event["seq"].as_u64() > Some(after)).collect())
}

/// All tasks, including finished ones.
pub fn tasks(lab: &mut Lab) -> Result<Vec<Value>> {
    let from = any_well(lab)?;
    let tasks = bell_json(lab, &from, &["task", "list", "--all"])?;
    Ok(tasks.as_array().cloned().unwrap_or_default())
}

/// The size in sectors of the journal of records that a lab VM's guest writes to its disk. The journal wraps around
/// after a few minutes.
const JOURNAL_SECTORS: u64 = 4096;
const _: () = assert!(JOURNAL_SECTORS <= bellwether_demo::journal::SECTORS_MAX);

/// The script that sets up SAN LUNs in the hosts.
const LUN: &str = "/usr/lib/lab/lun";

/// Creates a LUN, and attaches it to all nodes. Returns its device path there. The LUN is a little larger than the
/// guest's journal, because the LUN script makes its test writes to the last sector.
fn create_lun(lab: &Lab, name: &str, paths: &str) -> Result<String> {
    let bytes = ((JOURNAL_SECTORS + 8) * 512).to_string();
    lab.exec_ok(STORAGE, &[LUN, "export", name, &bytes, paths], COMMAND)?;
    for node in lab.nodes() {
        lab.exec_ok(&node, &[LUN, "attach", name, paths], COMMAND)?;
    }
    Ok(format!("/dev/disk/by-id/scsi-{name}"))
}

/// Runs `lun ACTION NAME` on a host; that script manages the lab's iSCSI LUNs. Fails if the script does, for example if
/// the action `refuses` finds that the LUN accepts writes.
pub fn on_lun(lab: &Lab, action: &str, name: &str, host: &str) -> Result<()> {
    lab.exec_ok(host, &[LUN, action, name], COMMAND).map(drop)
}

/// Fails if the LUN accepts the host's writes.
pub fn lun_refuses(lab: &Lab, name: &str, host: &str) -> Result<()> {
    on_lun(lab, "refuses", name, host)
}

fn create_disk(lab: &Lab, from: &str, name: &str) -> Result<String> {
    let disk = disk_path(lab, name);
    let size = (JOURNAL_SECTORS * 512).to_string();
    lab.exec_ok(from, &["truncate", "-s", &size, &disk], COMMAND)?;
    Ok(disk)
}

/// Creates and starts a VM with the test guest and its own disk. Returns its ID.
pub fn create_vm(lab: &mut Lab, name: &str, form: VmForm) -> Result<String> {
    let from = any_well(lab)?;
    let disk = match form {
        VmForm::OnLun => create_lun(lab, name, "1")?,
        VmForm::OnMultipathLun => create_lun(lab, name, "2")?,
        VmForm::Ordinary | VmForm::Light | VmForm::UnderLease => create_disk(lab, &from, name)?,
    };
    // No emulated host meets the default downtime target, so an ordinary guest's pre-copy takes up to 30 rounds.
    let (load, downtime_ms) = match form {
        VmForm::Light => ("tick_ms=800 mem_mib=1 journal_ms=1000", "5000"),
        _ => ("tick_ms=200 mem_mib=8 journal_ms=250", "0"),
    };
    let cmdline = format!("{load} dirty_mib_s=1 verify_mib_s=1 journal_sectors={JOURNAL_SECTORS}");
    let kernel = format!("{}/guest.elf", default_storage(lab));
    let disk = format!("path={disk},format=raw");
    let words = [
        "vm",
        "create",
        name,
        "--memory",
        "32M",
        "--kernel",
        &kernel,
        "--disk",
        &disk,
        "--cmdline",
        &cmdline,
        "--arbiter",
        if form == VmForm::UnderLease { "lease" } else { "storage" },
        "--downtime-ms",
        downtime_ms,
        "--start",
    ];
    let made = bell_json(lab, &from, &words)?;
    let id = made["vm"]["id"].as_str().context("`bell vm create` printed no id")?;
    Ok(id.to_owned())
}

pub fn stop_vm(lab: &mut Lab, name: &str) -> Result<()> {
    let from = any_well(lab)?;
    bell_within(lab, &from, &["vm", "stop", name, "--yes"], Duration::from_secs(120)).map(drop)
}

fn has_second_storage(lab: &Lab) -> Result<bool> {
    Ok(lab.exec(STORAGE, &["test", "-d", &format!("{EXPORT}/{SECOND}")], "", COMMAND)?.code == 0)
}

/// Removes the second storage, if the scenario has added it. Its VMs must have been deleted.
pub fn remove_second_storage(lab: &mut Lab) -> Result<()> {
    if !has_second_storage(lab)? {
        return Ok(());
    }
    let from = any_well(lab)?;
    let lab = &*lab;
    // Retry, because the files of deleted disks are removed in the background and may still be on the storage.
    retry("the removal of the second storage", COMMAND, || {
        if bell(lab, &from, &["storage", "list"])?.contains(SECOND_PATH) {
            bell(lab, &from, &["storage", "remove", SECOND])?;
        }
        Ok(Some(()))
    })?;
    lab.exec_ok(&from, &["rm", "-r", &format!("{STORAGE_PATH}/{SECOND}")], COMMAND).map(drop)
}

/// The path of a VM's disk on the storage host. The cluster is asked for the path only if there is a second storage to
/// which the disk may have moved. Otherwise the path is fixed, so the disk can be checked while the cluster is down.
fn exported_disk(lab: &mut Lab, name: &str) -> Result<String> {
    if !has_second_storage(lab)? {
        return Ok(format!("{EXPORT}/{name}.raw"));
    }
    reported_disk(lab, name)
}

/// The path on the storage host of the disk that `bell vm show` names.
pub(crate) fn reported_disk(lab: &mut Lab, name: &str) -> Result<String> {
    let shown = vm(lab, name)?;
    let path = shown["spec"]["disks"][0]["path"].as_str().context("the VM has no disk")?;
    Ok(path.replace(STORAGE_PATH, EXPORT).replace(SECOND_PATH, &format!("{EXPORT}/{SECOND}")))
}

/// Reads the journal that a VM's test guest writes to its disk. The read runs on the storage host, except on managed
/// Ceph or a LUN, which only the nodes mount.
pub fn read_journal(lab: &mut Lab, name: &str) -> Result<Vec<u8>> {
    let bytes = JOURNAL_SECTORS * 512;
    let (host, disk) = match lab.storage() {
        Storage::Nfs | Storage::Ceph => (STORAGE.to_owned(), exported_disk(lab, name)?),
        Storage::Own | Storage::Lun => (any_well(lab)?, disk_path(lab, name)),
    };
    let read = format!("head -c {bytes} {disk} | base64 -w0");
    let text = lab.exec_ok(&host, &["sh", "-c", &read], COMMAND)?;
    let sectors = base64::engine::general_purpose::STANDARD.decode(text.trim());
    let sectors = sectors.context("read the disk")?;
    ensure!(sectors.len() as u64 == bytes, "the disk of {name} shrank to {} bytes", sectors.len());
    Ok(sectors)
}

/// Stops and removes every VM, regardless of its state.
pub fn delete_vms(lab: &mut Lab) -> Result<()> {
    let from = any_well(lab)?;
    let vms = bell_json(lab, &from, &["vm", "list"])?;
    for vm in vms.as_array().into_iter().flatten() {
        let name = vm["spec"]["name"].as_str().context("a VM without a name")?;
        stop_vm(lab, name)?;
        let has_managed = vm["managed_disks"].as_object().is_some_and(|disks| !disks.is_empty());
        let has_checkpoints = vm["checkpoints"].as_array().is_some_and(|all| !all.is_empty());
        delete_vm(lab, name, has_managed || has_checkpoints)?;
    }
    Ok(())
}

/// Removes a stopped VM and its disks. `--delete-disks` is passed only if the VM has managed disks or checkpoints,
/// because the `bell` of release 0.1 does not have it.
fn delete_vm(lab: &mut Lab, name: &str, has_files: bool) -> Result<()> {
    let from = any_well(lab)?;
    let mut words = vec!["vm", "delete", name, "--yes"];
    words.extend(has_files.then_some("--delete-disks"));
    bell(lab, &from, &words)?;
    lab.exec_ok(&from, &["rm", "-f", &disk_path(lab, name)], COMMAND).map(drop)
}

/// Retries `probe` until it returns a value. An error counts as "not yet", because most queries fail for a while when
/// faults are injected.
pub fn retry<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    // Poll slowly, because each run of `bell` occupies an emulated host's only CPU for seconds.
    retry_every(Duration::from_secs(2).max(limit / 100), what, limit, probe)
}
