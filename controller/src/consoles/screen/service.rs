//! The `Screens` service.

use bellwether_proto::v1;
use bellwether_proto::v1::screens_server::Screens;
use tonic::{Status, Streaming};

use super::{Needs, Screen};
use crate::base::rpc::BoxStream;
use crate::consoles::screen;
use crate::scope::handler::{AdminApi, serve_scoped};

serve_scoped! {
    impl Screens for AdminApi {
        type VncStream = BoxStream<v1::VncOutput>;

        fn vnc(Streaming<v1::VncInput>) -> BoxStream<v1::VncOutput>;
        fn screenshot(v1::ScreenshotRequest) -> v1::ScreenshotReply;
        fn send_keys(v1::SendKeysRequest) -> v1::SendKeysReply;
    }
}

impl AdminApi {
    fn screen(&self, vm: &str, needs: Needs) -> Result<Screen, Status> {
        Screen::find(&self.controller, &self.scope, &self.by, vm, needs)
    }

    async fn vnc(
        &self,
        mut input: Streaming<v1::VncInput>,
    ) -> Result<BoxStream<v1::VncOutput>, Status> {
        let v1::VncInput { vm, data } = input.message().await?.unwrap_or_default();
        screen::attach(self.screen(&vm, Needs::Display)?, data, input).await
    }

    async fn screenshot(
        &self,
        request: v1::ScreenshotRequest,
    ) -> Result<v1::ScreenshotReply, Status> {
        self.screen(&request.vm, Needs::Display)?.screenshot().await
    }

    async fn send_keys(&self, request: v1::SendKeysRequest) -> Result<v1::SendKeysReply, Status> {
        screen::send_keys(self.screen(&request.vm, Needs::Keyboard)?, request).await
    }
}
