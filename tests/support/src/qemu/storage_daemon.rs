//! Stands in for a running QEMU VM with `qemu-storage-daemon`, which has the same block layer and monitor, and no guest.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::Qmp;
use crate::wait::retry_every;

/// A process that has some disks open for writing, as the nodes `disk0`, `disk1` and so on. Dropping it kills it.
pub struct StorageDaemon {
    qmp: PathBuf,
    nodes: Vec<Value>,
    child: Child,
}

impl StorageDaemon {
    /// Starts it with a monitor at `qmp`, and puts its other files beside that. A disk whose name ends in `.qcow2` has
    /// that format, and any other is raw.
    pub fn start(qmp: &Path, disks: &[impl AsRef<Path>]) -> Self {
        let mut nodes = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let path = disk.as_ref();
            let is_qcow2 = path.extension().is_some_and(|it| it == "qcow2");
            nodes.push(json!({
                "node-name": format!("disk{index}"),
                "driver": if is_qcow2 { "qcow2" } else { "raw" },
                "file": { "driver": "file", "filename": path },
            }));
        }
        Self::with_nodes(qmp, nodes)
    }

    /// Like [`Self::start`], with the `--blockdev` options of each disk. Its working directory is that of `qmp`.
    pub fn with_nodes(qmp: &Path, nodes: Vec<Value>) -> Self {
        let daemon = Self { qmp: qmp.to_owned(), child: spawn(qmp, &nodes), nodes };
        daemon.wait_until_ready();
        daemon
    }

    pub fn qmp(&self) -> &Path {
        &self.qmp
    }

    /// Runs a command on a second monitor, which the program under test does not use.
    #[track_caller]
    pub fn execute(&self, command: &str, arguments: Value) -> Value {
        self.connect().execute(command, arguments).unwrap()
    }

    /// Writes whole sectors through the disk's node, as its guest would, and flushes them.
    pub fn write(&self, disk: usize, offset: u64, data: &[u8]) {
        // A QEMU has only one NBD server, which the program under test needs. So a block job does the writing.
        let mut qmp = self.connect();
        let file = self.qmp.with_added_extension("data");
        fs::write(&file, data).unwrap();
        let source = json!({ "node-name": "guest-data", "driver": "file", "filename": file });
        let node = &self.nodes[disk]["node-name"];
        // Closing a node flushes only a child that it may still write.
        let filter = json!({ "driver": "blkdebug", "image": node, "take-child-perms": ["write"] });
        let target = json!({ "node-name": "guest-window", "driver": "raw", "file": filter, "offset": offset, "size": data.len() });
        let job = json!({ "job-id": "guest-write", "device": "guest-data", "target": "guest-window", "sync": "full", "auto-dismiss": false });
        qmp.execute("blockdev-add", source).unwrap();
        qmp.execute("blockdev-add", target).unwrap();
        qmp.execute("blockdev-backup", job).unwrap();
        loop {
            let event = qmp.next_event().unwrap();
            assert!(event["data"]["error"].is_null(), "{event}");
            if event["data"]["status"] == "concluded" {
                break;
            }
        }
        qmp.execute("job-dismiss", json!({ "id": "guest-write" })).unwrap();
        qmp.execute("blockdev-del", json!({ "node-name": "guest-window" })).unwrap();
        qmp.execute("blockdev-del", json!({ "node-name": "guest-data" })).unwrap();
    }

    /// Ends it cleanly, as a guest's shutdown does. It then stores its bitmaps.
    pub fn quit(&mut self) {
        let mut qmp = self.connect();
        let _may_exit_first = qmp.execute("quit", json!({}));
        assert!(self.child.wait().unwrap().success());
    }

    /// Ends it with SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Starts it again on the same files. If it still runs, it quits first.
    pub fn restart(&mut self) {
        if self.child.try_wait().unwrap().is_none() {
            self.quit();
        }
        self.child = spawn(&self.qmp, &self.nodes);
        self.wait_until_ready();
    }

    /// It retries, because QEMU can close a connection that closely follows the previous one.
    fn connect(&self) -> Qmp {
        let (pause, timeout) = (Duration::from_millis(2), Duration::from_secs(30));
        let socket = self.qmp.with_added_extension("test");
        retry_every(pause, "qemu-storage-daemon answers", timeout, || {
            Ok(Some(Qmp::connect(&socket)?))
        })
        .unwrap()
    }

    fn wait_until_ready(&self) {
        drop(self.connect());
    }
}

impl Drop for StorageDaemon {
    fn drop(&mut self) {
        let _ended_already = self.child.kill();
        let _reaped = self.child.wait();
    }
}

fn spawn(qmp: &Path, nodes: &[Value]) -> Child {
    let mut command = Command::new("qemu-storage-daemon");
    command.current_dir(qmp.parent().unwrap()).stdin(Stdio::null());
    for (index, node) in nodes.iter().enumerate() {
        // The export takes the locks that a guest's device would.
        let socket = qmp.with_added_extension(index.to_string());
        let device = json!({
            "type": "vhost-user-blk",
            "id": format!("device{index}"),
            "node-name": node["node-name"],
            "writable": true,
            "addr": { "type": "unix", "path": socket },
        });
        command.args(["--blockdev", &node.to_string(), "--export", &device.to_string()]);
    }
    // The first has the name that libvirt gives to its monitor.
    for (id, path) in [("charmonitor", qmp.to_owned()), ("test", qmp.with_added_extension("test"))]
    {
        let socket = format!("socket,id={id},path={},server=on,wait=off", path.display());
        command.args(["--chardev", &socket, "--monitor", id]);
    }
    command.spawn().expect("run `cargo xtask setup`")
}
