//! Implements a gRPC service from a table of its RPCs, so that each needs one line and one handler.

use std::pin::Pin;
use std::time::Duration;

use bellwether_schema::{CODE_HEADER, REMEDY_HEADER};
use futures::Stream;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

/// The reply of a streaming RPC.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send + 'static>>;

/// Implements a gRPC service. Each RPC is served by the inherent `async fn` of the same name, which takes the request
/// message and returns the reply or a status. If the RPC is declared as `fn rpc(Request, by)`, that function also gets
/// the caller's name. If it is declared as `fn rpc(Request, caller)`, the function gets the
/// [`Caller`](crate::base::caller::Caller).
macro_rules! serve {
    (
        impl $service:ident for $api:ident {
            $(type $stream:ident = $item:ty;)*
            $(fn $rpc:ident($request:ty $(, $by:ident)?) -> $reply:ty;)*
        }
    ) => {
        #[tonic::async_trait]
        impl $service for $api {
            $(type $stream = $item;)*

            $(async fn $rpc(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$reply>, tonic::Status> {
                $(let $by = $crate::base::caller::Caller::of(&request)?.$by();)?
                $api::$rpc(self, request.into_inner() $(, $by)?).await.map(tonic::Response::new)
            })*
        }
    };
}

pub(crate) use serve;

/// Refuses a request with these problems, joined by semicolons. Unless an error has an explicit remedy, clients show
/// the text after its first semicolon as the remedy. So an error with several problems gets a generic one.
pub fn invalid(problems: &[String]) -> Status {
    let mut status = Status::invalid_argument(problems.join("; "));
    if problems.len() > 1 {
        let remedy = AsciiMetadataValue::from_static("correct each of these problems");
        status.metadata_mut().insert(REMEDY_HEADER, remedy);
    }
    status
}

pub fn rate_limited(cause: &str, wait: Duration) -> Status {
    let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
    let mut status = Status::resource_exhausted(format!("{cause}; try again in {seconds} s"));
    status.metadata_mut().insert(CODE_HEADER, AsciiMetadataValue::from_static("rate_limited"));
    status.metadata_mut().insert("retry-after", AsciiMetadataValue::from(seconds));
    status
}
