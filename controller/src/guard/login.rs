//! Records a login as one audit entry, before the reply. Failed logins are coalesced like other refusals.

use bellwether_proto::v1;
use bellwether_types::audit::{DONE, Entry};
use bellwether_types::text::shorten;
use http::{Request, Response};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::call::{Call, REFUSED_BYTES_MAX};
use super::record::{self, NAME_CHARS_MAX};
use crate::audit;
use crate::base::wire;

pub async fn run(call: Call, request: Request<Body>) -> Result<Response<Body>, Status> {
    let reply = wire::unary(call.routes.clone(), request).await;
    let entry = record::entry(&call.controller, &call.caller, call.operation.method.name());
    let session =
        reply.as_ref().ok().and_then(|it| v1::LoginReply::decode(it.clone()).ok()?.session);
    if let Some(session) = session {
        // The client gets the session's secret only after this audit entry has been recorded.
        let user = shorten(&session.name, NAME_CHARS_MAX);
        let entry = Entry { user, kind: session.kind, outcome: DONE.into(), ..entry };
        audit::commit(&call.controller, entry, None).await?;
    } else {
        let reason = match &reply {
            Ok(_) => "the password is right, and the code of the second factor is still needed",
            Err(status) => status.message(),
        };
        let entry = record::refused(Entry { user: given_name(&call), ..entry }, reason);
        if audit::refusal(&call.controller, entry) {
            // Ignore a failed flush, because the login is refused either way.
            let _ = audit::flush(&call.controller, false).await;
        }
    }
    reply.map(|message| wire::reply(&message))
}

fn given_name(call: &Call) -> String {
    let Ok(message) = call.message(REFUSED_BYTES_MAX) else { return String::new() };
    let user = message.get_field_by_name("user");
    shorten(
        user.as_deref().and_then(prost_reflect::Value::as_str).unwrap_or_default(),
        NAME_CHARS_MAX,
    )
}
