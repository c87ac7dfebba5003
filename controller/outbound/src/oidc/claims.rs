//! Reads a user's name and groups from OpenID Connect claims. An administrator chooses which claims hold them.

use bellwether_proto::v1::OidcSettings;
use openidconnect::url::Url;
use serde_json::Value;

use crate::{Error, Result};

/// The issuers of Microsoft Entra ID are in these domains.
const ENTRA_DOMAINS: [&str; 5] = [
    ".microsoftonline.com",
    ".microsoftonline.us",
    ".microsoftonline.cn",
    ".windows.net",
    ".ciamlogin.com",
];

/// A user's name and groups, as the provider reports them.
#[derive(PartialEq, Eq, Debug)]
pub struct Identity {
    pub name: String,
    pub groups: Vec<String>,
    /// Whether the provider left some of the user's groups out. Entra ID does that for a user with more than 200
    /// groups.
    pub lacks_groups: bool,
}

/// The claim to use as the user name, if this issuer is known to reassign `preferred_username` to other users.
pub fn stable_user_claim(issuer: &str) -> Option<&'static str> {
    let url = Url::parse(issuer).ok()?;
    let host = url.host_str()?;
    for domain in ENTRA_DOMAINS {
        if host.ends_with(domain) {
            return Some("oid");
        }
    }
    None
}

/// Whether `claims` contains both the user claim and the groups claim.
pub fn are_complete(settings: &OidcSettings, claims: &Value) -> bool {
    find(claims, user_claim(settings)).is_some() && find(claims, groups_claim(settings)).is_some()
}

/// Takes each claim from the first of `sources` that has it.
pub fn identity(settings: &OidcSettings, sources: &[Value]) -> Result<Identity> {
    let user_claim = user_claim(settings);
    let groups_claim = groups_claim(settings);
    let Some((source, name)) = first_text(sources, user_claim) else {
        return Err(Error::Refused(format!(
            "the provider sent no claim `{user_claim}`; check the scopes and the user claim of the directory"
        )));
    };
    if user_claim == "email" && !is_verified(source) {
        return Err(Error::Refused(
            "the provider has not verified the mail address; verify it there, or use the user claim `sub`".into(),
        ));
    }
    let groups: Vec<String> = match sources.iter().find_map(|it| find(it, groups_claim)) {
        Some(Value::Array(groups)) => {
            groups.iter().filter_map(Value::as_str).map(str::to_owned).collect()
        }
        Some(Value::String(group)) => vec![group.clone()],
        _ => Vec::new(),
    };
    let refers_elsewhere =
        |it: &Value| it["_claim_names"].get(groups_claim).is_some() || it["hasgroups"] == true;
    let lacks_groups = groups.is_empty() && sources.iter().any(refers_elsewhere);
    Ok(Identity { name: name.to_owned(), groups, lacks_groups })
}

fn is_verified(claims: &Value) -> bool {
    claims.get("email_verified").and_then(Value::as_bool) == Some(true)
}

fn user_claim(settings: &OidcSettings) -> &str {
    if settings.user_claim.is_empty() { "preferred_username" } else { &settings.user_claim }
}

fn groups_claim(settings: &OidcSettings) -> &str {
    if settings.groups_claim.is_empty() { "groups" } else { &settings.groups_claim }
}

/// The first source in which a claim is a string, and that string.
fn first_text<'a>(sources: &'a [Value], claim: &str) -> Option<(&'a Value, &'a str)> {
    for source in sources {
        if let Some(Value::String(text)) = find(source, claim) {
            return Some((source, text));
        }
    }
    None
}

/// Looks up a claim by its name, or a nested claim by a dotted path such as `realm_access.roles`.
fn find<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let value = match claims.get(name) {
        Some(value) => value,
        None => find_nested(claims, name)?,
    };
    if value.is_null() { None } else { Some(value) }
}

fn find_nested<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let mut value = claims;
    for part in path.split('.') {
        value = value.get(part)?;
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_may_be_nested_or_come_from_userinfo() {
        let settings =
            OidcSettings { groups_claim: "realm.roles".into(), ..OidcSettings::default() };
        let token = json!({ "preferred_username": "ann" });
        assert!(!are_complete(&settings, &token));
        let info = json!({ "preferred_username": "other", "realm": { "roles": ["ops", 1] } });
        let expected =
            Identity { name: "ann".into(), groups: vec!["ops".into()], lacks_groups: false };
        assert_eq!(identity(&settings, &[token, info]), Ok(expected));
    }

    #[test]
    fn entra_names_users_by_their_object_id() {
        assert_eq!(stable_user_claim("https://login.microsoftonline.com/tenant/v2.0"), Some("oid"));
        assert_eq!(stable_user_claim("https://login.example.com/microsoftonline.com"), None);
    }

    #[test]
    fn unverified_email_is_refused_as_user_name() {
        let settings = OidcSettings { user_claim: "email".into(), ..OidcSettings::default() };
        let with = |verified: bool| {
            identity(&settings, &[json!({ "email": "a@example.com", "email_verified": verified })])
        };
        assert!(with(true).is_ok() && with(false).is_err());
        assert!(identity(&settings, &[json!({ "email": "a@example.com" })]).is_err());
    }
}
