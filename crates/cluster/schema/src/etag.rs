//! ETags: `"STABLE.WHOLE"`. `If-None-Match` compares all of it. `If-Match` compares the first part, which ignores
//! volatile fields, so that a changing counter does not make an edit fail.

use prost_reflect::DynamicMessage;
use xxhash_rust::xxh3::xxh3_64;

use crate::Operation;
use crate::encode::{Form, Shown};

/// Computes an ETag from a body's bytes alone. Use it only where the ETag is never compared with `If-Match`.
pub fn etag_of_bytes(body: &[u8]) -> String {
    format!("\"{0:016x}.{0:016x}\"", xxh3_64(body))
}

impl Operation {
    /// The ETag of this operation's reply, with its quotes.
    pub fn etag(&self, reply: &DynamicMessage) -> String {
        format!("\"{}.{}\"", self.hash(reply, Form::Stable), self.hash(reply, Form::Whole))
    }

    /// Whether the value of an `If-Match` header fits this operation's reply.
    pub fn matches(&self, reply: &DynamicMessage, if_match: &str) -> bool {
        let stable = self.hash(reply, Form::Stable);
        if_match.split(',').map(str::trim).any(|tag| {
            // A proxy that compresses the reply marks its ETag as weak (`W/`), and some clients drop the quotes.
            let bare = tag.trim_start_matches("W/").trim_matches('"');
            tag == "*" || bare.split('.').next() == Some(&stable)
        })
    }

    fn hash(&self, reply: &DynamicMessage, form: Form) -> String {
        let json = match self.body_field() {
            Some(field) => serde_json::to_vec(&Shown((reply, &field), form)),
            None => serde_json::to_vec(&Shown(reply, form)),
        };
        format!("{:016x}", xxh3_64(&json.expect("all keys are strings")))
    }
}
