//! One real agent process, with the test acting as its controller.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bellwether_agent::process::find_by_socket;
use bellwether_member::{KnownController, MemberConfig, MemberRole, Ports};
use bellwether_pki::{
    API_PORT_ROLES, Ca, Identity, IdentityFiles, KeyAndCsr, Role, ServeLimits, ServerIdentity,
    Validity, VerifiedCsr, client_config, connect_channel, install_crypto_provider, serve_tls,
    server_config,
};
use bellwether_proto::v1;
use bellwether_proto::v1::agent_client::AgentClient;
use bellwether_proto::v1::nodes_server::{Nodes, NodesServer};
use bellwether_test_support::port::ReservedPort;
use bellwether_test_support::wait::{wait_for, wait_until};
use bellwether_types::{ClusterId, NodeId};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub const NODE: u64 = 7;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The messages that the controller has received.
#[derive(Clone, Default, Debug)]
pub struct Received {
    pub registrations: Vec<v1::RegisterRequest>,
    pub renewals: u64,
    pub vms: HashMap<String, v1::VmObservation>,
}

impl Received {
    pub fn state(&self, vm: &str) -> &str {
        self.vms.get(vm).map_or("", |vm| vm.state.as_str())
    }
}

/// The controllers' side of the Nodes service, played by the test.
#[derive(Clone)]
pub struct Controller {
    received: watch::Sender<Received>,
    grants: Arc<Mutex<Vec<v1::Grant>>>,
    members: Arc<Mutex<Vec<v1::Member>>>,
    term: Arc<Mutex<u64>>,
    storage: PathBuf,
}

#[tonic::async_trait]
impl Nodes for Controller {
    async fn leave(
        &self,
        _: Request<v1::LeaveRequest>,
    ) -> Result<Response<v1::LeaveReply>, Status> {
        Err(Status::unimplemented("as in the first release"))
    }

    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> Result<Response<v1::RegisterReply>, Status> {
        let request = request.into_inner();
        self.hear(&request.vms, |received| received.registrations.push(request.clone()));
        let storage = self.storage.display().to_string();
        Ok(Response::new(v1::RegisterReply { storage, lease_ms: 3_000, ..Default::default() }))
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewReply>, Status> {
        let request = request.into_inner();
        let known = self.received.borrow().registrations.last().map(|it| it.boot_id.clone());
        self.hear(&request.vms, |received| received.renewals += 1);
        Ok(Response::new(v1::RenewReply {
            watch: vec![],
            named_storages: vec![],
            nonce: request.nonce,
            lease_ms: 3_000,
            term: *self.term.lock(),
            grants: self.grants.lock().clone(),
            controllers: self.members.lock().clone(),
            register: known != Some(request.boot_id),
            pulse_ms: 1,
            handover_hold_ms: 0,
            vm_handover_holds_ms: Default::default(),
            storage: String::new(),
        }))
    }
}

impl Controller {
    fn hear(&self, vms: &[v1::VmObservation], note: impl FnOnce(&mut Received)) {
        self.received.send_modify(|received| {
            received.vms = vms.iter().map(|vm| (vm.vm_id.clone(), vm.clone())).collect();
            note(received);
        });
    }
}

/// One node with its controller, in a directory of its own.
pub struct Lab {
    pub dir: tempfile::TempDir,
    pub client: AgentClient<Channel>,
    controller: Controller,
    received: watch::Receiver<Received>,
    ca: Ca,
    agent_port: ReservedPort,
    dead_controller_port: ReservedPort,
    agent: Option<Child>,
    vmm: PathBuf,
    pub environment: Vec<(String, String)>,
}

/// The path of the stand-in VMM, which cargo builds with the tests.
pub fn stand_in() -> PathBuf {
    let path = bellwether_test_support::built::program("examples/stand_in_vmm");
    assert!(path.exists(), "{} is missing: build the examples", path.display());
    path
}

fn files(ca: &Ca, role: Role, id: u64, name: &str) -> IdentityFiles {
    let key = KeyAndCsr::generate(name).unwrap();
    let request = VerifiedCsr::parse(key.csr_pem()).unwrap();
    let identity = Identity { cluster: ca.cluster(), role, id, name: name.into() };
    let issued = ca.issue(&identity, &request, Validity::days(SystemTime::now(), 2)).unwrap();
    IdentityFiles::from_pem(ca.certificate_pem(), issued.pem(), &key.key_pem(), None).unwrap()
}

impl Lab {
    /// A node whose agent has registered.
    pub async fn new() -> Self {
        let mut lab = Self::without_agent(stand_in()).await;
        lab.start_agent();
        lab.until("registered", |received| !received.registrations.is_empty()).await;
        lab
    }

    pub async fn without_agent(vmm: PathBuf) -> Self {
        install_crypto_provider();
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::create(ClusterId::from_uuid(uuid::Uuid::now_v7()), "lab").unwrap();
        let storage = dir.path().join("storage");
        for dir in ["claims", "state", "heartbeats"] {
            std::fs::create_dir_all(storage.join(dir)).unwrap();
        }
        std::fs::write(storage.join("cluster.id"), format!("{}\n", ca.cluster())).unwrap();
        let (sender, received) = watch::channel(Received::default());
        let controller = Controller {
            received: sender,
            grants: Arc::default(),
            members: Arc::default(),
            term: Arc::new(Mutex::new(1)),
            storage,
        };
        let api = serve(&ca, controller.clone()).await;
        let agent_port = ReservedPort::any();
        let mut lab = Self {
            client: agent_client(agent_port.address(), &files(&ca, Role::Controller, 1, "c1")),
            dir,
            controller,
            received,
            ca,
            agent_port,
            dead_controller_port: ReservedPort::any(),
            agent: None,
            vmm,
            environment: vec![],
        };
        lab.write_member(api);
        lab.set_boot_id(FIRST_BOOT);
        lab
    }

    fn write_member(&mut self, api: SocketAddr) {
        let data = self.dir.path().join("node");
        files(&self.ca, Role::Agent, NODE, "n7").save(&data).unwrap();
        let ports = Ports { api: api.port(), raft: 1, join: 2, agent: 3 };
        let localhost = IpAddr::from(Ipv4Addr::LOCALHOST);
        let itself = NodeId(1);
        let controller =
            KnownController { id: itself, name: "c1".into(), address: localhost, ports };
        let dead = KnownController {
            id: NodeId(2),
            name: "c2".into(),
            address: localhost,
            ports: Ports { api: self.dead_controller_port.address().port(), ..ports },
        };
        let member = MemberConfig {
            cluster_id: self.ca.cluster(),
            cluster_name: "lab".into(),
            id: NodeId(NODE),
            name: "n7".into(),
            role: MemberRole::Agent,
            address: localhost,
            storage: self.storage(),
            bootstrap: false,
            ports: Ports { agent: self.agent_port.address().port(), api: 1, raft: 2, join: 3 },
            // The first controller never answers, so every test also covers the agent's switch to the next controller.
            controllers: vec![dead, controller],
        };
        member.save(&data).unwrap();
        let config = format!(
            "vmm = {:?}\nruntime_dir = {:?}\nboot_id_path = {:?}\nrenew_interval_ms = 100\n\
             status_interval_ms = 50\n",
            self.vmm,
            self.runtime(),
            self.dir.path().join("boot_id"),
        );
        std::fs::write(data.join("agent.toml"), config).unwrap();
    }

    pub fn storage(&self) -> PathBuf {
        self.dir.path().join("storage")
    }
    pub fn runtime(&self) -> PathBuf {
        self.dir.path().join("run")
    }
    /// The directory of an incarnation.
    pub fn home(&self, vm: &str, epoch: u64) -> PathBuf {
        self.runtime().join(format!("vms/{vm}.{epoch}"))
    }
    pub fn set_boot_id(&self, boot: u128) {
        std::fs::write(self.dir.path().join("boot_id"), boot_id(boot)).unwrap();
    }

    pub fn start_agent(&mut self) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("agent.log"))
            .unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_bellwether-agent"))
            .args(["run", "--data-dir"])
            .arg(self.dir.path().join("node"))
            .env("RUST_LOG", "debug,h2=info,hyper=info,rustls=info,tower=info")
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        self.agent = Some(child);
    }

    /// Sends SIGKILL to the agent, but not to its VMMs.
    pub fn kill_agent(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.kill().unwrap();
        agent.wait().unwrap();
    }

    /// Waits for an agent that a failpoint kills.
    pub fn agent_died(&mut self) {
        self.agent.take().unwrap().wait().unwrap();
    }

    /// Starts a new agent on the same directories, and waits until it has registered.
    pub async fn restart_agent(&mut self) {
        let before = self.received.borrow().registrations.len();
        self.start_agent();
        self.until("registered again", |received| received.registrations.len() > before).await;
    }

    /// Waits until the received messages meet a condition.
    pub async fn until(
        &mut self,
        what: &str,
        condition: impl FnMut(&Received) -> bool,
    ) -> Received {
        let waited = tokio::time::timeout(TIMEOUT, self.received.wait_for(condition)).await;
        if let Ok(received) = waited {
            return received.unwrap().clone();
        }
        let log = std::fs::read_to_string(self.dir.path().join("agent.log")).unwrap();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(40)..].join("\n");
        panic!("never: {what}; received {:?}\n{tail}", self.controller.received.borrow());
    }

    /// Waits until the stand-in VMM of an incarnation has made this file.
    pub async fn until_file(&self, vm: &str, epoch: u64, name: &str) {
        let path = self.home(vm, epoch).join(name);
        wait_until(name, || path.exists()).await;
    }

    /// Waits for a storage heartbeat whose count differs from `known`.
    pub async fn heartbeat_after(&self, known: u64) -> u64 {
        let path = self.storage().join(format!("heartbeats/{NODE}"));
        let count = || {
            let heartbeat: serde_json::Value =
                serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
            heartbeat["beat"].as_u64().filter(|count| *count != known)
        };
        wait_for("another heartbeat", async || count()).await
    }

    pub async fn until_state(&mut self, vm: &str, state: &str) -> Received {
        self.until(&format!("{vm} {state}"), |received| received.state(vm) == state).await
    }

    /// Sets the list of controllers that the test's controller announces, given by their API ports.
    pub fn announce_controllers(&self, api_ports: &[u16]) {
        let member = |(id, api): (u64, &u16)| v1::Member {
            id,
            name: format!("c{id}"),
            address: Ipv4Addr::LOCALHOST.to_string(),
            ports: Some(v1::Ports { api: (*api).into(), raft: 1, join: 2, agent: 3 }),
        };
        *self.controller.members.lock() = (1..).zip(api_ports).map(member).collect();
    }

    /// Starts a second mock controller, with which the agent already counts as registered. Returns its API port, and
    /// the messages that it receives.
    pub async fn second_controller(&self) -> (u16, watch::Receiver<Received>) {
        let (received, receiver) =
            watch::channel(Received { renewals: 0, ..self.received.borrow().clone() });
        (serve(&self.ca, Controller { received, ..self.controller.clone() }).await.port(), receiver)
    }

    /// The controllers that the agent has stored in its data directory.
    pub fn known_controllers(&self) -> Vec<KnownController> {
        MemberConfig::load(&self.dir.path().join("node")).unwrap().controllers
    }

    /// Sets the term with which renewals are answered from now on.
    pub fn lead_in(&self, term: u64) {
        *self.controller.term.lock() = term;
    }

    pub fn grant(&self, vm: &str, epoch: u64) {
        let grant = v1::Grant { vm_id: vm.into(), epoch };
        *self.controller.grants.lock() = vec![grant];
    }

    /// A connection to the agent with a controller's certificate, for calling services other than `Agent`.
    pub fn channel(&self) -> Channel {
        channel(self.agent_port.address(), &files(&self.ca, Role::Controller, 1, "c1"))
    }

    /// A client of the agent's port that presents a certificate with the role `role`.
    pub fn client_of(&self, role: Role) -> AgentClient<Channel> {
        agent_client(self.agent_port.address(), &files(&self.ca, role, 0, "other"))
    }
    pub fn client_of_agent(&self) -> AgentClient<Channel> {
        agent_client(self.agent_port.address(), &files(&self.ca, Role::Agent, 8, "n8"))
    }

    /// The process of an incarnation, if it lives.
    pub fn vmm_pid(&self, vm: &str, epoch: u64) -> Option<u32> {
        let found = find_by_socket(&self.home(vm, epoch).join("api.sock")).unwrap();
        assert!(found.len() <= 1, "one VMM for one socket: {found:?}");
        found.first().copied()
    }

    pub async fn prepare(&mut self, vm: &str, epoch: u64, cmdline: &str) -> Result<u64, Status> {
        let request = v1::PrepareRequest {
            order: order(vm, epoch),
            spec: Some(spec(cmdline)),
            arbiter: "storage".into(),
            storage: self.storage().display().to_string(),
            state_key: vec![5; 32],
            processor: None,
            fill_bytes_per_s_max: 0,
            generation_id: Vec::new(),
            pause_ms: 0,
            may_shut_out: false,
            cpu: None,
            after_hotplug: None,
        };
        Ok(self.client.prepare(request).await?.into_inner().prepare_us)
    }

    /// Boots the guest.
    pub async fn activate(&mut self, vm: &str, epoch: u64) -> Result<v1::ActivateReply, Status> {
        self.activate_from(vm, epoch, &[]).await
    }

    /// Resumes the guest from the state file with this hash.
    pub async fn activate_from(
        &mut self,
        vm: &str,
        epoch: u64,
        hash: &[u8],
    ) -> Result<v1::ActivateReply, Status> {
        let (order, state_hash) = (order(vm, epoch), hash.to_vec());
        let request = v1::ActivateRequest { order, state_hash, ..Default::default() };
        Ok(self.client.activate(request).await?.into_inner())
    }

    pub async fn seal(&mut self, vm: &str, epoch: u64) -> Result<v1::SealReply, Status> {
        let storage = self.storage().display().to_string();
        let request = v1::SealRequest { order: order(vm, epoch), storage, compress: false };
        Ok(self.client.seal(request).await?.into_inner())
    }

    pub async fn release(&mut self, vm: &str, epoch: u64) -> Result<v1::ReleaseReply, Status> {
        let request = v1::ReleaseRequest { order: order(vm, epoch) };
        Ok(self.client.release(request).await?.into_inner())
    }

    /// Starts a VM, and waits until the controller has seen it running.
    pub async fn running(&mut self, vm: &str, epoch: u64, cmdline: &str) {
        self.prepare(vm, epoch, cmdline).await.unwrap();
        self.activate(vm, epoch).await.unwrap();
        self.until_state(vm, "running").await;
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Some(agent) = &mut self.agent {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        let homes = std::fs::read_dir(self.runtime().join("vms"));
        for home in homes.into_iter().flatten().flatten() {
            for pid in find_by_socket(&home.path().join("api.sock")).unwrap_or_default() {
                kill(pid);
            }
        }
    }
}

pub fn kill(pid: u32) {
    signal(pid, rustix::process::Signal::KILL);
}

pub fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    let _ = rustix::process::kill_process(pid, signal);
}

pub fn new_vm() -> String {
    uuid::Uuid::now_v7().to_string()
}

pub fn order(vm: &str, epoch: u64) -> Option<v1::Order> {
    order_of(vm, epoch, 5)
}

pub fn order_of(vm: &str, epoch: u64, term: u64) -> Option<v1::Order> {
    Some(v1::Order { term, task: 3, vm_id: vm.into(), epoch, boot_id: boot_id(FIRST_BOOT) })
}

/// The boot ID with which a test's node starts. Commands carry this ID unless a test sets another.
pub const FIRST_BOOT: u128 = 1;

pub fn boot_id(boot: u128) -> String {
    uuid::Uuid::from_u128(boot).to_string()
}

pub fn spec(cmdline: &str) -> v1::VmSpec {
    v1::VmSpec {
        name: "web-1".into(),
        vcpus: 1,
        memory_mib: 64,
        kernel: "/k".into(),
        cmdline: cmdline.into(),
        restart: "restart".into(),
        ..v1::VmSpec::default()
    }
}

async fn serve(ca: &Ca, controller: Controller) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = server_config(&files(ca, Role::Controller, 1, "c1"), API_PORT_ROLES).unwrap();
    let incoming = serve_tls(listener, tls, ServeLimits::default());
    let server = tonic::transport::Server::builder()
        .add_service(NodesServer::new(controller))
        .serve_with_incoming(incoming);
    tokio::spawn(server);
    address
}

fn agent_client(address: SocketAddr, files: &IdentityFiles) -> AgentClient<Channel> {
    AgentClient::new(channel(address, files))
}

fn channel(address: SocketAddr, files: &IdentityFiles) -> Channel {
    connect_channel(address, client_config(files).unwrap(), ServerIdentity::Agent(NODE))
}
