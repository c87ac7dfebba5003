//! A controller that records the requests of disaster recovery, and answers each with the next prepared reply.

use std::any::Any;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use bellwether_proto::v1::*;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::support::Lab;

type Queue = Arc<Mutex<VecDeque<Box<dyn Any + Send>>>>;

#[derive(Clone, Default)]
pub struct Mock {
    requests: Queue,
    replies: Queue,
}

impl Mock {
    pub fn serve() -> (Lab, Self) {
        let (lab, mock) = (Lab::new(), Self::default());
        let served = mock.clone();
        lab.serve_routes(move |call| served.clone().route(call));
        (lab, mock)
    }

    pub fn reply(&self, reply: impl Any + Send) {
        self.replies.lock().push_back(Box::new(reply));
    }

    /// Takes the recorded requests of type `T`, and discards all others.
    pub fn requests<T: 'static>(&self) -> Vec<T> {
        let mut all = self.requests.lock();
        all.drain(..).filter_map(|it| it.downcast::<T>().ok()).map(|it| *it).collect()
    }

    async fn route(self, call: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let path = call.uri().path().to_owned();
        Ok(match path.rsplit('/').next().unwrap() {
            "InviteSite" => self.answer::<InviteSiteRequest, SiteInvitation>(call).await,
            "PairSite" => self.answer::<PairSiteRequest, Site>(call).await,
            "EditSite" => self.answer::<EditSiteRequest, Site>(call).await,
            "EnableReplication" => self.answer::<EnableReplicationRequest, Replication>(call).await,
            "EditReplication" => self.answer::<EditReplicationRequest, Replication>(call).await,
            "ListReplications" => {
                self.answer::<ListReplicationsRequest, ListReplicationsReply>(call).await
            }
            "Switchover" => self.answer::<SwitchoverRequest, RecoveryProgress>(call).await,
            "Failover" => self.answer::<FailoverRequest, RecoveryProgress>(call).await,
            "StartRecoveryTest" => self.answer::<RecoveryTestRequest, RecoveryProgress>(call).await,
            "RunRecoveryPlan" => {
                self.answer::<RunRecoveryPlanRequest, RecoveryProgress>(call).await
            }
            "SetRecoveryPlan" => self.answer::<RecoveryPlan, RecoveryPlan>(call).await,
            _ => Status::unimplemented("").into_http(),
        })
    }

    /// Answers unary and streaming calls alike: on the wire, a stream of one message is also a unary reply.
    async fn answer<Q, R>(self, call: http::Request<Body>) -> http::Response<Body>
    where
        Q: Message + Default + Send + 'static,
        R: Message + Send + 'static,
    {
        let handler = tower::service_fn(move |request: Request<Q>| {
            self.requests.lock().push_back(Box::new(request.into_inner()));
            let reply = self.replies.lock().pop_front().unwrap();
            let replies = tokio_stream::once(Ok::<R, Status>(*reply.downcast::<R>().unwrap()));
            std::future::ready(Ok::<_, Status>(Response::new(replies)))
        });
        Grpc::new(ProstCodec::<R, Q>::default()).server_streaming(handler, call).await
    }
}
