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
    let (dn, name) = (ldap_escape(user.dn.as_str()), ldap_escape(name));
    let filter = if settings.active_directory {
        format!("(member:{IN_CHAIN}:={dn})")
    } else {
        format!("(|(member={dn})(uniqueMember={dn})(memberUid={name}))")
    };
    let mut own = search(connection, settings, &filter).await?;
    own.extend(user.values("memberOf").map(|dn| dn.to_lowercase()));
    let names = own.iter().filter_map(|dn| common_name(dn));
    let terms: Vec<String> = names.map(|cn| format!("(cn={})", ldap_escape(cn))).collect();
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
    let all: Vec<String> = namesakes.iter().filter_map(|dn| common_name(dn)).collect();
    // A CN with an equals sign could pose as the DN of another group.
    let is_usable =
        |cn: &String| !cn.contains('=') && all.iter().filter(|it| *it == cn).count() == 1;
    let dns = own.intersection(namesakes);
    dns.clone().filter_map(|dn| common_name(dn)).filter(is_usable).chain(dns.cloned()).collect()
}

/// The unescaped, lower-case value of a DN's first component, if that component is a CN; see RFC 4514.
fn common_name(dn: &str) -> Option<String> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (mut rest, mut value) = (dn.strip_prefix("cn=")?.bytes(), Vec::new());
    while let Some(byte) = rest.next().filter(|byte| !b",+".contains(byte)) {
        if byte != b'\\' {
            value.push(byte);
            continue;
        }
        let escaped = rest.next()?;
        value.push(match digit(escaped) {
            Some(high) => u8::try_from(high * 16 + digit(rest.next()?)?).ok()?,
            None => escaped,
        });
    }
    String::from_utf8(value).ok().map(|name| name.to_lowercase())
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
