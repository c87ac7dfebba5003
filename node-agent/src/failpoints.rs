//! Failpoints at which a test can block or kill an agent: `agent.<command>.before` and `agent.<command>.after`. The
//! first is reached before the command is examined. The second is reached when the work is done, just before the reply
//! is sent.

use bellwether_agent_core::AgentCommand;
use bellwether_failpoint::{active, hold};

pub async fn pass(order: &AgentCommand, when: &str) {
    if active() {
        hold(&format!("agent.{}.{when}", order.word())).await;
    }
}
