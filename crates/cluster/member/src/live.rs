//! The identity of a running member, which the leader replaces without a restart.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_pki::{IdentityFiles, Reloadable, Role, TlsError, TrustedCas, caller};
use bellwether_proto::v1;
use bellwether_proto::v1::member_identity_server::{MemberIdentity, MemberIdentityServer};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::KnownController;

/// The limit on the list of controllers. It is more than the largest cluster has.
const CONTROLLERS_MAX: usize = 32;

type Reload = Box<dyn Fn(&IdentityFiles) -> Result<(), TlsError> + Send>;

pub struct LiveIdentity {
    data_dir: PathBuf,
    files: Reloadable<Arc<IdentityFiles>>,
    /// The callbacks that rebuild TLS configurations. Locked for the whole installation of a new identity.
    reloads: Mutex<Vec<Reload>>,
}

impl LiveIdentity {
    pub fn new(data_dir: &Path, files: IdentityFiles) -> Arc<Self> {
        let files = Reloadable::new(Arc::new(files));
        Arc::new(Self { data_dir: data_dir.to_owned(), files, reloads: Mutex::default() })
    }

    /// The identity in use.
    pub fn files(&self) -> Arc<IdentityFiles> {
        self.files.current()
    }

    /// A TLS configuration that is built again whenever the identity changes.
    pub fn tls<T: Clone + Send + Sync + 'static>(
        &self,
        build: fn(&IdentityFiles) -> Result<T, TlsError>,
    ) -> Result<Reloadable<T>, TlsError> {
        let mut reloads = self.reloads.lock();
        let tls = Reloadable::new(build(&self.files())?);
        let replaced = tls.clone();
        reloads.push(Box::new(move |files| build(files).map(|new| replaced.replace(new))));
        Ok(tls)
    }

    pub fn in_use(&self) -> v1::IdentityInUse {
        let files = self.files();
        let ca_pins = files.trusted().pins().iter().map(ToString::to_string).collect();
        v1::IdentityInUse { certificate: files.certificate_pem(), ca_pins }
    }

    /// Writes the new identity to the disk, and then uses it.
    pub async fn install(
        self: &Arc<Self>,
        request: v1::InstallIdentityRequest,
    ) -> Result<(), Status> {
        let live = Arc::clone(self);
        let installed = tokio::task::spawn_blocking(move || live.install_now(&request)).await;
        installed.map_err(|error| Status::internal(error.to_string()))?
    }

    fn install_now(&self, request: &v1::InstallIdentityRequest) -> Result<(), Status> {
        let reloads = self.reloads.lock();
        if request.replaces != Some(self.in_use()) {
            return Err(Status::aborted("the identity has changed since it was read"));
        }
        let trusted = TrustedCas::from_pem(&request.trusted_cas)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let new = self.files().install(&self.data_dir, &trusted, &request.certificate);
        let new = new.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let reloaded = reloads.iter().try_for_each(|reload| reload(&new));
        reloaded.map_err(|error| Status::internal(error.to_string()))?;
        self.files.replace(Arc::new(new));
        Ok(())
    }

    /// The gRPC service that controllers call. The callback `hear` receives the addresses that they announce.
    pub fn server(
        self: &Arc<Self>,
        hear: impl Fn(AddressUpdate) + Send + Sync + 'static,
    ) -> MemberIdentityServer<IdentityService> {
        MemberIdentityServer::new(IdentityService { live: Arc::clone(self), hear: Box::new(hear) })
    }
}

pub enum AddressUpdate {
    /// The leader's list of controllers.
    Controllers(Vec<KnownController>),
    /// The calling controller listens at this address.
    Announced { controller: u64, address: IpAddr },
}

pub struct IdentityService {
    live: Arc<LiveIdentity>,
    hear: Box<dyn Fn(AddressUpdate) + Send + Sync>,
}

fn calling_controller<T>(request: &Request<T>) -> Result<u64, Status> {
    let identity = caller(request)?;
    match identity.role {
        Role::Controller => Ok(identity.id),
        Role::Agent | Role::Admin => {
            Err(Status::permission_denied("only controllers may call this"))
        }
    }
}

#[tonic::async_trait]
impl MemberIdentity for IdentityService {
    async fn describe_identity(
        &self,
        request: Request<v1::DescribeIdentityRequest>,
    ) -> Result<Response<v1::IdentityInUse>, Status> {
        calling_controller(&request)?;
        let members = request.into_inner().controllers.into_iter().take(CONTROLLERS_MAX);
        (self.hear)(AddressUpdate::Controllers(
            members.filter_map(|it| it.try_into().ok()).collect(),
        ));
        Ok(Response::new(self.live.in_use()))
    }

    async fn install_identity(
        &self,
        request: Request<v1::InstallIdentityRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        calling_controller(&request)?;
        self.live.install(request.into_inner()).await?;
        Ok(Response::new(v1::Done {}))
    }

    async fn announce_address(
        &self,
        request: Request<v1::AnnounceAddressRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let controller = calling_controller(&request)?;
        let address = request.get_ref().address.parse();
        let address = address.map_err(|_| Status::invalid_argument("this is not an IP address"))?;
        (self.hear)(AddressUpdate::Announced { controller, address });
        Ok(Response::new(v1::Done {}))
    }
}
