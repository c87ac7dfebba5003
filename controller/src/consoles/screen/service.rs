//! The `Screens` service.

use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_proto::v1::screens_server::Screens;
use tonic::Streaming;

use super::{Needs, Screen};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::rpc::{Incoming, Replies};
use crate::consoles::screen;
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;

serve_scoped! {
    service Screens {
        type VncStream = Replies<v1::VncOutput>;

        fn vnc(Streaming<v1::VncInput>) -> Replies<v1::VncOutput> = vnc;
        fn screenshot(v1::ScreenshotRequest) -> v1::ScreenshotReply = screenshot;
        fn send_keys(v1::SendKeysRequest) -> v1::SendKeysReply = send_keys;
    }
}

fn screen_of(
    controller: &Arc<Controller>,
    requester: &Requester,
    vm: &str,
    needs: Needs,
) -> Result<Screen, Error> {
    Screen::find(controller, &requester.scope, &requester.by, vm, needs)
}

async fn vnc(
    controller: &Arc<Controller>,
    requester: &Requester,
    mut input: Incoming<v1::VncInput>,
) -> Result<BoxStream<v1::VncOutput>, Error> {
    let v1::VncInput { vm, data } = input.message().await?.unwrap_or_default();
    screen::attach(screen_of(controller, requester, &vm, Needs::Display)?, data, input).await
}

async fn screenshot(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ScreenshotRequest,
) -> Result<v1::ScreenshotReply, Error> {
    screen_of(controller, requester, &request.vm, Needs::Display)?.screenshot().await
}

async fn send_keys(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::SendKeysRequest,
) -> Result<v1::SendKeysReply, Error> {
    screen::send_keys(screen_of(controller, requester, &request.vm, Needs::Keyboard)?, request)
        .await
}
