//! Sets up the kernel's NFS server in this process's namespaces, through the files that nfsd(7) describes.
//!
//! It uses no daemon and no settings of the host, so it cannot disturb an NFS server there.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bellwether_ceph::host::{command, run};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::hex;
use bellwether_types::lun::LunTimes;
use rustix::mount::{MountFlags, mount, mount_bind};

use super::clients::Clients;
use super::spawn;
use crate::luns::error::{Context, LunError, Result, set};
use crate::luns::network::Network;

/// The group of clients that may use the export.
const DOMAIN: &str = "nodes";
/// `NFSEXP_FSID | NFSEXP_NOSUBTREECHECK`. So it is writable, synchronous, for privileged ports, and without pNFS.
const EXPORT_FLAGS: u32 = 0x2400;
const NOBODY: u32 = 65534;
/// The longest that a host which answers gets to reclaim its locks.
const GRACE_S: &str = "90";
/// The lifetime of the kernel's cache entries, which nothing would renew: a century.
const CACHE_S: u64 = 100 * 365 * 86_400;
const RPCBIND_SOCKET: &str = "/run/rpcbind.sock";

pub struct Nfsd {
    control: PathBuf,
    pipes: PathBuf,
    network: Network,
}

impl Nfsd {
    pub fn prepare(dir: &Path, network: Network, times: LunTimes) -> Result<Self> {
        // This is the server's scope. Clients reclaim their locks only if it stays the same.
        let name = format!("bellwether-{}", network.id());
        rustix::system::sethostname(name.as_bytes()).at("set", "the host name")?;
        // The kernel would otherwise unregister the host's NFS server there.
        if Path::new(RPCBIND_SOCKET).exists() {
            mount_bind("/dev/null", RPCBIND_SOCKET).at("hide", RPCBIND_SOCKET)?;
        }
        let nfsd = Self { control: dir.join("nfsd"), pipes: dir.join("pipes"), network };
        for (kind, path) in [("nfsd", &nfsd.control), ("rpc_pipefs", &nfsd.pipes)] {
            fs::create_dir_all(path).at("create", path)?;
            mount(kind, path, kind, MountFlags::empty(), None).at("mount", path)?;
        }
        set(nfsd.file("versions"), "-2 -3 +4 -4.0 +4.1 +4.2")?;
        set(nfsd.file("nfsv4leasetime"), &(times.nfs_lease_ms / 1000).to_string())?;
        set(nfsd.file("nfsv4gracetime"), GRACE_S)?;
        Ok(nfsd)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.control.join(name)
    }

    /// The pipe on which the kernel asks for the records of its clients. It exists once the server starts.
    pub fn records_pipe(&self) -> PathBuf {
        self.pipes.join("nfsd/cld")
    }

    /// Lets exactly these nodes mount the export. `admitted` is the previous result.
    pub fn admit(&self, admitted: &[NodeId], clients: &[v1::LunClient]) -> Result<Vec<NodeId>> {
        let wanted = Vec::from_iter(clients.iter().map(|it| NodeId(it.node)));
        let map = |node: &NodeId, domain: &str| {
            cache(
                "auth.unix.ip",
                &format!("nfsd {} {} {domain}", self.network.client(*node), expiry()),
            )
        };
        wanted.iter().filter(|it| !admitted.contains(it)).try_for_each(|it| map(it, DOMAIN))?;
        admitted.iter().filter(|it| !wanted.contains(it)).try_for_each(|it| map(it, ""))?;
        Ok(wanted)
    }

    /// Exports a directory as the root, with file handles that are the same on every host. A node must be admitted.
    pub fn start(&self, export: &Path, clients: &Arc<Clients>) -> Result<()> {
        let (path, expiry) = (hex::encode(export.as_os_str().as_encoded_bytes()), expiry());
        cache(
            "nfsd.export",
            &format!(r"{DOMAIN} \x{path} {expiry} {EXPORT_FLAGS} {NOBODY} {NOBODY} 0"),
        )?;
        cache("nfsd.fh", &format!(r"{DOMAIN} 1 \x00000000 {expiry} \x{path}"))?;
        let answering = Arc::clone(clients);
        spawn("clients", move || answering.answer_kernel())?;
        set(self.file("portlist"), &format!("tcp {}", self.network.nfs().port()))?;
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        set_from_child(&self.file("threads"), &(8 * cpus).clamp(16, 128).to_string())?;
        // Without the records, the kernel would let no client reclaim its locks.
        if clients.were_loaded() { Ok(()) } else { Err(LunError::NoClientTracking) }
    }

    pub fn stop(&self) -> Result<()> {
        set_from_child(&self.file("threads"), "0")?;
        // The caches keep the file system busy.
        ["nfsd.fh", "nfsd.export"]
            .iter()
            .try_for_each(|it| set(format!("/proc/net/rpc/{it}/flush"), "1"))
    }
}

/// Writes a setting for which the kernel waits on the pipe of [`Clients`]. If a thread of this process waited there when
/// the process was killed, it would keep the pipe open, and so wait forever.
pub fn set_from_child(path: &Path, value: &str) -> Result<()> {
    run(command("sh").args(["-c", r#"echo "$0" >"$1""#, value]).arg(path))?;
    Ok(())
}

fn expiry() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + CACHE_S
}

fn cache(name: &str, entry: &str) -> Result<()> {
    set(format!("/proc/net/rpc/{name}/channel"), entry)
}
