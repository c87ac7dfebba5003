//! RPCs that list and download the guest's files in a backup.
//!
//! A data mover needs some seconds to open a backup's file systems, so it is kept for the next request.

use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use futures::{TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::BoxStream;
use crate::backup::activity::Pinned;
use crate::backup::mover::{Access, Input, Job, Mover, Output};
use crate::backup::{self, Activity, repository};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::scope::Requester;

/// Each of these movers runs a VM of its own, for which no memory is reserved.
const BROWSERS_MAX: usize = 4;
const IDLE_MAX: Duration = Duration::from_secs(120);

struct Browsers {
    slots: Arc<Semaphore>,
    /// The oldest first.
    idle: Mutex<Vec<IdleBrowser>>,
}

impl Default for Browsers {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(BROWSERS_MAX)), idle: Mutex::default() }
    }
}

struct IdleBrowser {
    since: Instant,
    browser: Browser,
}

#[derive(PartialEq, Eq)]
struct BackupKey {
    repository_id: String,
    backup_id: String,
}

struct Browser {
    backup: BackupKey,
    mover: Mover,
    _slot: OwnedSemaphorePermit,
}

impl Browsers {
    fn take(&self, backup: &BackupKey) -> Option<Browser> {
        let mut idle = self.idle.lock();
        let position = idle.iter().position(|it| it.browser.backup == *backup)?;
        Some(idle.remove(position).browser)
    }

    fn slot(&self) -> Result<OwnedSemaphorePermit, Error> {
        let mut idle = self.idle.lock();
        if self.slots.available_permits() == 0 && !idle.is_empty() {
            idle.remove(0);
        }
        Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            Error::exhausted(format!(
                "{BROWSERS_MAX} requests for files are running; try again when one has ended"
            ))
        })
    }
}

/// A request that is being answered. Dropping it ends its mover, which may be in the middle of a reply.
struct Reading {
    controller: Arc<Controller>,
    browser: Option<Browser>,
    _pin: Arc<Pinned>,
}

impl Reading {
    async fn ask(&mut self, browser: Browser, input: Input) -> Result<Option<Output>, Error> {
        self.browser.insert(browser).mover.send(input).await;
        self.next().await
    }

    async fn next(&mut self) -> Result<Option<Output>, Error> {
        while let Some(browser) = &mut self.browser {
            let last = match browser.mover.next().await? {
                Output::Contents(frame) if !frame.last => return Ok(Some(Output::Contents(frame))),
                last @ (Output::Contents(_) | Output::Files(_)) => Ok(Some(last)),
                Output::Refusal(it) => Err(Error::new(ErrorKind::from_number(it.code), it.message)),
                _ => continue,
            };
            self.keep_browser();
            return last;
        }
        Ok(None)
    }

    fn keep_browser(&mut self) {
        let controller = Arc::clone(&self.controller);
        if let Some(browser) = self.browser.take() {
            let mut idle = controller.part::<Browsers>().idle.lock();
            idle.push(IdleBrowser { since: Instant::now(), browser });
        }
        tokio::spawn(async move {
            sleep(IDLE_MAX).await;
            let mut idle = controller.part::<Browsers>().idle.lock();
            idle.retain(|it| it.since.elapsed() < IDLE_MAX);
        });
    }
}

pub async fn list_guest_files(
    controller: &Arc<Controller>,
    _: &Requester,
    request: v1::GuestFilesRequest,
) -> Result<BoxStream<v1::GuestFiles>, Error> {
    let controller = Arc::clone(controller);
    Ok(Box::pin(stream::once(async move {
        let (_, Some(Output::Files(mut files)), notes) =
            browse(&controller, request, Input::ListFiles).await?
        else {
            return Err(Error::internal("the data mover has sent no listing"));
        };
        files.notes.extend(notes);
        Ok(files)
    })))
}

pub async fn get_guest_file(
    controller: &Arc<Controller>,
    _: &Requester,
    request: v1::GuestFilesRequest,
) -> Result<BoxStream<v1::DataFrame>, Error> {
    let controller = Arc::clone(controller);
    let opened = stream::once(async move { browse(&controller, request, Input::GetFile).await });
    // Each frame waits for the next, so that a client cannot have the whole file before a failure at its end.
    let next = |(mut reading, output): (Reading, _)| async move {
        let Some(Output::Contents(frame)) = output else { return Ok(None) };
        reading.next().await.map(|next| Some((frame, (reading, next))))
    };
    let frames =
        opened.map_ok(move |(reading, first, _)| stream::try_unfold((reading, first), next));
    Ok(Box::pin(frames.try_flatten()))
}

/// Sends a request to a mover. Also returns the first part of its reply, and notes on the choice of the backup.
async fn browse(
    controller: &Arc<Controller>,
    mut request: v1::GuestFilesRequest,
    kind: fn(v1::GuestFilesRequest) -> Input,
) -> Result<(Reading, Option<Output>, Vec<String>), Error> {
    let choice = request.choice.take().unwrap_or_default();
    backup::require_recovery(controller)?;
    let access = Access::to(controller, &choice.repository)?;
    let (_, opened) = repository::open(controller, &access, choice, false).await?;
    let id = opened.backup.unwrap_or_default().id;
    let browsers = controller.part::<Browsers>();
    let _pin = controller.part::<Activity>().pin(&access.name, &id);
    let mut reading = Reading { controller: Arc::clone(controller), browser: None, _pin };
    let backup = BackupKey { repository_id: access.repository.id.clone(), backup_id: id.clone() };
    if let Some(kept) = browsers.take(&backup) {
        match reading.ask(kept, kind(request.clone())).await {
            // It may have been lost, or have credentials that were revoked since.
            Err(error) if matches!(error.kind(), ErrorKind::Aborted | ErrorKind::Refused) => {
                reading.browser = None
            }
            first => return Ok((reading, first?, opened.notes)),
        }
    }
    let _slot = browsers.slot()?;
    let choice = Some(v1::BackupChoice { id, ..Default::default() });
    let mover = Mover::anywhere(controller, &access, Job::Browse(v1::BrowseJob { choice })).await?;
    let first = reading.ask(Browser { backup, mover, _slot }, kind(request)).await?;
    Ok((reading, first, opened.notes))
}
