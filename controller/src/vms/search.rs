//! Which VMs a search finds, and in which order a listing has them.

use std::fmt::Write;

use bellwether_core::Vm;
use bellwether_types::text::{excerpt, write_natural_key};

use crate::base::error::Error;
use crate::base::inventory::Known;

const TEXT_BYTES_MAX: usize = 256;
const TERMS_MAX: usize = 16;
const TAG_PREFIX: &str = "tag:";

/// A case-insensitive search. A VM must have all of its texts and tags, which are in lower case.
#[derive(Default)]
pub struct Search {
    texts: Vec<String>,
    /// `KEY` or `KEY=VALUE`.
    tags: Vec<String>,
    /// A buffer for the searchable text of one VM, such as its name, description and tags. It is reused to avoid an
    /// allocation per VM.
    searched: String,
}

impl Search {
    /// Searches for `text` as a whole, and for each term of `query`.
    pub fn new(text: &str, query: &str) -> Result<Self, Error> {
        for (field, given) in [("search", text), ("query", query)] {
            if given.len() > TEXT_BYTES_MAX {
                let text = format!("the search is too long; give at most {TEXT_BYTES_MAX} bytes");
                return Err(Error::invalid(text).with_field(field));
            }
        }
        let terms = terms_of(&query.to_lowercase());
        if terms.len() > TERMS_MAX {
            let text = format!("the search has {} terms; give at most {TERMS_MAX}", terms.len());
            return Err(Error::invalid(text).with_field("query"));
        }
        let mut search = Self::default();
        if !text.is_empty() {
            search.texts.push(text.to_lowercase());
        }
        for term in terms {
            match term.strip_prefix(TAG_PREFIX) {
                Some(tag) => search.tags.push(tag.to_owned()),
                None => search.texts.push(term),
            }
        }
        Ok(search)
    }

    /// Whether one of the texts could be part of an IP address. Addresses are searched only in that case, because
    /// gathering them is slow.
    pub fn may_be_address(&self) -> bool {
        let is_in_address = |it: char| it.is_ascii_hexdigit() || ".:".contains(it);
        self.texts.iter().any(|text| text.chars().all(is_in_address))
    }

    /// Whether the VM matches. IP addresses are searched only if `known` is given.
    pub fn matches(&mut self, vm: &Vm, known: Option<&Known>) -> bool {
        if !self.tags.iter().all(|tag| has_tag(vm, tag)) {
            return false;
        }
        if self.texts.is_empty() {
            return true;
        }
        let (searched, profile) = (&mut self.searched, &vm.profile);
        searched.clear();
        searched.extend([vm.spec.name.as_str(), "\n", profile.description.as_str()]);
        for (key, value) in &profile.tags {
            searched.extend(["\n", key.as_str(), "=", value.as_str()]);
        }
        if let Some(known) = known {
            for address in profile.attachments.iter().filter_map(|it| it.address) {
                let _never_fails = write!(searched, "\n{address}");
            }
            for address in known.guest_of(vm).into_iter().flat_map(|guest| &guest.addresses) {
                searched.extend(["\n", address.as_str()]);
            }
        }
        if searched.is_ascii() {
            searched.make_ascii_lowercase()
        } else {
            *searched = searched.to_lowercase()
        }
        self.texts.iter().all(|text| searched.contains(text.as_str()))
    }
}

/// Splits a query at the spaces outside double quotes. The last quote need not be closed, because the console searches
/// while the user types.
fn terms_of(query: &str) -> Vec<String> {
    let mut terms = vec![String::new()];
    let mut is_quoted = false;
    for character in query.chars() {
        if character == '"' {
            is_quoted = !is_quoted;
        } else if character.is_whitespace() && !is_quoted {
            terms.push(String::new());
        } else if let Some(term) = terms.last_mut() {
            term.push(character);
        }
    }
    terms.retain(|term| !term.is_empty());
    terms
}

/// Whether the VM has the tag `wanted` in any case. Every tag matches an empty one.
fn has_tag(vm: &Vm, wanted: &str) -> bool {
    let mut tags = vm.profile.tags.iter();
    match wanted.split_once('=') {
        Some((wanted_key, wanted_value)) => tags.any(|(key, value)| {
            key.eq_ignore_ascii_case(wanted_key) && value.to_lowercase() == wanted_value
        }),
        None => tags.any(|(key, _)| wanted.is_empty() || key.eq_ignore_ascii_case(wanted)),
    }
}

/// How names are sorted.
#[derive(Clone, Copy)]
pub enum Order {
    Bytes,
    /// Whatever their case, and with numbers by their value.
    Natural,
}

impl Order {
    pub fn named(word: &str) -> Result<Self, Error> {
        match word {
            "" => Ok(Self::Bytes),
            "natural" => Ok(Self::Natural),
            _ => {
                let text = format!("`{}` is not an order; give natural, or none", excerpt(word));
                Err(Error::invalid(text).with_field("order"))
            }
        }
    }

    /// Replaces `key` with bytes that sort as `name` does. Different names get different keys, so that a page can
    /// begin after any of them.
    pub fn write_key(self, name: &str, key: &mut Vec<u8>) {
        key.clear();
        match self {
            Self::Bytes => key.extend(name.as_bytes()),
            Self::Natural => write_natural_key(name, key),
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::vm::profile::Attachment;
    use bellwether_proto::v1;
    use bellwether_types::{Mac, VmId, VmRules};

    use super::*;

    fn finds(text: &str, query: &str) -> bool {
        let (name, kernel) = ("Web-1".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let mut vm = Vm::new(VmId::MIN, spec.try_into().unwrap(), VmRules::default(), 0);
        vm.profile.description = "Shop in MÜNCHEN".into();
        vm.profile.tags.insert("tier".into(), "Front".into());
        vm.profile.tags.insert("Owner".into(), "Änne B".into());
        let address = Some([10, 88, 0, 7].into());
        let attachment = Attachment { mac: Mac::of(vm.id, 0), network: "lan".into(), address };
        vm.profile.attachments.push(attachment);
        let (mut search, known) = (Search::new(text, query).unwrap(), Known::default());
        let known = search.may_be_address().then_some(&known);
        search.matches(&vm, known)
    }

    #[test]
    fn a_search_finds_names_descriptions_tags_and_addresses_in_any_case() {
        for text in ["", "wEB-", "shop in", "münchen", "tier=front", "88.0.7"] {
            assert!(finds(text, ""), "{text}");
        }
        for text in ["web-2", "1shop", "lan", "88.0.8", "in shop", "tag:tier"] {
            assert!(!finds(text, ""), "{text}");
        }
    }

    #[test]
    fn every_term_of_a_query_must_match() {
        let tags = ["tag:tier", "TAG:owner web", "tag:tier=front", "tag:\"owner=änne b\"", "tag:"];
        for query in
            [" ", "in  SHOP", "web 88.0.7", "\"shop in\" web", "\"shop i"].iter().chain(&tags)
        {
            assert!(finds("", query), "{query}");
        }
        for query in
            ["web db", "\"in shop\"", "tag:tie", "tag:front", "tag:tier=fro", "db tag:tier"]
        {
            assert!(!finds("", query), "{query}");
        }
        assert!(!finds("db", "web"));
    }

    #[test]
    fn a_query_is_limited() {
        assert!(Search::new("", &"a ".repeat(TERMS_MAX)).is_ok());
        assert!(Search::new("", &"a ".repeat(TERMS_MAX + 1)).is_err());
        assert!(Search::new("", &"a".repeat(TEXT_BYTES_MAX + 1)).is_err());
    }

    #[test]
    fn the_natural_order_compares_numbers_by_value_and_tells_all_names_apart() {
        let names = [
            "",
            "0",
            "9",
            "10",
            "a",
            "a-0",
            "a-01",
            "a-1",
            "a-1-b",
            "a-1b",
            "A-2",
            "a-2",
            "a-10",
            "a-99999999999999999999",
            "a-100000000000000000000",
            "a1",
            "ab",
            "B",
        ];
        let keys = names.map(|name| {
            let mut key = Vec::new();
            Order::Natural.write_key(name, &mut key);
            key
        });
        for (index, pair) in keys.windows(2).enumerate() {
            assert!(pair[0] < pair[1], "{} must sort before {}", names[index], names[index + 1]);
        }
    }
}
