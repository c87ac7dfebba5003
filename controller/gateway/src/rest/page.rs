//! Paging and filtering for list RPCs that do not implement them. Items are decoded only when needed, so that a page of
//! a long list is cheap. A page token is a position in the whole list.

use bellwether_schema::prost_reflect::FieldDescriptor;
use bellwether_schema::{
    DynamicMessage, FieldJson, Json, MessageDescriptor, Operation, PAGE_SIZE_MAX, field_at,
    value_at,
};
use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use serde_json::Value;

use super::input::Fields;
use crate::error::ApiError;
use crate::reply::internal;

const FILTERS_MAX: usize = 16;

pub struct Page {
    item: MessageDescriptor,
    size: usize,
    start: usize,
    filters: Fields,
    /// The number of items that have been passed to `offer`.
    seen: usize,
    items: Vec<Bytes>,
    /// Where the next page begins: the position in the whole list of the first matching item that did not fit on this
    /// page.
    next: Option<usize>,
}

impl Page {
    /// If the operation returns a list, removes the paging parameters from the query and builds a page from them.
    pub fn take_from(op: &Operation, query: &mut Fields) -> Result<Option<Self>, ApiError> {
        let Some(item) = op.paged_item() else {
            // Only a GET is paged. Return any other list in one page, because fetching a second page of a POST would
            // repeat its work.
            return Ok(op.list_item().map(|item| Self::new(item, usize::MAX)));
        };
        let mut page = Self::new(item, PAGE_SIZE_MAX);
        for (name, value) in std::mem::take(query) {
            match name.as_str() {
                "page_size" => page.size = page_size(&value)?,
                "page_token" if value.is_empty() => {}
                "page_token" => {
                    let text =
                        "`page_token` is not valid; use the `next_page_token` of the previous page";
                    page.start = value.parse().map_err(|_| ApiError::invalid(text))?;
                }
                "filter" => page.add_filter(&value)?,
                _ => query.push((name, value)),
            }
        }
        Ok(Some(page))
    }

    fn new(item: MessageDescriptor, size: usize) -> Self {
        Self { item, size, start: 0, filters: Vec::new(), seen: 0, items: Vec::new(), next: None }
    }

    fn add_filter(&mut self, filter: &str) -> Result<(), ApiError> {
        if self.filters.len() == FILTERS_MAX {
            return Err(ApiError::invalid(format!("there are more than {FILTERS_MAX} filters")));
        }
        let is_comparable =
            |field: FieldDescriptor| field.is_map() || field.kind().as_message().is_none();
        let parts = filter.split_once('=');
        let parts = parts.filter(|(path, _)| field_at(&self.item, path).is_some_and(is_comparable));
        let (path, wanted) = parts.ok_or_else(|| {
            let known: Vec<_> = self.item.fields().map(|field| field.name().to_owned()).collect();
            ApiError::invalid(format!(
                "a filter does not name a value of {}; use FIELD=VALUE or FIELD.INNER=VALUE with one of {}",
                self.item.name(),
                known.join(", ")
            ))
        })?;
        self.filters.push((path.to_owned(), wanted.to_owned()));
        Ok(())
    }

    /// Whether an item matches all filters.
    pub fn selects(&self, item: &Bytes) -> Result<bool, ApiError> {
        if self.filters.is_empty() {
            return Ok(true);
        }
        let item = DynamicMessage::decode(self.item.clone(), item.clone())?;
        Ok(self.filters.iter().all(|(path, wanted)| {
            value_at(&item, path).is_some_and(|value| matches(&value, wanted))
        }))
    }

    /// Offers the next item of the list to this page, which keeps the item only if it belongs on the page.
    pub fn offer(&mut self, item: Bytes) -> Result<(), ApiError> {
        if !self.is_complete() && self.seen >= self.start && self.selects(&item)? {
            if self.items.len() < self.size {
                self.items.push(item)
            } else {
                self.next = Some(self.seen)
            }
        }
        self.seen += 1;
        Ok(())
    }

    pub fn is_complete(&self) -> bool {
        self.next.is_some()
    }

    pub fn len_bytes(&self) -> usize {
        self.items.iter().map(Bytes::len).sum()
    }

    /// Returns the page as JSON, for a list whose items were streamed and passed to `offer`.
    pub fn of_stream(self) -> Result<Bytes, ApiError> {
        self.finish(b"{".to_vec(), "items")
    }

    /// Returns one page of a list as JSON, for an RPC that returns all items in a single reply. `list` is the reply's
    /// field that holds the items.
    pub fn of_reply(mut self, list: &FieldDescriptor, mut reply: Bytes) -> Result<Bytes, ApiError> {
        let mut others = Vec::new();
        while reply.has_remaining() {
            let from_here = reply.clone();
            let (number, wire_type) = decode_key(&mut reply)?;
            if number == list.number() {
                let mut item = Bytes::new();
                prost::encoding::bytes::merge(
                    wire_type,
                    &mut item,
                    &mut reply,
                    DecodeContext::default(),
                )?;
                self.offer(item)?;
            } else {
                skip_field(wire_type, number, &mut reply, DecodeContext::default())?;
                others.extend_from_slice(&from_here[..from_here.len() - reply.len()]);
            }
        }
        let others = DynamicMessage::decode(list.parent_message().clone(), others.as_slice())?;
        let mut json = b"{".to_vec();
        for field in list.parent_message().fields().filter(|field| field != list) {
            json.extend(format!("\"{}\":", field.name()).bytes());
            serde_json::to_writer(&mut json, &FieldJson(&others, &field)).map_err(internal)?;
            json.push(b',');
        }
        self.finish(json, list.name())
    }

    fn finish(self, mut json: Vec<u8>, name: &str) -> Result<Bytes, ApiError> {
        json.extend(format!("\"{name}\":[").bytes());
        for (index, item) in self.items.into_iter().enumerate() {
            if index > 0 {
                json.push(b',');
            }
            let item = DynamicMessage::decode(self.item.clone(), item)?;
            serde_json::to_writer(&mut json, &Json(&item)).map_err(internal)?;
        }
        let token = self.next.map(|next| next.to_string()).unwrap_or_default();
        json.extend(format!("],\"next_page_token\":\"{token}\"}}").bytes());
        Ok(json.into())
    }
}

fn page_size(text: &str) -> Result<usize, ApiError> {
    match text.parse() {
        Ok(0) => Ok(PAGE_SIZE_MAX),
        Ok(size @ ..=PAGE_SIZE_MAX) => Ok(size),
        _ => Err(ApiError::invalid(format!("`page_size` must be from 0 to {PAGE_SIZE_MAX}"))),
    }
}

/// Whether a field's value matches a filter. A list matches if any element does, and a map if it contains the filter's
/// `KEY` or `KEY=VALUE`.
fn matches(value: &Value, wanted: &str) -> bool {
    match value {
        Value::Null => wanted.is_empty(),
        Value::String(text) => text == wanted,
        Value::Bool(_) | Value::Number(_) => {
            wanted.parse().is_ok_and(|wanted: Value| wanted == *value)
        }
        Value::Array(items) => items.iter().any(|item| matches(item, wanted)),
        Value::Object(entries) => match wanted.split_once('=') {
            Some((key, wanted)) => entries.get(key).is_some_and(|value| matches(value, wanted)),
            None => entries.contains_key(wanted),
        },
    }
}
