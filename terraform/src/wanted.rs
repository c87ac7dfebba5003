//! The planned values of one object.
//!
//! An apply must not write the configuration: Terraform passes it on as it is written, including the attributes that
//! `ignore_changes` has kept out of the plan.

use anyhow::{Result, ensure};
use serde_json::{Map, Value};

use crate::schema::{Attribute, Type, to_request};
use crate::value::{UNKNOWN, items};

pub struct Wanted<'a> {
    attributes: &'static [Attribute],
    prior: &'a Value,
    config: &'a Value,
    /// The planned state, with null for the values that are known only after the apply.
    pub planned: Value,
    /// The attributes that the plan changes, as the API takes them. A new object has all its attributes here.
    pub changes: Value,
}

impl<'a> Wanted<'a> {
    pub fn new(
        attributes: &'static [Attribute],
        prior: &'a Value,
        next: &Value,
        config: &'a Value,
    ) -> Self {
        let mut planned = next.clone();
        for value in planned.as_object_mut().into_iter().flat_map(Map::values_mut) {
            if *value == UNKNOWN {
                *value = Value::Null;
            }
        }
        let mut changes = to_request(attributes, &planned);
        if let Some(changes) = changes.as_object_mut()
            && !prior.is_null()
        {
            let before = to_request(attributes, prior);
            changes.retain(|name, value| before[name] != *value);
        }
        Self { attributes, prior, config, planned, changes }
    }

    pub fn is_changed(&self, name: &str) -> bool {
        self.changes.get(name).is_some()
    }

    /// Whether the planned value comes from the configuration, and not only from the cluster.
    pub fn is_configured(&self, name: &str) -> bool {
        self.config[name] == self.planned[name]
    }

    /// The whole object with the planned changes, for a route that replaces it.
    pub fn applied_to(&self, actual: Option<Value>) -> Value {
        let Some(Value::Object(mut object)) = actual else { return self.changes.clone() };
        object.remove("id");
        object.extend(self.changes.as_object().cloned().unwrap_or_default());
        Value::Object(object)
    }

    /// A collection is written as a whole. This fails if that would undo a change that was made after the plan, and
    /// that the plan therefore did not show. `now` is the refreshed state.
    pub fn check_is_current(&self, now: &Value) -> Result<()> {
        let before = to_request(self.attributes, self.prior);
        let now = to_request(self.attributes, now);
        for &Attribute(name, kind, _) in self.attributes {
            if !self.is_changed(name) || now[name] == self.changes[name] {
                continue;
            }
            let is_outdated = match kind {
                // A set names other objects, which the same apply may already have renamed or deleted.
                Type::Set => items(&now[name]).len() > items(&before[name]).len(),
                Type::List | Type::Map | Type::Object(_) | Type::Objects(_) => {
                    now[name] != before[name]
                }
                Type::Text | Type::Secret | Type::Word(_) | Type::Number | Type::Flag => false,
            };
            ensure!(!is_outdated, "`{name}` has changed since the plan; plan again");
        }
        Ok(())
    }
}
