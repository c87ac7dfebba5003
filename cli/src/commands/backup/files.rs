//! `bell backup files …`.

use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_proto::v1;
use bellwether_proto::v1::mover_input::Kind as Input;
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::mover_output::Kind as Output;
use bellwether_types::size::describe;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Status;

use super::source::{self, Replies, Source};
use super::{cancellable, choice};
use crate::args::BackupFilesCommand;
use crate::client::BackupRecovery;
use crate::commands::transfer::{create_partial, publish, unwritable};
use crate::commands::work::Meter;
use crate::commands::{Session, check_path};
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, backup as view, escape};

const OPENING: &str = "opening the file systems";

pub async fn run(session: &Session<'_>, command: BackupFilesCommand) -> Result<(), Failure> {
    session.refuse_detached_transfer()?;
    let (wanted, path, place, to) = match command {
        BackupFilesCommand::List { choice, directory, place } => (choice, directory, place, None),
        BackupFilesCommand::Get { choice, file, to, place } => (choice, file, place, Some(to)),
    };
    let source = Source::open(session, &place.source)?;
    let what = format!("read the backup of {}", wanted.vm);
    let request = v1::GuestFilesRequest {
        choice: Some(choice(&wanted, place.source.repo)),
        path,
        filesystem: place.filesystem.unwrap_or_default(),
        after: String::new(),
    };
    let browser =
        Browser { source, what: &what, mover: None, replies: Box::pin(tokio_stream::empty()) };
    match to {
        Some(to) => cancellable(session, &what, get(session, browser, request, &to)).await,
        None => cancellable(session, &what, list(session, browser, request)).await,
    }
}

async fn list(
    session: &Session<'_>,
    mut browser: Browser<'_>,
    mut request: v1::GuestFilesRequest,
) -> Result<(), Failure> {
    let mut meter = Meter::new(session.output);
    let mut entries = Vec::new();
    meter.show(OPENING, 0, 0);
    let files = loop {
        browser.ask(&request, Input::ListFiles).await?;
        let Output::Files(mut part) = browser.next().await? else { return Err(browser.broken()) };
        entries.append(&mut part.entries);
        if part.next.is_empty() {
            break v1::GuestFiles { entries, ..part };
        }
        request.choice.get_or_insert_default().id = part.backup_id;
        request.after = part.next;
    };
    drop(meter);
    session.output.table(
        &files.to_json(),
        &view::files(&files.entries),
        "the directory is empty",
    )?;
    files.notes.iter().for_each(|note| session.output.warning(note));
    if request.path == "/" && files.filesystems.len() > 1 {
        let all =
            Vec::from_iter(files.filesystems.iter().map(|(name, kind)| format!("{name} ({kind})")));
        session.output.note(&escape(&format!("for --filesystem: {}", all.join(", "))));
    }
    Ok(())
}

async fn get(
    session: &Session<'_>,
    mut browser: Browser<'_>,
    request: v1::GuestFilesRequest,
    to: &Path,
) -> Result<(), Failure> {
    check_path("--to", to)?;
    if to == Path::new("-") {
        return Err(Failure::usage("--to: give a file; standard output is not supported"));
    }
    let failed = |error| unwritable(to, &error);
    let partial = create_partial(to).map_err(failed)?;
    let mut meter = Meter::new(session.output);
    meter.show(OPENING, 0, 0);
    browser.ask(&request, Input::GetFile).await?;
    let file = partial.as_file();
    let mut frame = v1::DataFrame::default();
    while !frame.last {
        let Output::Contents(next) = browser.next().await? else { return Err(browser.broken()) };
        frame = next;
        if frame.data.iter().any(|it| *it != 0) {
            file.write_all_at(&frame.data, frame.offset).map_err(failed)?;
        }
        meter.show("reading the file", frame.offset, frame.total_bytes);
    }
    drop(meter);
    file.set_len(frame.total_bytes).and_then(|()| file.sync_all()).map_err(failed)?;
    let bytes = publish(partial, to).map_err(failed)?;
    let text = || escape(&format!("{} written to {}", describe(bytes), to.display()));
    session.output.result(&json!({ "path": to, "bytes": bytes }), text)
}

struct Browser<'a> {
    source: Source,
    what: &'a str,
    /// Without a cluster, one data mover answers all requests.
    mover: Option<mpsc::Sender<Input>>,
    replies: Replies<Output>,
}

impl Browser<'_> {
    async fn ask(
        &mut self,
        request: &v1::GuestFilesRequest,
        kind: fn(v1::GuestFilesRequest) -> Input,
    ) -> Result<(), Failure> {
        match (&self.source, kind(request.clone())) {
            (Source::Cluster(cluster, _), Input::GetFile(_)) => {
                let call = async |mut it: BackupRecovery| it.get_guest_file(request.clone()).await;
                let frames = cluster.query(self.what, &Subject::Backup, call).await?;
                self.replies = Box::pin(frames.map(|it| it.map(Output::Contents)));
            }
            (Source::Cluster(cluster, _), _) => {
                let call =
                    async |mut it: BackupRecovery| it.list_guest_files(request.clone()).await;
                let parts = cluster.query(self.what, &Subject::Backup, call).await?;
                self.replies = Box::pin(parts.map(|it| it.map(Output::Files)));
            }
            (Source::Direct(job), input) => {
                let mover = self.mover.get_or_insert_with(|| {
                    let browse = Job::Browse(v1::BrowseJob { choice: request.choice.clone() });
                    let (inputs, replies) = source::start(job, browse, |it| it, Some);
                    self.replies = replies;
                    inputs
                });
                let _the_reply_says_why = mover.send(input).await;
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Output, Failure> {
        let status = loop {
            match self.replies.next().await.ok_or_else(|| self.broken())? {
                Ok(Output::Progress(_)) => {}
                Ok(Output::Refusal(it)) => break Status::new(it.code.into(), it.message),
                Ok(output) => return Ok(output),
                Err(status) => break status,
            }
        };
        Err(self.source.failure(self.what, &status))
    }

    fn broken(&self) -> Failure {
        self.source.failure(self.what, &Status::unknown("the reply is incomplete"))
    }
}
