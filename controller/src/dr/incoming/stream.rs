//! Accepts a stream of points, and relays it between the other site and the data mover that receives it.

use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::dr as steps;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_core::storage::catalog::check_name;
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_types::ClusterId;
use bellwether_types::text::excerpt;
use futures::StreamExt;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::receive::{Inbound, Receiving};
use super::start;
use crate::backup::mover::{Input, Job, Mover, Output};
use crate::base::commit::{Leading, refusal, until_true};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::leadership::while_leading;
use crate::base::rpc::BoxStream;
use crate::dr::incoming::Incoming;
use crate::dr::{Problems, change, jobs, outgoing};

const OPEN_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long the other site can still get replies after it has closed its sending half of the stream.
const LINGER: Duration = Duration::from_secs(10);
/// How many replies may be queued for sending to the other site.
const ANSWERS_MAX: usize = 8;

type Frames = crate::base::rpc::Incoming<v1::ReplicaFrame>;

/// The owner's half of an open stream.
struct Source {
    frames: Frames,
    /// Whether its data movers can also send pages straight to the receiver.
    is_direct: bool,
}

/// Serves `SiteLink.Replicate`.
pub async fn replicate(
    controller: &Arc<Controller>,
    peer: ClusterId,
    mut input: Frames,
) -> Result<BoxStream<v1::ReplicaFrame>, Error> {
    let first = timeout(OPEN_WAIT_MAX, input.message()).await.unwrap_or(Ok(None))?;
    let Some(Kind::Open(open)) = first.and_then(|frame| frame.kind) else {
        return Err(Error::invalid("a replication stream begins with `open`"));
    };
    let known = controller.state().dr.replications.get(&open.id).cloned();
    let mut replication = check_open(known.filter(|it| it.peer == peer), &open)?;
    let displaced = controller.part::<Incoming>().begin_stream(&open.id, open.term)?;
    let is_direct = open.direct;
    configure(controller, &mut replication, open).await?;

    // Serve the stream in its own task, so that it can end even while the link is stalled and nothing polls the reply
    // stream. The receiving mover must be able to end during such a stall, because a failover needs the locks that it
    // holds.
    let (answers, queue) = mpsc::channel(ANSWERS_MAX);
    let source = Source { frames: input, is_direct };
    let task = tokio::spawn(serve(Arc::clone(controller), replication, source, answers, displaced));
    let failure = futures::stream::once(task).filter_map(|ended| async move {
        let result = ended.unwrap_or_else(|error| Err(Error::internal(error.to_string())));
        result.err().map(Err::<v1::ReplicaFrame, Error>)
    });
    Ok(Box::pin(ReceiverStream::new(queue).map(Ok).chain(failure)))
}

pub(super) fn check_open(
    replication: Option<Replication>,
    open: &v1::StreamOpen,
) -> Result<Replication, Error> {
    let unknown = || Error::not_found(format!("there is no replication {}", excerpt(&open.id)));
    let replication = replication.ok_or_else(unknown)?;
    steps::check_stream::<Leading>(&replication, open.generation)?;
    Ok(replication)
}

/// Updates the replication's name and settings to those that the owner site has sent, and marks it as not paused.
async fn configure(
    controller: &Controller,
    replication: &mut Replication,
    v1::StreamOpen { id, generation, name, settings, .. }: v1::StreamOpen,
) -> Result<(), Error> {
    check_name("replication", &name).map_err(refusal)?;
    let settings = outgoing::settings_of_peer(&controller.state(), settings.as_ref())?;
    if name != replication.name || settings != replication.settings || replication.is_paused {
        replication.settings = settings;
        change(
            controller,
            DrChange::Configure { id, generation, name, settings, is_paused: false },
        )
        .await?;
    }
    Ok(())
}

async fn serve(
    controller: Arc<Controller>,
    replication: Replication,
    source: Source,
    answers: mpsc::Sender<v1::ReplicaFrame>,
    displaced: oneshot::Receiver<()>,
) -> Result<(), Error> {
    let id = &replication.id;
    let outdated = until_true(&controller, |state| steps::is_outdated(state, &replication));
    let relayed = while_leading(&controller, relay(&controller, &replication, source, &answers));
    let result = tokio::select! {
        biased;
        _ = outdated => Err(Error::aborted("the replica's role or VMs have changed")),
        _ = displaced => Err(Error::aborted("a newer stream has replaced this one")),
        () = answers.closed() => Ok(()),
        result = relayed => result,
    };
    if let Err(error) = &result
        && error.kind() != ErrorKind::Aborted
    {
        controller.part::<Problems>().note(id, error.message());
    }
    result
}

async fn relay(
    controller: &Arc<Controller>,
    replication: &Replication,
    source: Source,
    answers: &mpsc::Sender<v1::ReplicaFrame>,
) -> Result<(), Error> {
    let files = replication.vms.values().flat_map(|vm| vm.files.values());
    let job = v1::ReceiveJob {
        replica: None,
        listen: if source.is_direct { Some(Default::default()) } else { None },
        journal_s: replication.settings.journal_s,
        journal_bytes: replication.journal_bytes(files.map(|file| file.bytes).sum()),
        now_ms: controller.clock.now_ms(),
        state_key: jobs::state_key(controller)?,
    };
    let job = |replica| Job::Receive(v1::ReceiveJob { replica, ..job });
    let mover = start(controller, replication, job).await?;
    let receiving = Receiving::new(controller, replication);
    let inward = inward(&receiving, source.frames, mover.sender());
    tokio::select! {
        result = outward(&receiving, mover, answers) => result,
        result = inward => result,
    }
}

async fn inward(
    receiving: &Receiving<'_>,
    mut input: Frames,
    receiver: mpsc::Sender<v1::MoverInput>,
) -> Result<(), Error> {
    let mut inbound = Inbound::new(receiving);
    let broken = |error: Error| Error::aborted(format!("the link failed: {}", error.message()));
    while let Some(frame) = input.message().await.map_err(broken)? {
        receiving.count(frame.encoded_len());
        // Ignore an unknown kind of message, which a later release may send.
        let Some(kind) = frame.kind else { continue };
        let frame = v1::ReplicaFrame { kind: Some(inbound.admit(kind).await?) };
        let _explained_by_the_output =
            receiver.send(v1::MoverInput { kind: Some(Input::Frame(frame)) }).await;
    }
    sleep(LINGER).await;
    Ok(())
}

async fn outward(
    receiving: &Receiving<'_>,
    mut receiver: Mover,
    answers: &mpsc::Sender<v1::ReplicaFrame>,
) -> Result<(), Error> {
    loop {
        let kind = match receiver.next().await? {
            Output::Progress(last) if last.done => return Ok(()),
            Output::Frame(v1::ReplicaFrame { kind: Some(kind) }) => receiving.answer(kind).await?,
            _ => None,
        };
        if kind.is_some() {
            let frame = v1::ReplicaFrame { kind };
            receiving.count(frame.encoded_len());
            if answers.send(frame).await.is_err() {
                return Ok(());
            }
        }
    }
}
