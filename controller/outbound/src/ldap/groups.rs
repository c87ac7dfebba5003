//! Finds the groups of a user.
//!
//! A CN is unique only within one container. If a CN always identified a group, anyone who may create `admins` in their
//! own OU would get the roles of the real `admins`. So a group can always be named by its DN, but by its CN only if no
//! other group below the group base has the same CN.

use std::collections::BTreeSet;

use bellwether_proto::v1::LdapSettings;
use ldap3::ldap_escape;

use super::connection::{Connection, NO_ATTRIBUTES};
use super::group_base;
use super::message::Entry;
use crate::{Error, Result};

const GROUPS_MAX: u16 = 1_000;
/// LDAP_MATCHING_RULE_IN_CHAIN, with which Active Directory follows nested groups.
const IN_CHAIN: &str = "1.2.840.113556.1.4.1941";
const IS_GROUP: &str = "(|(objectClass=group)(objectClass=groupOfNames)(objectClass=groupOfUniqueNames)\
    (objectClass=groupOfMembers)(objectClass=groupOfURLs)(objectClass=posixGroup))";

pub async fn of(
    connection: &mut Connection,
    settings: &LdapSettings,
    user: &Entry,
    name: &str,
) -> Result<Vec<String>> {
    let dn = ldap_escape(user.dn.as_str());
    let name = ldap_escape(name);
    let filter = if settings.active_directory {
        format!("(member:{IN_CHAIN}:={dn})")
    } else {
        format!("(|(member={dn})(uniqueMember={dn})(memberUid={name}))")
    };
    let mut own = search(connection, settings, &filter).await?;
    for dn in user.values("memberOf") {
        own.insert(dn.to_lowercase());
    }
    let mut terms = Vec::new();
    for cn in common_names(&own) {
        terms.push(format!("(cn={})", ldap_escape(cn)));
    }
    if terms.is_empty() {
        return Ok(Vec::new());
    }
    // Find all groups that share a CN with one of the user's groups, because an ambiguous CN is not used as a group
    // name. The user's groups are kept only if this search finds them. It covers only the group base DN, so `memberOf`
    // groups outside that base are dropped.
    let namesakes = search(connection, settings, &format!("(|{})", terms.concat())).await?;
    Ok(names_of(&own, &namesakes))
}

/// The DNs of the matching groups, in lower case.
async fn search(
    connection: &mut Connection,
    settings: &LdapSettings,
    filter: &str,
) -> Result<BTreeSet<String>> {
    let filter = format!("(&{IS_GROUP}{filter})");
    match connection.search(group_base(settings), &filter, NO_ATTRIBUTES, GROUPS_MAX).await? {
        Some(entries) => Ok(entries.iter().map(|entry| entry.dn.to_lowercase()).collect()),
        None => Err(Error::Failed(format!(
            "the user has more groups than {GROUPS_MAX} or the server's size limit; set a narrower group base DN"
        ))),
    }
}

fn names_of(own: &BTreeSet<String>, namesakes: &BTreeSet<String>) -> Vec<String> {
    let all = common_names(namesakes);
    let dns: BTreeSet<String> = own.intersection(namesakes).cloned().collect();
    let mut names = Vec::new();
    for cn in common_names(&dns) {
        let is_unique = all.iter().filter(|other| **other == cn).count() == 1;
        // A CN with an equals sign could pose as the DN of another group.
        if is_unique && !cn.contains('=') {
            names.push(cn);
        }
    }
    names.extend(dns);
    names
}

fn common_names(dns: &BTreeSet<String>) -> Vec<String> {
    dns.iter().filter_map(|dn| common_name(dn)).collect()
}

/// The unescaped, lower-case value of a DN's first component, if that component is a CN; see RFC 4514.
fn common_name(dn: &str) -> Option<String> {
    let mut rest = dn.strip_prefix("cn=")?.bytes();
    let mut value = Vec::new();
    while let Some(byte) = rest.next() {
        match byte {
            b',' | b'+' => break,
            b'\\' => value.push(unescape(&mut rest)?),
            _ => value.push(byte),
        }
    }
    Some(String::from_utf8(value).ok()?.to_lowercase())
}

/// Reads what follows a backslash: two hexadecimal digits, or a character that stands for itself.
fn unescape(rest: &mut impl Iterator<Item = u8>) -> Option<u8> {
    let first = rest.next()?;
    let Some(high) = char::from(first).to_digit(16) else { return Some(first) };
    let low = char::from(rest.next()?).to_digit(16)?;
    u8::try_from(high * 16 + low).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_in_a_dn_are_resolved() {
        assert_eq!(common_name(r"cn=a\, b\2c \c3\84,ou=x").as_deref(), Some("a, b, ä"));
        assert_eq!(common_name("ou=x"), None);
        assert_eq!(common_name(r"cn=a\2"), None);
    }

    #[test]
    fn a_group_cannot_take_the_name_of_another() {
        let set = |dns: &[&str]| dns.iter().map(|dn| (*dn).to_owned()).collect::<BTreeSet<_>>();
        let posing = r"cn=cn=admins\,ou=it,ou=lab";
        let own = set(&["cn=admins,ou=lab", posing, "cn=ops,ou=lab", "cn=outside,o=other"]);
        let namesakes = set(&["cn=admins,ou=it", "cn=admins,ou=lab", posing, "cn=ops,ou=lab"]);
        assert_eq!(
            names_of(&own, &namesakes),
            ["ops", "cn=admins,ou=lab", posing, "cn=ops,ou=lab"]
        );
    }
}
