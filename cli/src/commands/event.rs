//! `bell event …`.
//!
//! Events are numbered in the order of the replicated log. A broken stream resumes on another controller after the
//! last number received, so no event is lost or repeated.

use std::time::Duration;

use bellwether_member::CallFailure;
use bellwether_proto::v1;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::Session;
use crate::args::{EventCommand, EventList};
use crate::client::{Client, Cluster, RETRY_INTERVAL, unreachable};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, event_line};
use crate::watch::before;

/// How long `--follow` tries to reach a controller before it fails.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the command tries to reach a controller when `--follow` is not given.
const LIST_RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(session: &Session<'_>, command: EventCommand) -> Result<(), Failure> {
    let EventCommand::List(args) = command;
    let cluster = session.cluster()?;
    let mut reader = Reader { session, seen: args.after, listed: Vec::new(), follow: args.follow };
    match before(cluster.deadline(), read(&cluster, &args, &mut reader)).await {
        Some(done) => done?,
        // With `--follow`, reaching the timeout is the expected end.
        None if args.follow => {}
        None => return Err(Failure::new(Exit::Unknown, "cannot list the events: timed out")),
    }
    reader.end()
}

/// Receives events in order.
struct Reader<'a> {
    session: &'a Session<'a>,
    seen: u64,
    /// A JSON list is one array, so its events are buffered until the end.
    listed: Vec<v1::Event>,
    follow: bool,
}

impl Reader<'_> {
    fn take(&mut self, event: v1::Event) -> Result<(), Failure> {
        self.seen = self.seen.max(event.seq);
        match (self.session.output.is_json(), self.follow) {
            (true, false) => self.listed.push(event),
            (true, true) => self.session.output.line(&event.to_json().to_string())?,
            (false, _) => self.session.output.line(&event_line(&event))?,
        }
        Ok(())
    }

    fn end(self) -> Result<(), Failure> {
        match (self.session.output.is_json(), self.follow) {
            (true, false) => {
                let all: Value = self.listed.to_json();
                self.session.output.line(&all.to_string())
            }
            _ => Ok(()),
        }
    }
}

async fn read(cluster: &Cluster, args: &EventList, reader: &mut Reader<'_>) -> Result<(), Failure> {
    let silence_max = if args.follow { RECONNECT_TIMEOUT } else { LIST_RECONNECT_TIMEOUT };
    let mut last_contact = Instant::now();
    loop {
        let mut reasons = Vec::new();
        for &endpoint in cluster.endpoints() {
            match stream(cluster.client(endpoint), args.follow, reader, &mut last_contact).await? {
                Ok(()) if !args.follow => return Ok(()),
                Ok(()) => reasons.push((endpoint, "the controller closed the stream".to_owned())),
                Err(status) => reasons.push((endpoint, retry_reason(&status)?)),
            }
        }
        if last_contact.elapsed() > silence_max {
            return Err(unreachable("read the events", &reasons));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reads one stream to its end. The outer error is a local failure; the inner one comes from the stream.
async fn stream(
    mut client: Client,
    follow: bool,
    reader: &mut Reader<'_>,
    last_contact: &mut Instant,
) -> Result<Result<(), Status>, Failure> {
    let request = v1::EventsRequest { after: reader.seen, follow };
    let mut stream = match client.list_events(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Ok(Err(status)),
    };
    loop {
        match stream.message().await {
            Ok(Some(event)) => {
                *last_contact = Instant::now();
                reader.take(event)?;
            }
            Ok(None) => return Ok(Ok(())),
            Err(status) => {
                // With `--follow`, the stream may have been idle for hours before it broke, so restart the reconnect
                // timeout.
                if follow {
                    *last_contact = Instant::now();
                }
                return Ok(Err(status));
            }
        }
    }
}

fn retry_reason(status: &Status) -> Result<String, Failure> {
    match CallFailure::of(status) {
        CallFailure::NotConnected(reason)
        | CallFailure::ServerRefused(reason)
        | CallFailure::NotStarted(reason)
        | CallFailure::Lost(reason) => Ok(reason),
        CallFailure::ClientRefused(reason) => Err(Failure::new(Exit::Forbidden, reason)),
        CallFailure::Answered if status.code() == Code::Unavailable => {
            Ok(status.message().to_owned())
        }
        CallFailure::Answered => {
            Err(Failure::from_status("read the events", &Subject::Cluster, status))
        }
    }
}
