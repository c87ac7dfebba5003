//! `bell audit …`.

mod chain;

use std::io::{BufWriter, Write};
use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::audit::Entry;
use bellwether_types::hex;
use serde_json::{Value, json};

use self::chain::Chain;
use super::{Session, check_path};
use crate::args::{AuditCommand, AuditList};
use crate::client::{Audit, Cluster};
use crate::exit::{Exit, Failure, Subject, reason_of};
use crate::output::{Table, local};
use crate::watch::before;

const WHAT: &str = "read the audit log";
const PAGE_SIZE_MAX: u32 = 1000;

pub async fn run(session: &Session<'_>, command: AuditCommand) -> Result<(), Failure> {
    match command {
        AuditCommand::List(args) => list(session, args).await,
        AuditCommand::Export { to: Some(path), after } => export_to(session, &path, after).await,
        AuditCommand::Export { to: None, after } => {
            export(session, after, |line| session.output.bytes(line)).await.map(drop)
        }
        AuditCommand::Verify { file } => verify(session, file.as_deref()).await,
    }
}

async fn list(session: &Session<'_>, args: AuditList) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let mut request = v1::ListAuditRequest {
        user: args.user.unwrap_or_default(),
        action: args.action.unwrap_or_default(),
        target: args.target.unwrap_or_default(),
        outcome: args.outcome.unwrap_or_default(),
        since_ms: args.since.unwrap_or(0),
        until_ms: args.until.unwrap_or(0),
        page_size: 0,
        page_token: args.page.unwrap_or_default(),
    };
    let mut left = if args.all { u32::MAX } else { args.limit };
    let mut entries = Vec::new();
    loop {
        request.page_size = left.min(PAGE_SIZE_MAX);
        let call = async |mut client: Audit| client.list_audit(request.clone()).await;
        let page = cluster.query(WHAT, &Subject::Cluster, call).await?;
        left = left.saturating_sub(u32::try_from(page.entries.len()).unwrap_or(u32::MAX));
        entries.extend(page.entries);
        request.page_token = page.next_page_token;
        if left == 0 || request.page_token.is_empty() {
            break;
        }
    }
    let json: Value = entries.iter().map(bellwether_schema::to_json).collect();
    session.output.table(&json, &table(&entries), "no entries match")?;
    if !request.page_token.is_empty() {
        session.output.note(&format!("for older entries, add --page {}", request.page_token));
    }
    Ok(())
}

fn table(entries: &[v1::AuditEntry]) -> Table {
    let mut table = Table::new(&["SEQ", "TIME", "USER", "ADDRESS", "ACTION", "TARGET", "OUTCOME"]);
    for entry in entries {
        let mut outcome = entry.outcome.clone();
        if entry.count > 1 {
            outcome += &format!(" {} times", entry.count);
        }
        if !entry.error.is_empty() {
            outcome += &format!(": {}", entry.error);
        }
        let time = if entry.at_ms == 0 { String::new() } else { local(entry.at_ms) };
        let cells = [&entry.user, &entry.address, &entry.action, &entry.target].map(String::clone);
        table
            .row([entry.seq.to_string(), time].into_iter().chain(cells).chain([outcome]).collect());
    }
    table
}

/// Passes the entries after number `after` to `take`, oldest first.
async fn read(
    cluster: &Cluster,
    after: u64,
    mut take: impl FnMut(Entry) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let call =
        async |mut client: Audit| client.export_audit(v1::ExportAuditRequest { after }).await;
    let mut entries = cluster.query(WHAT, &Subject::Cluster, call).await?;
    loop {
        let next = before(cluster.deadline(), entries.message()).await;
        match next
            .ok_or_else(|| Failure::new(Exit::Unknown, format!("cannot {WHAT}: timed out")))?
        {
            Ok(Some(entry)) => take(entry.into())?,
            Ok(None) => return Ok(()),
            Err(status) => {
                let message = format!("cannot {WHAT} to its end: {}", reason_of(&status));
                return Err(Failure::new(Exit::Refused, message).remedy("run the command again"));
            }
        }
    }
}

/// Exports the audit log, and returns the number of lines written.
async fn export(
    session: &Session<'_>,
    after: u64,
    mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let mut last = after;
    let mut count = 0;
    let take = |entry: Entry| {
        if entry.seq.saturating_sub(last) > 1 {
            let from = last + 1;
            let to = entry.seq - 1;
            session.output.warning(&format!(
                "Entries {from} to {to} are not on the leader; look in the directory `audit` of the other controllers."
            ));
        }
        last = entry.seq;
        count += 1;
        write(format!("{}\n", json!(entry)).as_bytes())
    };
    read(&session.cluster()?, after, take).await?;
    Ok(count)
}

/// Exports the audit log to a file. The file appears only when it is complete, and never replaces an existing one.
async fn export_to(session: &Session<'_>, path: &Path, after: u64) -> Result<(), Failure> {
    check_path("--to", path)?;
    if path.exists() {
        let message = format!("cannot export the audit log: {} exists", path.display());
        return Err(Failure::new(Exit::Conflict, message).remedy("choose another name"));
    }
    let failed = |error: std::io::Error| {
        Failure::new(Exit::Refused, format!("cannot write {}: {error}", path.display()))
    };
    let dir = path.parent().unwrap_or(Path::new("."));
    let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(dir).map_err(failed)?);
    let count = export(session, after, |line| file.write_all(line).map_err(failed)).await?;
    let file = file.into_inner().map_err(|error| failed(error.into_error()))?;
    file.as_file().sync_all().map_err(failed)?;
    file.persist_noclobber(path).map_err(|error| failed(error.error))?;
    let json = json!({"file": path, "entries": count});
    session.output.result(&json, || format!("exported {count} entries to {}", path.display()))
}

async fn verify(session: &Session<'_>, file: Option<&Path>) -> Result<(), Failure> {
    let mut chain = Chain::default();
    match file {
        Some(path) => chain.add_file(path)?,
        None => {
            let add = |entry: Entry| chain.add(&entry).map_err(chain::broken);
            read(&session.cluster()?, 0, add).await?;
        }
    }
    let Some((last, hash)) = chain.head else {
        return Err(Failure::new(Exit::Refused, "there are no audit entries to verify"));
    };
    let first = chain.first_seq;
    let hash = hex::encode(&hash);
    let json = json!({"first_seq": first, "head_seq": last, "head_hash": hash});
    session
        .output
        .result(&json, || format!("entries {first} to {last} are intact; the last hash is {hash}"))
}
