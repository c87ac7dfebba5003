//! The points at which a test can hold or kill an agent: `agent.<order>.before` and
//! `agent.<order>.after`. The one before is passed before the order is looked at, the one after
//! when everything is done and only the answer is missing.

use bellwether_agent_core::Order;
use bellwether_failpoint::{active, hold};

pub async fn pass(order: &Order, when: &str) {
    if active() {
        hold(&format!("agent.{}.{when}", order.word())).await;
    }
}
