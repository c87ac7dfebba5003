//! Failpoints at which a test can block or kill an agent: `agent.<order>.before` and `agent.<order>.after`. The
//! first is reached before the command is examined, the second when the work is done and only the reply is left to
//! send.

use bellwether_agent_core::AgentCommand;
use bellwether_failpoint::{active, hold};

pub async fn pass(order: &AgentCommand, when: &str) {
    if active() {
        hold(&format!("agent.{}.{when}", order.word())).await;
    }
}
