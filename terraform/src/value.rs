//! Terraform's values as JSON.

use anyhow::Result;
use rmpv::Value as Packed;
use serde_json::Value;

use crate::plugin::Encoded;

/// Stands for a value that is known only after the apply.
pub const UNKNOWN: &str = "\0unknown";

pub fn decode(encoded: Option<Encoded>) -> Result<Value> {
    Ok(unpack(rmpv::decode::read_value(&mut encoded.unwrap_or_default().msgpack.as_slice())?))
}

pub fn encode(value: &Value) -> Option<Encoded> {
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &pack(value)).ok().map(|()| Encoded { msgpack })
}

fn unpack(packed: Packed) -> Value {
    match packed {
        Packed::Nil | Packed::Binary(_) => Value::Null,
        Packed::Boolean(it) => it.into(),
        Packed::Integer(it) => it.as_u64().map_or(it.as_i64().into(), Value::from),
        Packed::F32(it) => it.into(),
        Packed::F64(it) => it.into(),
        Packed::String(it) => it.as_str().into(),
        Packed::Array(all) => all.into_iter().map(unpack).collect(),
        Packed::Map(all) => all
            .into_iter()
            .map(|(key, it)| (key.as_str().unwrap_or_default().to_owned(), unpack(it)))
            .collect(),
        Packed::Ext(..) => UNKNOWN.into(),
    }
}

fn pack(value: &Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(it) => (*it).into(),
        Value::Number(it) => {
            it.as_u64().map_or(it.as_f64().unwrap_or_default().into(), Packed::from)
        }
        Value::String(it) if it == UNKNOWN => Packed::Ext(0, vec![0]),
        Value::String(it) => it.as_str().into(),
        Value::Array(all) => Packed::Array(all.iter().map(pack).collect()),
        Value::Object(all) => {
            Packed::Map(all.iter().map(|(key, it)| (key.as_str().into(), pack(it))).collect())
        }
    }
}

pub fn is_known(value: &Value) -> bool {
    match value {
        Value::Array(all) => all.iter().all(is_known),
        Value::Object(all) => all.values().all(is_known),
        other => other != UNKNOWN,
    }
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Whether an object has no member that is set.
pub fn is_blank(value: &Value) -> bool {
    value.as_object().is_none_or(|it| it.values().all(Value::is_null))
}
