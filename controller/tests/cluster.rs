//! A test cluster of controller processes. Each has its own address, so all use the default ports.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use bellwether_member::{
    InitOptions, InitReport, JoinOptions, MemberConfig, MemberError, MemberRole, Ports,
    init_cluster,
};
use bellwether_pki::{
    IdentityFiles, KeyAndCsr, ServerIdentity, client_config, connect_channel, join_client_config,
};
use bellwether_proto::v1;
use bellwether_proto::v1::admin_client::AdminClient;
use bellwether_test_support::port::ReservedPort;
pub use bellwether_test_support::wait::wait_for;
use tempfile::TempDir;
use tonic::transport::Channel;

/// Initialises the first controller of a cluster, without starting it.
pub fn init(place: &Path, address: IpAddr) -> InitReport {
    std::fs::create_dir(place.join("storage")).unwrap();
    init_cluster(InitOptions {
        data_dir: place.join("controller"),
        cluster_name: "lab".into(),
        name: "alpha".into(),
        address,
        ports: Ports::default(),
        storage: place.join("storage"),
        context_dir: place.join("config"),
        admin_name: "admin".into(),
    })
    .unwrap()
}

/// `bellwether-controller run`, killed when dropped.
pub struct Running(pub Child);

impl Running {
    pub fn start(data_dir: &Path) -> Self {
        let mut program = Command::new(env!("CARGO_BIN_EXE_bellwether-controller"));
        Self(program.args(["run", "--data-dir"]).arg(data_dir).spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Cluster {
    pub first: Running,
    pub report: InitReport,
    /// The bytes `a` and `b` of a loopback network 127.a.b.0 that no other test uses.
    network: [u8; 2],
    /// Its number gives those two bytes, so no other cluster has them while this one lives.
    _port: ReservedPort,
    place: TempDir,
}

impl Cluster {
    /// Starts a cluster with one controller, which is the leader.
    pub async fn start() -> Self {
        Self::start_with("").await
    }

    /// Like [`Self::start`], with this text in `controller.toml`.
    pub async fn start_with(settings: &str) -> Self {
        let place = tempfile::tempdir().unwrap();
        let port = ReservedPort::any();
        let network = port.address().port().to_be_bytes();
        let report = init(place.path(), address(network, 1));
        std::fs::write(report.data_dir.join("controller.toml"), settings).unwrap();
        let first = Running::start(&report.data_dir);
        let cluster = Self { first, report, network, _port: port, place };
        // It answers before it has committed itself as a member.
        wait_for("the first controller", async || cluster.status().await?.controllers.pop()).await;
        cluster
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.place.path().join(name)
    }

    /// An administrator's connection to the first controller.
    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.admin_channel())
    }

    pub fn admin_channel(&self) -> Channel {
        self.admin_channel_to(1)
    }

    /// An administrator's connection to the controller whose address has this number.
    pub fn admin_channel_to(&self, number: u8) -> Channel {
        let identity = IdentityFiles::load(&self.report.admin.dir).unwrap();
        let tls = client_config(&identity).unwrap();
        let port = SocketAddr::new(address(self.network, number), Ports::default().api);
        connect_channel(port, tls, ServerIdentity::AnyController)
    }

    pub async fn status(&self) -> Option<v1::ClusterStatus> {
        let asked = self.admin().get_cluster_status(v1::ClusterStatusRequest {}).await;
        asked.ok().map(tonic::Response::into_inner)
    }

    /// A connection to the first controller's join port, with a key that the cluster does not know.
    pub fn stranger(&self) -> Channel {
        let key = KeyAndCsr::generate("stranger").unwrap();
        let tls = join_client_config(self.report.ca_pin, &key).unwrap();
        let port = SocketAddr::new(address(self.network, 1), Ports::default().join);
        connect_channel(port, tls, ServerIdentity::AnyController)
    }

    pub async fn token(&self, role: MemberRole) -> String {
        let request = v1::CreateJoinTokenRequest { role: role.as_str().into(), ttl_s: 3600 };
        self.admin().create_join_token(request).await.unwrap().into_inner().token
    }

    /// Joins a host to the cluster. `number` selects its address, and its data directory is named `name`.
    pub async fn join(
        &self,
        role: MemberRole,
        name: &str,
        number: u8,
        token: String,
    ) -> Result<MemberConfig, MemberError> {
        let options = JoinOptions {
            token,
            data_dir: self.path(name),
            name: name.into(),
            role,
            address: address(self.network, number),
            ports: Ports::default(),
        };
        bellwether_member::join(options).await
    }
}

fn address([a, b]: [u8; 2], host: u8) -> IpAddr {
    Ipv4Addr::new(127, a, b, host).into()
}
