//! Copies the history between controllers. Each follower fetches what it lacks from the leader. The leader does the
//! same with every follower, because it may have been down, or be new.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use bellwether_proto::v1::usage_files_client::UsageFilesClient;
use bellwether_proto::v1::usage_files_server::UsageFiles;
use bellwether_raft::ControllerNode;
use tonic::transport::Channel;

use super::store::Store;
use super::tier::Name;
use super::{History, Range, with_store};
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::serve;

const INTERVAL: Duration = Duration::from_secs(5);
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// A reply has at least one frame. This is enough for one of a million VMs.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// Runs on every controller, for as long as it lives.
pub async fn run(controller: Arc<Controller>) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = controller.raft.status();
        let sources = if status.is_leader() {
            Vec::from_iter(status.voters.into_iter().filter(|(id, _)| *id != status.node_id))
        } else {
            Vec::from_iter(status.leader)
        };
        for (id, node) in sources {
            if let Err(error) = copy_from(&controller, id, &node).await {
                let error = error.message();
                tracing::debug!(controller = id, error, "cannot copy the usage history");
            }
        }
    }
}

async fn copy_from(
    controller: &Arc<Controller>,
    id: u64,
    node: &ControllerNode,
) -> Result<(), Error> {
    let channel = controller.links.peer(id, node).map_err(Error::unavailable)?;
    let mut client = UsageFilesClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
    let reply = client.list_segments(within(LIST_TIMEOUT, v1::ListSegmentsRequest {})).await?;
    let mut segments = Vec::new();
    for (name, bytes) in reply.into_inner().lengths {
        segments.extend(Name::parse(&name).map(|name| (name, bytes)));
    }
    // Coarse tiers come first, so that a leader does not condense again what they have. Within a tier the newest
    // comes first, so that nothing is copied only to be removed.
    segments.sort_unstable();
    let mut result = Ok(());
    for (name, bytes) in segments.into_iter().rev() {
        match copy_segment(controller, &mut client, name, bytes).await {
            Err(error) if error.is_connection_failure() => return Err(error),
            // One damaged file must not hold up the others.
            copied => result = result.and(copied),
        }
    }
    result
}

async fn copy_segment(
    controller: &Arc<Controller>,
    client: &mut UsageFilesClient<Channel>,
    name: Name,
    bytes: u64,
) -> Result<(), Error> {
    let lacks = move |store: &mut Store| store.tier(name.range).lacks(name, bytes);
    while let Some(offset) = with_store(controller, lacks).await? {
        let request = v1::ReadSegmentRequest { name: name.to_string(), offset };
        let frames = client.read_segment(within(READ_TIMEOUT, request)).await?.into_inner().frames;
        if frames.is_empty() {
            break;
        }
        let append = move |store: &mut Store| {
            // The leader's loop may have removed the segment meanwhile.
            if lacks(store) != Some(offset) {
                return Ok(());
            }
            store.tier_mut(name.range).append(name, &frames)
        };
        let written = with_store(controller, append).await?;
        // A damaged frame is no fault of this controller's disk.
        if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            controller.part::<History>().note_write(&written);
        }
        written.map_err(|error| Error::internal(format!("write `{name}`: {error}")))?;
    }
    Ok(())
}

pub struct UsageFilesApi(pub Arc<Controller>);

serve! {
    impl UsageFiles for UsageFilesApi {
        fn list_segments(v1::ListSegmentsRequest) -> v1::ListSegmentsReply;
        fn read_segment(v1::ReadSegmentRequest) -> v1::ReadSegmentReply;
    }
}

impl UsageFilesApi {
    async fn list_segments(
        &self,
        _: v1::ListSegmentsRequest,
    ) -> Result<v1::ListSegmentsReply, Error> {
        with_store(&self.0, |store| {
            let segments = Range::ALL.iter().flat_map(|range| store.tier(*range).segments());
            let lengths = segments.map(|(name, segment)| (name.to_string(), segment.bytes()));
            v1::ListSegmentsReply { lengths: lengths.collect() }
        })
        .await
    }

    async fn read_segment(
        &self,
        request: v1::ReadSegmentRequest,
    ) -> Result<v1::ReadSegmentReply, Error> {
        let name = Name::parse(&request.name);
        let name = name.ok_or_else(|| Error::invalid("this is not the name of a usage file"))?;
        let read = move |store: &mut Store| -> io::Result<Vec<u8>> {
            match store.tier(name.range).segments().get(&name) {
                Some(segment) => segment.read(request.offset),
                None => Ok(Vec::new()),
            }
        };
        let frames = with_store(&self.0, read).await?;
        let frames = frames.map_err(|error| Error::internal(format!("read `{name}`: {error}")))?;
        Ok(v1::ReadSegmentReply { frames })
    }
}
