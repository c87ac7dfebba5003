//! Test fixture: a mock Admin server that uses the product's mutual TLS, and helpers that run `bell` against it.

use std::convert::Infallible;
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;

use bellwether_member::{InitOptions, InitReport, Ports, init_cluster};
use bellwether_pki::{
    API_PORT_ROLES, IdentityFiles, RequireRole, Role, ServeLimits, serve_tls, server_config,
};
use bellwether_proto::v1::ProvisionRequest;
use bellwether_proto::v1::admin_server::AdminServer;
use bellwether_proto::v1::machines_server::MachinesServer;
use bellwether_proto::v1::networks_server::NetworksServer;
use bellwether_proto::v1::storages_server::StoragesServer;
use bellwether_test_support::port::ReservedPort;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Server;

mod mock_admin;
mod mock_machines;
mod mock_vm;
pub mod routes;
pub use mock_admin::MockAdmin;
use mock_machines::MockMachines;

/// How a server treats its callers.
#[derive(Clone, Copy)]
pub enum Behaviour {
    /// Answers as a cluster of the first release would: it has only `Admin`.
    Serve,
    /// Also serves `Machines`, `Storages` and `Networks`.
    ServeAll,
    /// Answers every call with this status.
    Answer(fn() -> Status),
    /// Exits on the first request, and closes all its connections.
    Break,
    /// Sends the first update of a watched task, then exits.
    BreakWatching,
    /// Behaves like a controller without a leader.
    Leaderless,
    /// Never answers.
    Silent,
    /// Streams its replies, but never ends the stream.
    Stall,
}

/// The calls that a server received, in order.
pub type Calls = Arc<Mutex<Vec<String>>>;

/// Takes the recorded calls, omitting those that only read a VM or a task.
pub fn take_requests(calls: &Calls) -> Vec<String> {
    let mut all = std::mem::take(&mut *calls.lock());
    all.retain(|call| !call.starts_with("get ") && !call.starts_with("watch "));
    all
}

/// A cluster's identities, its servers, and an administrator with `bell`.
pub struct Lab {
    pub base: tempfile::TempDir,
    pub report: InitReport,
    /// The provisioning requests that the mock servers have received.
    pub provisioned: Arc<Mutex<Vec<ProvisionRequest>>>,
    servers: Vec<Arc<Notify>>,
    /// The servers' ports, which must keep refusing connections after a server has exited.
    ports: Vec<ReservedPort>,
    hanging: Vec<TcpListener>,
    endpoints: Vec<SocketAddr>,
}

impl Lab {
    pub fn new() -> Self {
        let base = tempfile::tempdir().unwrap();
        std::fs::create_dir(base.path().join("storage")).unwrap();
        let report = init_cluster(InitOptions {
            data_dir: base.path().join("controller"),
            cluster_name: "lab".into(),
            name: "alpha".into(),
            address: "127.0.0.1".parse().unwrap(),
            ports: Ports::default(),
            storage: base.path().join("storage"),
            context_dir: base.path().join("config"),
            admin_name: "admin".into(),
        })
        .unwrap();
        Self {
            base,
            report,
            provisioned: Arc::default(),
            servers: Vec::new(),
            ports: Vec::new(),
            hanging: Vec::new(),
            endpoints: Vec::new(),
        }
    }

    /// Creates a test fixture with one mock controller, which acts as `behaviour` says.
    pub fn with(behaviour: Behaviour) -> (Self, Calls) {
        let mut lab = Self::new();
        let calls = lab.serve(behaviour);
        (lab, calls)
    }

    /// Adds an endpoint that refuses connections.
    pub fn nobody(&mut self) {
        self.endpoints.push("127.0.0.1:1".parse().unwrap());
    }

    /// Adds an endpoint at which connections never complete, like a host that is powered off.
    pub fn off(&mut self) {
        // The kernel accepts the connection, but no TLS handshake follows.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        self.endpoints.push(listener.local_addr().unwrap());
        self.hanging.push(listener);
    }

    /// Starts a server and makes it the last endpoint of the context.
    pub fn serve(&mut self, behaviour: Behaviour) -> Calls {
        self.serve_roles(behaviour, API_PORT_ROLES)
    }

    /// Starts a server whose port accepts these roles.
    pub fn serve_roles(&mut self, behaviour: Behaviour, roles: &[Role]) -> Calls {
        let port = ReservedPort::any();
        let listener = TcpListener::bind(port.address()).unwrap();
        self.endpoints.push(port.address());
        self.ports.push(port);
        listener.set_nonblocking(true).unwrap();
        let files = IdentityFiles::load(&self.report.data_dir).unwrap();
        let tls = server_config(&files, roles).unwrap();
        let (calls, down) = (Calls::default(), Arc::new(Notify::new()));
        self.servers.push(Arc::clone(&down));
        let mock_admin =
            MockAdmin { behaviour, calls: Arc::clone(&calls), down: Arc::clone(&down) };
        let guarded =
            AdminServer::with_interceptor(mock_admin, RequireRole::any_of(&[Role::Admin]));
        let newer = matches!(behaviour, Behaviour::ServeAll).then(|| MockMachines {
            calls: Arc::clone(&calls),
            provisioned: Arc::clone(&self.provisioned),
        });
        // Use a separate runtime, so that stopping it closes every connection as a crash does.
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                let incoming = serve_tls(listener, tls, ServeLimits::default());
                let router = Server::builder()
                    .add_service(guarded)
                    .add_optional_service(newer.clone().map(MachinesServer::new))
                    .add_optional_service(newer.clone().map(StoragesServer::new))
                    .add_optional_service(newer.map(NetworksServer::new));
                tokio::select! {
                    ended = router.serve_with_incoming(incoming) => ended.unwrap(),
                    () = down.notified() => {}
                }
            });
        });
        calls
    }

    /// Starts a server that passes every call to `route`, and makes it the only endpoint of the context.
    pub fn serve_routes<F>(
        &self,
        route: impl Fn(http::Request<Body>) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<http::Response<Body>, Infallible>> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, identity) = (listener.local_addr().unwrap(), self.report.admin.dir.display());
        let context = format!("endpoints = [\"{address}\"]\nidentity = \"{identity}\"\n");
        std::fs::write(self.config(), format!("current = \"lab\"\n[contexts.lab]\n{context}"))
            .unwrap();
        let files = IdentityFiles::load(&self.report.data_dir).unwrap();
        let tls = server_config(&files, API_PORT_ROLES).unwrap();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                let incoming = serve_tls(listener, tls, ServeLimits::default());
                let service = tower::service_fn(route);
                Server::builder().serve_with_incoming(service, incoming).await.unwrap();
            });
        });
    }

    /// Writes a file for `bell` to read, and returns its path.
    pub fn file(&self, name: &str, bytes: impl AsRef<[u8]>) -> String {
        let path = self.base.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.display().to_string()
    }

    pub fn config(&self) -> PathBuf {
        self.base.path().join("config/bell.toml")
    }

    /// Writes the configuration file of `bell`. Its context has this identity, and the endpoints that the test has
    /// added so far.
    pub fn write_context(&self, identity: &std::path::Path) {
        let endpoints: Vec<_> = self.endpoints.iter().map(|e| format!("\"{e}\"")).collect();
        let text = format!(
            "current = \"lab\"\n[contexts.lab]\nendpoints = [{}]\nidentity = \"{}\"\n",
            endpoints.join(", "),
            identity.display()
        );
        std::fs::write(self.config(), text).unwrap();
    }

    /// Runs `bell` with a line of arguments and nothing on its input.
    pub fn bell(&self, line: &str) -> Ran {
        self.bell_with_input(line, "")
    }

    pub fn bell_with_input(&self, line: &str, input: &str) -> Ran {
        let mut child = self
            .command(line)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command may exit without reading its input, which breaks the pipe.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        Ran::from(child.wait_with_output().unwrap())
    }

    /// `bell` with this lab's context, not started yet.
    pub fn command(&self, line: &str) -> Command {
        if !self.endpoints.is_empty() && !self.config().exists() {
            self.write_context(&self.report.admin.dir);
        }
        let mut command = Command::new(env!("CARGO_BIN_EXE_bell"));
        command
            .args(line.split_whitespace())
            .env("BELLWETHER_CONFIG", self.config())
            .env("TZ", "UTC");
        command
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.servers.iter().for_each(|server| server.notify_one());
    }
}

/// How a command ended.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Ran {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap()
    }
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}
