//! The service that takes the keys of encrypted disks.

use bellwether_luks::DiskKey;
use bellwether_proto::v1;
use bellwether_proto::v1::vmm_keys_server::VmmKeys;
use tonic::{Request, Response, Status};

pub struct KeysService;

#[tonic::async_trait]
impl VmmKeys for KeysService {
    async fn add_key(&self, request: Request<v1::DiskKey>) -> Result<Response<v1::Done>, Status> {
        let key = DiskKey::parse(&request.get_ref().key);
        key.map_err(|error| Status::invalid_argument(error.to_string()))?.add_to_keyring();
        Ok(Response::new(v1::Done {}))
    }
}
