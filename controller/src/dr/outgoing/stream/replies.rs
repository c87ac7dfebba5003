//! Reads the other site's replies, and passes each to the activity that waits for it.

use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use prost::Message;

use super::{PointKind, Stream, input};
use crate::base::error::Error;
use crate::base::rpc::Incoming;
use crate::dr::outgoing::switch;

impl Stream {
    /// Reads the next reply. Returns `None` for a kind of frame that this release does not know.
    pub(super) async fn receive(
        &self,
        replies: &mut Incoming<v1::ReplicaFrame>,
    ) -> Result<Option<Kind>, Error> {
        let frame = match replies.message().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Err(self.closed_by_peer()),
            Err(error) => return Err(self.call_failed(&error)),
        };
        self.note_traffic(frame.encoded_len() as u64);
        Ok(frame.kind)
    }

    /// Runs until the `committed` frame of a final point, after which the receiver closes the stream.
    pub(super) async fn dispatch_replies(
        &self,
        mut replies: Incoming<v1::ReplicaFrame>,
    ) -> Result<(), Error> {
        loop {
            match self.receive(&mut replies).await? {
                Some(Kind::Hashes(hashes)) => {
                    let mover = self.mover_inputs.lock().get(&hashes.vm_id).cloned();
                    let Some(mover) = mover else { return Err(self.unexpected_frame()) };
                    let kind = Some(input(Kind::Hashes(hashes)));
                    let _explained_by_the_output = mover.send(v1::MoverInput { kind }).await;
                }
                Some(Kind::Mark(mark)) => {
                    let Some(switch) = self.flow.switch.get() else {
                        return Err(self.unexpected_frame());
                    };
                    let Ok(vm) = mark.vm_id.parse() else { return Err(self.unexpected_frame()) };
                    switch::mark(&switch, vm, mark.count);
                }
                Some(Kind::Committed(_)) => {
                    let pending = self.pending_commit.lock().take();
                    let Some(pending) = pending else { return Err(self.unexpected_frame()) };
                    let _ends_with_the_stream = pending.committed.send(());
                    if pending.kind == PointKind::Final {
                        return Ok(());
                    }
                }
                // Ignore an unknown kind of message, which a later release may send.
                None => {}
                Some(_) => return Err(self.unexpected_frame()),
            }
        }
    }
}
