//! The `Audit` service. It reads recent entries from the replicated state, and older ones from this controller's files.

use std::io;
use std::sync::Arc;

use bellwether_core::access::audit::Log;
use bellwether_proto::v1;
use bellwether_proto::v1::audit_server::{Audit, AuditServer};
use bellwether_types::audit::Entry;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::service::Routes;

use super::archive::Archive;
use super::page::Page;
use crate::base::commit::require_access;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::Replies;
use crate::base::rpc::{BoxStream, serve};

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes.add_service(AuditServer::new(AuditApi { controller: Arc::clone(controller) }))
}

struct AuditApi {
    controller: Arc<Controller>,
}

serve! {
    impl Audit for AuditApi {
        type ExportAuditStream = Replies<v1::AuditEntry>;

        fn list_audit(v1::ListAuditRequest) -> v1::ListAuditReply;
        fn export_audit(v1::ExportAuditRequest) -> Replies<v1::AuditEntry>;
    }
}

impl AuditApi {
    /// Commits the queued entries, and returns the replicated log and the archive. Together they hold every entry from
    /// before this call.
    async fn log(&self) -> Result<(Log, Archive), Error> {
        require_access(&self.controller)?;
        super::flush(&self.controller, true).await?;
        Ok((self.controller.state().audit.log.clone(), Archive::new(&self.controller.data_dir)))
    }

    async fn list_audit(&self, request: v1::ListAuditRequest) -> Result<v1::ListAuditReply, Error> {
        let (log, archive) = self.log().await?;
        let (head_seq, head_hash) = log.head();
        let page = Page::new(request, head_seq)?;
        let (entries, next_page_token) = read(move || fill(page, &log, &archive)).await?.finish();
        let entries = entries.into_iter().map(Into::into).collect();
        Ok(v1::ListAuditReply { entries, next_page_token, head_seq, head_hash: head_hash.to_vec() })
    }

    async fn export_audit(
        &self,
        v1::ExportAuditRequest { after }: v1::ExportAuditRequest,
    ) -> Result<BoxStream<v1::AuditEntry>, Error> {
        let (log, archive) = self.log().await?;
        let parts = stream::try_unfold(after, move |after| {
            let (log, archive) = (log.clone(), archive.clone());
            async move {
                let part = read(move || part_after(after, &log, &archive)).await?;
                let Some(last_seq) = part.last().map(|entry| entry.seq) else { return Ok(None) };
                let entries = stream::iter(part).map(Ok::<_, Error>);
                Ok::<_, Error>(Some((entries, last_seq)))
            }
        });
        Ok(Box::pin(parts.try_flatten().map_ok(v1::AuditEntry::from)))
    }
}

async fn read<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await.map_err(io::Error::other).and_then(|it| it);
    done.map_err(|error| Error::internal(format!("cannot read the audit files: {error}")))
}

fn fill(mut page: Page, log: &Log, archive: &Archive) -> io::Result<Page> {
    let from = page.from;
    for entry in log.entries().rev() {
        if entry.seq <= from && page.take(entry).is_break() {
            return Ok(page);
        }
    }
    let from = from.min(log.first_seq() - 1);
    for first_seq in archive.files()?.into_iter().rev() {
        if first_seq > from {
            continue;
        }
        for entry in archive.read(first_seq)?.iter().rev() {
            if entry.seq <= from && page.take(entry).is_break() {
                return Ok(page);
            }
        }
    }
    page.note_gap(0);
    Ok(page)
}

/// The next entries after the sequence number `after`, read from one archive file or from the replicated state. Empty
/// at the end of the log.
fn part_after(after: u64, log: &Log, archive: &Archive) -> io::Result<Vec<Entry>> {
    const PART_LEN: usize = 1024;
    let older = after.saturating_add(1)..log.first_seq();
    if !older.is_empty() {
        let files = archive.files()?;
        let begun = files.partition_point(|first_seq| *first_seq <= older.start);
        for &file in files.iter().skip(begun.saturating_sub(1)).take_while(|it| **it < older.end) {
            let mut entries = archive.read(file)?;
            entries.retain(|entry| older.contains(&entry.seq));
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
    }
    Ok(log.after(after).take(PART_LEN).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_the_state_has_dropped_come_from_the_files() {
        let entry = |seq| Entry { seq, ..Entry::default() };
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("audit")).unwrap();
        for numbers in [[1, 2], [4, 5]] {
            let lines = numbers.map(|seq| serde_json::to_string(&entry(seq)).unwrap() + "\n");
            let path = dir.path().join(format!("audit/{:020}.jsonl", numbers[0]));
            std::fs::write(path, lines.concat()).unwrap();
        }
        let (archive, mut log) = (Archive::new(dir.path()), Log::default());
        (5..=6).for_each(|seq| log.push(entry(seq)));
        let numbers = |entries: &[Entry]| Vec::from_iter(entries.iter().map(|entry| entry.seq));

        let parts = [0, 2, 4, 6].map(|after| numbers(&part_after(after, &log, &archive).unwrap()));
        assert_eq!(parts, [vec![1, 2], vec![4], vec![5, 6], vec![]]);
        let page = Page::new(v1::ListAuditRequest::default(), 6).unwrap();
        let (listed, token) = fill(page, &log, &archive).unwrap().finish();
        assert_eq!(numbers(&listed), [6, 5, 4, 3, 2, 1]);
        assert_eq!((listed[3].action.as_str(), token.as_str()), ("Gap", ""));
    }
}
