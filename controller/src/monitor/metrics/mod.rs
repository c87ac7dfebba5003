//! Metrics in the OpenMetrics text format. `docs/reference/metrics.md` lists them.

mod hosts;
mod page;
mod protection;
mod vms;

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bellwether_proto::v1;
use futures::{StreamExt, TryStreamExt, stream};

use self::page::Page;
use super::{blocking, poll};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;

/// The metrics text is streamed in parts. A part ends after the line with which it reaches this size, which is far
/// below gRPC's message size limit.
const PART_BYTES: usize = 256 << 10;
const MIB: u64 = 1 << 20;

/// The metrics of this controller itself, which it has even without a quorum.
pub fn controller_metrics(controller: &Arc<Controller>) -> String {
    let status = controller.raft.status();
    let name = &controller.member.name;
    let expiry = controller.files().expires_at().ok();
    let expiry_s = expiry.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map(|it| it.as_secs());
    let mut page = Page::default();
    let release = env!("CARGO_PKG_VERSION");
    page.table(&[()], |_| vec![("controller", name.clone()), ("release", release.into())]).gauge(
        "controller_info",
        "Always 1.",
        |_| true,
    );
    page.table(&[status], |_| vec![("controller", name.clone())])
        .gauge("controller_leader", "1 if it believes that it leads.", |it| it.is_leader())
        .gauge("controller_term", "Its Raft term, which rises with each election.", |it| it.term)
        .gauge("controller_applied_index", "The last log entry that it has applied.", |it| {
            it.last_applied
        })
        .gauge(
            "controller_certificate_expiry_timestamp_seconds",
            "When its certificate expires.",
            |_| expiry_s,
        );
    let cluster = &controller.member.cluster_name;
    page.families.into_iter().map(|family| family.into_text(cluster)).collect()
}

/// The metrics that only the leader has. Each metric is encoded only when the client is ready to receive it.
pub async fn cluster_metrics(
    controller: Arc<Controller>,
) -> Result<BoxStream<v1::MetricsText>, Error> {
    let cluster = controller.member.cluster_name.clone();
    let page = blocking(move || collect(&controller)).await?;
    let encoded = stream::iter(page.families).then(move |family| {
        let cluster = cluster.clone();
        blocking(move || parts(&family.into_text(&cluster)))
    });
    Ok(Box::pin(encoded.map_ok(|parts| stream::iter(parts).map(Ok::<_, Error>)).try_flatten()))
}

fn collect(controller: &Arc<Controller>) -> Page {
    let fresh_since_ms = poll::fresh_since_ms(controller);
    let mut page = Page::default();
    hosts::controllers(&mut page, controller);
    hosts::nodes(&mut page, controller, fresh_since_ms);
    hosts::storages(&mut page, controller);
    protection::tasks(&mut page, controller);
    protection::backups(&mut page, controller);
    protection::sites(&mut page, controller);
    protection::ceph(&mut page, controller);
    protection::luns(&mut page, controller);
    protection::notifications(&mut page, controller);
    vms::vms(&mut page, controller, fresh_since_ms);
    page
}

fn parts(text: &str) -> Vec<v1::MetricsText> {
    let mut parts = Vec::<v1::MetricsText>::new();
    for line in text.split_inclusive('\n') {
        match parts.last_mut() {
            Some(part) if part.text.len() < PART_BYTES => part.text.push_str(line),
            _ => parts.push(v1::MetricsText { text: line.to_owned() }),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_split_between_lines() {
        let text = "bellwether_up 1\n".repeat(40_000);
        let parts = Vec::from_iter(parts(&text).into_iter().map(|part| part.text));
        assert!(parts.len() == 3 && parts.iter().all(|part| part.ends_with('\n')));
        assert_eq!(parts.concat(), text);
    }
}
