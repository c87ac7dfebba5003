//! Decides whether data movers may send pages straight to the other site's receiver, and accounts for what they send.
//! Otherwise the pages are relayed through both leaders.

use bellwether_proto::v1;

use super::Stream;
use crate::base::error::Error;

/// How long pages go through the leaders after a direct connection has broken.
const RELAYED_MS: u64 = 600_000;

impl Stream {
    /// Whether a bandwidth limit applies. Only a leader can divide it among the senders.
    fn is_limited(&self) -> bool {
        self.replication.settings.bytes_per_s > 0 || self.site_bytes_per_s() > 0
    }

    pub fn allows_direct(&self) -> bool {
        if self.is_limited() {
            return false;
        }
        match self.flow.figures().relayed_until_ms {
            Some(until_ms) => until_ms <= self.now_ms(),
            None => true,
        }
    }

    /// Accounts for what a sender has sent directly between two of its reports, `last` and `sent`. The first of them
    /// came at `last_us`.
    pub fn note_direct(
        &self,
        last: &v1::FilesSent,
        last_us: u64,
        sent: &v1::FilesSent,
    ) -> Result<(), Error> {
        if sent.direct_failed {
            self.flow.figures().relayed_until_ms = Some(self.now_ms() + RELAYED_MS);
        }
        let bytes = sent.direct_bytes.saturating_sub(last.direct_bytes);
        if bytes == 0 {
            return Ok(());
        }
        self.note_traffic(bytes);
        self.flow.figures().direct_bytes += bytes;

        // The link was the limit if the sender spent most of the time waiting for it.
        let now_us = self.controller.clock.now_us();
        let waited_us = sent.direct_wait_us.saturating_sub(last.direct_wait_us);
        let was_saturated = waited_us > now_us.saturating_sub(last_us) / 2;
        let ready_us = if was_saturated { last_us } else { now_us };
        self.line.lock().note(ready_us, now_us, bytes);

        if !sent.complete && self.is_limited() {
            return Err(Error::aborted("the point is repeated under the new bandwidth limit"));
        }
        Ok(())
    }
}
