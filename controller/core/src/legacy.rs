//! Parses facts out of the message texts in which releases 0.1 and 0.2 store them. No other module parses messages.
//!
//! Stored states and logs contain these phrases, and older controllers look for them during an upgrade, so they
//! never change. From [`crate::version::FACTS`] on, `apply` records most of these facts beside the text, and the text
//! is read only where such a record is missing.

use bellwether_types::VmmReason;

use crate::state::Wait;
use crate::tasks::actor::Actor;

pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const CLONE: &str = "a clone";
pub(crate) const FOR_SWITCHOVER: &str = " for a switchover";

pub(crate) fn actor(by: &str) -> Actor {
    match (by, by.strip_suffix(FOR_SWITCHOVER)) {
        (CLUSTER, _) => Actor::Cluster,
        (CLONE, _) => Actor::Clone,
        (_, Some(name)) => Actor::Switchover(name.to_owned()),
        (name, None) => Actor::User(name.to_owned()),
    }
}

/// The prefix of `Vm::pending` for [`Wait::Paused`]. The VMM's reason follows.
pub(crate) const PAUSED: &str = "paused: ";
/// The text of `Vm::pending` for [`Wait::Suspension`].
pub(crate) const SUSPENDED: &str = "failover is suspended; `bell cluster status` shows until when";
/// The prefix of `Vm::pending` for [`Wait::Destination`].
pub(crate) const STRANDED: &str = "the migration cannot finish or be undone: ";

pub(crate) fn wait(pending: &str) -> Wait {
    match pause_reason(pending) {
        Some(reason) => Wait::Paused(reason.to_owned()),
        None if pending == SUSPENDED => Wait::Suspension,
        None if pending.starts_with(STRANDED) => Wait::Destination,
        None => Wait::Other,
    }
}

pub(crate) fn pause_reason(pending: &str) -> Option<&str> {
    pending.strip_prefix(PAUSED)
}

/// The reason given for rejecting every other node when an operator has named one.
pub(crate) const NOT_WANTED: &str = "another node was asked for";

pub(crate) fn was_node_named(why: &str) -> bool {
    why.contains(NOT_WANTED)
}

/// The prefix of a cancelled task's error.
pub(crate) const CANCELLED_BY: &str = "cancelled by ";

pub(crate) fn was_cancelled(error: &str) -> bool {
    error.starts_with(CANCELLED_BY)
}

/// The prefix of a task's log line that records a fence proof.
pub(crate) const PROOF: &str = "proof: ";

pub(crate) fn is_proof(line: &str) -> bool {
    line.starts_with(PROOF)
}

/// Reads the last line of a task that has stopped a VM: `VM NAME is stopped (REASON)`.
pub(crate) fn exit_reason(line: &str) -> Option<VmmReason> {
    Some(VmmReason::of(line.split_once(" (")?.1.strip_suffix(')')?))
}

// Errors, logs and events are stored as finished sentences. The phrases below mark the parts that the users of a pool
// must not see, so code that writes such a sentence must use them.

/// The text after this phrase or after [`RESERVES_CAPACITY`] describes the nodes and their load.
pub(crate) const NO_ELIGIBLE_NODE: &str = "no node is eligible";
pub(crate) const RESERVES_CAPACITY: &str = "the cluster reserves failover capacity";
/// This phrase occurs only in the explanation of why a node was chosen.
pub(crate) const VCPUS_FREE: &str = " vCPUs free.";
/// In a stored error, log line or event, a list of VM names follows this phrase.
pub(crate) const DEPENDENCY_OF: &str = "dependency of ";

/// Removes the details about nodes and their load from a stored error, log line or event. The users of a pool must not
/// see them.
pub fn without_placement(text: &str) -> &str {
    let end_of = |phrase: &str| Some(text.find(phrase)? + phrase.len());
    match [NO_ELIGIBLE_NODE, RESERVES_CAPACITY].into_iter().filter_map(end_of).min() {
        Some(end) => &text[..end],
        None if text.contains(VCPUS_FREE) => "a node with enough free capacity was found",
        None => text,
    }
}

/// Given the start of a message, returns whether a list of VM names comes next.
pub fn precedes_vm_list(text: &str) -> bool {
    text.ends_with(DEPENDENCY_OF)
}

/// Whether the name of a VM follows this text. Any word can be a VM's name, so a name can be recognised only by the
/// text before it.
pub fn precedes_vm(text: &str) -> bool {
    ["VM ", "vm start ", "vm show ", "vm discard "].iter().any(|it| text.ends_with(it))
}
