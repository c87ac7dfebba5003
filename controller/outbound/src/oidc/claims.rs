//! Reads a user's name and groups from claims whose names an administrator chooses.

use bellwether_proto::v1::OidcSettings;
use serde_json::Value;

use crate::{Error, Result};

/// A user, as the provider spells them.
#[derive(PartialEq, Eq, Debug)]
pub struct Identity {
    pub name: String,
    pub groups: Vec<String>,
}

/// Whether these claims have all that is needed.
pub fn are_complete(settings: &OidcSettings, claims: &Value) -> bool {
    names(settings).iter().all(|name| find(claims, name).is_some())
}

/// Takes each claim from the first of `sources` that has it.
pub fn identity(settings: &OidcSettings, sources: &[Value]) -> Result<Identity> {
    let [user_claim, groups_claim] = names(settings);
    let named = sources.iter().find_map(|it| Some((it, find(it, user_claim)?.as_str()?)));
    let Some((source, name)) = named else {
        return Err(Error::Refused(format!(
            "the provider sent no claim `{user_claim}`; check the scopes and the user claim of the directory"
        )));
    };
    if user_claim == "email" && !is_verified(source) {
        return Err(Error::Refused(
            "the provider has not verified the mail address; verify it there, or use the user claim `sub`".into(),
        ));
    }
    let groups = match sources.iter().find_map(|it| find(it, groups_claim)) {
        Some(Value::Array(groups)) => {
            groups.iter().filter_map(Value::as_str).map(str::to_owned).collect()
        }
        Some(Value::String(group)) => vec![group.clone()],
        _ => Vec::new(),
    };
    Ok(Identity { name: name.to_owned(), groups })
}

fn is_verified(claims: &Value) -> bool {
    claims.get("email_verified").and_then(Value::as_bool) == Some(true)
}

fn names(settings: &OidcSettings) -> [&str; 2] {
    [(&settings.user_claim, "preferred_username"), (&settings.groups_claim, "groups")]
        .map(|(given, default)| if given.is_empty() { default } else { given.as_str() })
}

/// A claim by its name, or a nested one such as `realm_access.roles`.
fn find<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let nested = || name.split('.').try_fold(claims, |value, part| value.get(part));
    claims.get(name).or_else(nested).filter(|value| !value.is_null())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_may_be_nested_or_come_from_the_second_source() {
        let settings =
            OidcSettings { groups_claim: "realm.roles".into(), ..OidcSettings::default() };
        let token = json!({ "preferred_username": "ann" });
        assert!(!are_complete(&settings, &token));
        let info = json!({ "preferred_username": "other", "realm": { "roles": ["ops", 1] } });
        let expected = Identity { name: "ann".into(), groups: vec!["ops".into()] };
        assert_eq!(identity(&settings, &[token, info]), Ok(expected));
    }

    #[test]
    fn an_unverified_address_is_no_name() {
        let settings = OidcSettings { user_claim: "email".into(), ..OidcSettings::default() };
        let with = |verified: bool| {
            identity(&settings, &[json!({ "email": "a@example.com", "email_verified": verified })])
        };
        assert!(with(true).is_ok() && with(false).is_err());
        assert!(identity(&settings, &[json!({ "email": "a@example.com" })]).is_err());
    }
}
