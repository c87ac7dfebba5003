//! `bell cluster validate --live` and `bell support-bundle`.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bellwether_proto::v1;
use bellwether_types::size::describe;
use serde_json::json;

use super::{Session, work};
use crate::client::{Cluster, Diagnostics};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

pub async fn validate_live(
    session: &Session<'_>,
    cluster: &Cluster,
) -> Result<Vec<v1::LiveCheck>, Failure> {
    let what = "validate the cluster with a guest";
    let call = async |mut client: Diagnostics| {
        client.validate_live(v1::ValidateLiveRequest::default()).await
    };
    let stream = cluster.change(what, &Subject::Cluster, call).await?;
    let done = work::follow(session, cluster, what, &Subject::Cluster, stream).await?;
    done.notes.iter().for_each(|note| session.output.warning(&escape(note)));
    if done.checks.iter().any(|it| it.verdict == "off") {
        session.output.warning("some live checks were skipped; they are marked `off`");
    }
    Ok(done.checks)
}

/// A live check with its times in words.
pub fn finding(check: &v1::LiveCheck) -> v1::Finding {
    let v1::LiveCheck { node, check, verdict, mut text, total_ms, outage_us } = check.clone();
    if total_ms > 0 {
        text.push_str(&format!("; took {total_ms} ms"));
    }
    if outage_us > 0 {
        text.push_str(&format!(", downtime {:.1} ms", outage_us as f64 / 1000.0));
    }
    v1::Finding { node, check, verdict, text }
}

pub async fn support_bundle(session: &Session<'_>, to: Option<PathBuf>) -> Result<(), Failure> {
    let name = || {
        jiff::Timestamp::now()
            .strftime("bellwether-support-%Y%m%d-%H%M%S.tar.gz")
            .to_string()
            .into()
    };
    let path = to.unwrap_or_else(name);
    let unwritable = |error: io::Error| {
        let (exit, cause) = match error.kind() {
            ErrorKind::AlreadyExists => (Exit::Conflict, "it already exists".into()),
            ErrorKind::NotFound => (Exit::Refused, "its directory does not exist".into()),
            kind => (Exit::Refused, kind.to_string()),
        };
        Failure::new(exit, format!("cannot create {}: {cause}", path.display()))
            .remedy("give another file with --to")
    };
    if path.symlink_metadata().is_ok() {
        return Err(unwritable(ErrorKind::AlreadyExists.into()));
    }
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new("")))
        .map_err(unwritable)?;
    let cluster = session.cluster()?;
    let what = "collect the support bundle";
    session.output.note("Collecting from all hosts; this can take a minute.");
    let call = async |mut client: Diagnostics| {
        client.get_support_bundle(v1::SupportBundleRequest {}).await
    };
    let mut frames = cluster.change(what, &Subject::Cluster, call).await?;
    let (bytes, missing) = loop {
        let frame = frames
            .message()
            .await
            .and_then(|it| it.ok_or(tonic::Status::aborted("it ended early")));
        let frame =
            frame.map_err(|status| Failure::from_status(what, &Subject::Cluster, &status))?;
        file.write_all(&frame.data).map_err(unwritable)?;
        if frame.last {
            break (frame.total_bytes, frame.missing);
        }
    };
    for part in &missing {
        session.output.warning(&escape(&format!("The bundle lacks {part}")));
    }
    file.persist_noclobber(&path).map_err(|it| unwritable(it.error))?;
    let path = path.display().to_string();
    session.output.result(&json!({ "path": path, "bytes": bytes, "missing": missing }), || {
        escape(&format!("wrote {path} ({})", describe(bytes)))
    })
}
