//! A whole cluster on this machine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bellwether_pki::IdentityFiles;
use bellwether_proto::v1;

use crate::admin::Admin;
use crate::bell::Bell;
use crate::binaries::Binaries;
use crate::clock;
use crate::failpoints::Failpoints;
use crate::guest::Guest;
use crate::kvm::{self, Kvm};
use crate::net::Subnet;
use crate::node::{Node, Setting};
use crate::options::Options;
use crate::process::{self, kill_all_of, processes_of, remove_root};
use crate::reaper::{self, Reaper};
use crate::storage::Storage;
use crate::vmm::{self, Incarnation};
use crate::wait::wait_for;
use crate::watch::Watch;

/// The timeout for the cluster to come up. That normally takes seconds, but longer with debug builds under load.
const UP: Duration = Duration::from_secs(60);

/// A cluster of real processes. Dropping it ends all of them.
#[derive(Debug)]
pub struct Cluster {
    name: &'static str,
    root: PathBuf,
    subnet: Subnet,
    nodes: Vec<Node>,
    agents: bool,
    is_emulated: bool,
    storage: Storage,
    bell: Bell,
    admin: Admin,
    /// Where the administrator's certificate and key are.
    identity: PathBuf,
    failpoints: Option<Failpoints>,
    binaries: Binaries,
    reaper: Reaper,
    /// Set by [`Cluster::finish`], after which no logs need to be kept for debugging.
    finished: bool,
}

impl Cluster {
    /// Creates a cluster, and waits until it is fully up.
    pub async fn start(options: Options) -> Result<Self> {
        bellwether_pki::install_crypto_provider();
        let mut cluster = Self::prepare(&options)?;
        cluster.found().await?;
        for index in 1..cluster.nodes.len() {
            cluster.add_controller(index).await?;
        }
        if options.agents {
            cluster.add_agents().await?;
        }
        cluster.wait_whole().await?;
        Ok(cluster)
    }

    fn prepare(options: &Options) -> Result<Self> {
        let mut binaries = Binaries::find(options.agents)?;
        if let Some(directory) = &options.release {
            binaries = binaries.of_release(directory)?;
        }
        let root = reaper::create_root()?;
        let reaper = Reaper::start(&binaries.demo, &root)?;
        binaries.unpack_guest(&root)?;
        let storage = Storage::create(&options.storage, &root)?;
        let failpoints =
            if options.failpoints { Some(Failpoints::create(root.join("fp"))?) } else { None };
        let kvm = Kvm::probe();
        let is_emulated = options.force_emulation || !kvm.is_real();
        let mut kvm_library = None;
        if is_emulated && !matches!(kvm, Kvm::Preloaded) {
            kvm_library = Some(kvm::unpack_emulation(&root)?);
        }
        let setting = Setting {
            kvm_library,
            binaries: binaries.clone(),
            root: root.clone(),
            environment: environment(failpoints.as_ref()),
            in_process: options.in_process,
            memory_mib: options.memory_mib,
            status_interval_ms: options.status_interval_ms,
            controller_toml: controller_toml(options),
            agent_toml: options
                .agent
                .iter()
                .map(|(key, value)| format!("{key} = {value}\n"))
                .chain([format!("manage_networks = {}\n", options.manage_networks)])
                .chain(
                    (!options.direct_replication && options.release.is_none())
                        .then(|| "direct_replication = false\n".into()),
                )
                .collect(),
            agent_wrapper: options.agent_wrapper.clone(),
            clock_library: if options.wall_clocks {
                Some(clock::build_library(&root)?)
            } else {
                None
            },
        };
        let subnet = Subnet::choose(options.nodes)?;
        let node = |number| Node::create(number, subnet.address(number), setting.clone());
        let nodes: Vec<Node> = (1..=options.nodes).map(node).collect::<Result<_>>()?;
        let bell = Bell::new(&binaries.bell, &root.join("bell/bell.toml"));
        // The admin client has no endpoints until `Self::found` has created the administrator's identity.
        let (admin, identity) = (Admin::none(), PathBuf::new());
        Ok(Self {
            name: options.name,
            identity,
            root,
            subnet,
            nodes,
            agents: options.agents,
            is_emulated,
            storage,
            bell,
            admin,
            failpoints,
            binaries,
            reaper,
            finished: false,
        })
    }

    /// Whether the VMs run on the emulated KVM, which boots only the test guest, and that only as a kernel.
    pub fn is_emulated(&self) -> bool {
        self.is_emulated
    }

    /// Creates the cluster with its first controller.
    async fn found(&mut self) -> Result<()> {
        let data_dir = self.nodes[0].controller_dir().display().to_string();
        let address = self.nodes[0].address.to_string();
        let storage = self.storage.path().display().to_string();
        let made = self
            .bell
            .json(&[
                "cluster",
                "init",
                "--data-dir",
                &data_dir,
                "--name",
                "node1",
                "--cluster-name",
                self.name,
                "--address",
                &address,
                "--storage",
                &storage,
            ])
            .await?;
        let identity =
            made["identity"].as_str().context("`bell cluster init` printed no identity")?;
        let endpoints: Vec<SocketAddr> = self.nodes.iter().map(Node::api).collect();
        self.identity = identity.into();
        self.admin = Admin::new(Path::new(identity), &endpoints)?;
        let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
        let mut words = vec!["context", "add", "demo", "--identity", identity, "--use"];
        words.extend(endpoints.iter().flat_map(|endpoint| ["--endpoint", endpoint.as_str()]));
        self.bell.text(&words).await?;
        self.nodes[0].write_controller_toml()?;
        self.nodes[0].start_controller()?;
        let first = self.admin.of(1);
        wait_for("the first controller to lead", UP, async || {
            let status = first.clone().get_cluster_status(v1::ClusterStatusRequest {}).await?;
            let status = status.into_inner();
            // Also wait for the list of controllers. The controller reports itself as leader shortly before it commits
            // the cluster's creation.
            Ok((status.leader == 1 && !status.controllers.is_empty()).then_some(()))
        })
        .await
    }

    async fn add_controller(&mut self, index: usize) -> Result<()> {
        let token = self.join_token("controller").await?;
        self.nodes[index].join("controller", &token).await?;
        self.nodes[index].start_controller()?;
        let name = self.nodes[index].name.clone();
        let what = format!("the controller of {name} to vote");
        wait_for(&what, UP, async || {
            let status = self.admin.status().await?;
            let is_it = |c: &&v1::ControllerStatus| {
                c.voter && c.member.as_ref().is_some_and(|member| member.name == name)
            };
            Ok(status.controllers.iter().find(is_it).map(|_| ()))
        })
        .await
    }

    async fn add_agents(&mut self) -> Result<()> {
        for index in 0..self.nodes.len() {
            self.add_agent(index).await?;
        }
        Ok(())
    }

    async fn add_agent(&mut self, index: usize) -> Result<()> {
        let token = self.join_token("agent").await?;
        self.nodes[index].join("agent", &token).await?;
        self.nodes[index].start_agent()
    }

    /// Joins the blank host that has replaced node `number` to the cluster, as a controller and as an agent.
    pub async fn rejoin(&mut self, number: usize) -> Result<()> {
        self.add_controller(number - 1).await?;
        self.add_agent(number - 1).await
    }

    /// Connects again, after the administrator's identity or the nodes' addresses have changed.
    pub fn reconnect(&mut self) -> Result<()> {
        let endpoints: Vec<SocketAddr> = self.nodes.iter().map(Node::api).collect();
        self.admin = Admin::new(&self.identity, &endpoints)?;
        Ok(())
    }

    /// Creates a join token with `bell`, as an administrator would.
    pub async fn join_token(&self, role: &str) -> Result<String> {
        let text = self.bell.text(&["cluster", "join-token", "--role", role]).await?;
        Ok(text.trim().to_owned())
    }

    /// Waits until all controllers vote and all nodes are online.
    pub async fn wait_whole(&self) -> Result<()> {
        let count = self.nodes.len();
        let agents = if self.agents { count as u64 } else { 0 };
        wait_for("the whole cluster to be up", UP, async || {
            let status = self.admin.status().await?;
            let voters = status.controllers.iter().filter(|controller| controller.voter).count();
            let (online, leader) = (status.nodes_online, status.leader);
            if voters != count || online != agents || leader == 0 {
                bail!("{voters} voters, {online} nodes online, leader {leader}");
            }
            self.all_answer().await.map(Some)
        })
        .await
    }

    /// Checks that every controller responds. The member list is not enough, because a controller that is down is still
    /// listed as a voter.
    async fn all_answer(&self) -> Result<()> {
        for node in &self.nodes {
            let mut client = self.admin.of(node.number);
            let asked = client.get_cluster_status(v1::ClusterStatusRequest {});
            asked.await.with_context(|| format!("ask the controller of {}", node.name))?;
        }
        Ok(())
    }

    pub fn name(&self) -> &'static str {
        self.name
    }
    pub fn root(&self) -> &Path {
        &self.root
    }
    pub fn subnet(&self) -> Subnet {
        self.subnet
    }
    pub fn storage(&self) -> &Path {
        self.storage.path()
    }
    pub fn bell(&self) -> &Bell {
        &self.bell
    }
    pub fn admin(&self) -> &Admin {
        &self.admin
    }
    /// The administrator's certificate and key.
    pub fn admin_identity(&self) -> Result<IdentityFiles> {
        let dir = &self.identity;
        IdentityFiles::load(dir).with_context(|| format!("load {}", dir.display()))
    }
    pub fn binaries(&self) -> &Binaries {
        &self.binaries
    }
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// A node, counted from 1.
    pub fn node(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number - 1]
    }

    pub fn failpoints(&self) -> Result<&Failpoints> {
        self.failpoints.as_ref().context("this cluster was started without failpoints")
    }

    /// The number in a node's name.
    pub fn number_of(&self, name: &str) -> Result<usize> {
        let node = self.nodes.iter().find(|node| node.name == name);
        node.map(|node| node.number).with_context(|| format!("there is no node `{name}`"))
    }

    /// The number of a node that is not in `not`.
    pub fn other_than(&self, not: &[usize]) -> Result<usize> {
        let mut numbers = self.nodes.iter().map(|node| node.number);
        numbers.find(|number| !not.contains(number)).context("there is no other node")
    }

    /// The number of the node whose controller is the leader, according to the controllers.
    pub async fn leader(&self) -> Result<usize> {
        wait_for("a leader", UP, async || {
            let leader = self.admin.status().await?.leader;
            Ok(usize::try_from(leader).ok().filter(|leader| *leader != 0))
        })
        .await
    }

    /// Starts every controller and agent that is not running.
    pub fn ensure_running(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::ensure_running)
    }

    /// Sends SIGKILL to every process of every node.
    pub fn power_off(&mut self) {
        kill_all_of(&self.root);
        self.nodes.iter_mut().for_each(Node::power_off);
    }

    /// Boots every node, and waits until the cluster is up.
    pub async fn power_on(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::power_on)?;
        self.wait_whole().await
    }

    /// The directories that hold each node's VMM sockets.
    pub fn runtime_dirs(&self) -> Vec<(usize, PathBuf)> {
        self.nodes.iter().map(|node| (node.number, node.runtime_dir())).collect()
    }

    /// The VMMs of a VM, including those that have exited but whose directories still exist.
    pub fn incarnations(&self, vm_id: &str) -> Vec<Incarnation> {
        vmm::incarnations(&self.runtime_dirs(), vm_id)
    }

    /// The VMMs of a VM whose vCPUs run now.
    pub async fn running_instances(&self, vm_id: &str) -> Vec<Incarnation> {
        let mut running = Vec::new();
        for incarnation in self.incarnations(vm_id) {
            let status = vmm::status(&incarnation.socket).await;
            if status.is_ok_and(|status| status.state == "running") {
                running.push(incarnation);
            }
        }
        running
    }

    /// Sends SIGKILL to the VMMs of one VM on a node. Returns how many there were.
    pub fn kill_vmm(&self, number: usize, vm_id: &str) -> usize {
        let vmms: Vec<_> = processes_of(self.nodes[number - 1].dir())
            .into_iter()
            .filter(process::Found::is_vmm)
            .filter(|found| found.arguments.iter().any(|argument| argument.contains(vm_id)))
            .collect();
        vmms.iter().for_each(process::kill);
        vmms.len()
    }

    /// Describes a small VM that runs the test guest, and creates its disk. It does not create the VM.
    pub fn guest(&self, name: &str) -> Result<Guest> {
        Guest::small(name, &self.binaries.guest).with_disk(self.storage())
    }

    /// Creates and starts a VM, and waits until the test guest prints one of its periodic `tick` lines.
    pub async fn run(&self, guest: &Guest) -> Result<Watch> {
        let reply = self.admin.create_vm(&guest.spec(), true).await?;
        let vm = reply.vm.context("the reply has no VM")?;
        let watch = Watch::start(self.runtime_dirs(), &vm.id);
        if reply.task != 0 {
            self.admin.task_done(reply.task, UP).await?;
        }
        watch.ticks_on(UP).await?;
        Ok(watch)
    }

    /// The number of the node to which a VM is currently assigned.
    pub async fn home_of(&self, vm: &str) -> Result<usize> {
        self.number_of(&self.admin.vm(vm).await?.node)
    }

    /// Migrates a VM, and waits for the migration to finish.
    pub async fn migrate(&self, vm: &str, to: usize) -> Result<v1::Task> {
        let name = self.nodes[to - 1].name.clone();
        let task = self.admin.migrate(vm, &name).await?;
        self.admin.task_done(task, UP).await
    }

    /// Stops a VM, if it runs, and removes it.
    pub async fn remove(&self, vm: &str) -> Result<()> {
        wait_for("the VM to be gone", UP, async || {
            let task = self.admin.stop(vm).await.unwrap_or(0);
            if task != 0 {
                self.admin.task_ended(task, UP).await?;
            }
            // Deletion runs as a task, after which the VM is not found.
            match self.admin.delete(vm).await {
                Err(status) if status.code() == tonic::Code::NotFound => Ok(Some(())),
                Err(status) => Err(status.into()),
                Ok(()) => Ok(None),
            }
        })
        .await
    }

    /// Ends everything and checks that nothing is left.
    pub fn finish(mut self) -> Result<()> {
        self.finished = true;
        let root = self.root.clone();
        drop(self);
        let left = processes_of(&root);
        if left.is_empty() && !root.exists() {
            Ok(())
        } else {
            bail!("left behind: {} and {left:?}", root.display())
        }
    }

    /// Leaves everything running. The user has to clean up.
    pub fn keep(mut self) -> PathBuf {
        let root = self.root.clone();
        self.reaper.dismiss();
        std::mem::forget(self);
        root
    }

    fn keep_logs(&self) {
        let kept = PathBuf::from(format!("{}-logs", self.root.display()));
        let mut logs = Vec::new();
        for node in &self.nodes {
            logs.extend(["controller", "agent"].map(|program| (node, node.log(program))));
        }
        // Anyone can guess this name in /tmp, so do not write into a directory that already exists.
        if std::fs::create_dir(&kept).is_err() {
            return;
        }
        for (node, log) in logs {
            let name = log.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let _ = std::fs::copy(&log, kept.join(format!("{}-{name}", node.name)));
        }
        self.keep_vmm_logs(&kept);
        eprintln!("the logs of the cluster are kept in {}", kept.display());
    }

    fn keep_vmm_logs(&self, kept: &Path) {
        for node in &self.nodes {
            let Ok(homes) = std::fs::read_dir(node.runtime_dir().join("vms")) else { continue };
            for home in homes.flatten() {
                let name = format!("{}-{}.vmm.log", node.name, home.file_name().display());
                let _ = std::fs::copy(home.path().join("vmm.log"), kept.join(name));
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.power_off();
        if !self.finished {
            self.keep_logs();
        }
        remove_root(&self.root);
        self.reaper.dismiss();
    }
}

fn environment(failpoints: Option<&Failpoints>) -> Vec<(String, String)> {
    let log = std::env::var("BELLWETHER_TEST_LOG").unwrap_or_else(|_| "info,openraft=warn".into());
    let mut environment = vec![("RUST_LOG".to_owned(), log)];
    environment
        .extend(failpoints.map(|points| ("BELLWETHER_FAILPOINTS".to_owned(), points.variable())));
    environment
}

fn controller_toml(options: &Options) -> String {
    let lines = options.timing.iter().map(|(key, value)| format!("{key} = {value}\n"));
    let pin = options.max_cluster_version.map(|it| format!("max_cluster_version = {it}\n"));
    format!("{}[timing]\n{}", pin.unwrap_or_default(), lines.collect::<String>())
}
