//! The names with which people log on to Windows: `DOMAIN\user`, and `user@domain`.

use bellwether_proto::v1::LdapSettings;
use ldap3::ldap_escape;

use super::connection::{Connection, NO_ATTRIBUTES};
use super::message::Entry;
use super::{find, user_attribute};
use crate::Result;

/// Splits a logon name into its user and its domain. Returns `None` for any other name.
pub fn split_logon_name(name: &str) -> Option<(&str, &str)> {
    let (user, domain) = match name.split_once('\\') {
        Some((domain, user)) => (user, domain),
        None => name.rsplit_once('@')?,
    };
    if user.is_empty() || domain.is_empty() {
        return None;
    }
    Some((user, domain))
}

/// The DNS name of the domain that holds a DN, in lower case.
pub fn dns_domain(dn: &str) -> String {
    // An escaped comma belongs to a value, which could otherwise pose as a component.
    let dn = dn.to_lowercase().replace("\\\\", "_").replace("\\,", "_");
    let mut labels = Vec::new();
    for component in dn.rsplit(',') {
        let Some(label) = component.trim().strip_prefix("dc=") else { break };
        labels.push(label);
    }
    labels.reverse();
    labels.join(".")
}

/// Translates a logon name into the value of its user's login attribute. Any other name is only put in lower case.
pub async fn resolve(
    connection: &mut Connection,
    settings: &LdapSettings,
    name: &str,
) -> Result<String> {
    let name = name.to_lowercase();
    if !settings.active_directory {
        return Ok(name);
    }
    let attribute = user_attribute(settings);
    let Some((user, domain)) = split_logon_name(&name) else {
        return Ok(name);
    };
    // The login attribute may itself hold such names, as `mail` does.
    if find(connection, settings, attribute, &name).await?.is_some() {
        return Ok(name);
    }
    // As in Windows, a stored principal name comes before the one that every account has in its domain.
    let mut found = find(connection, settings, "userPrincipalName", &name).await?;
    if found.is_none()
        && let Some(entry) = find(connection, settings, "sAMAccountName", user).await?
        && is_in_domain(connection, &entry, domain).await?
    {
        found = Some(entry);
    }
    if let Some(entry) = &found
        && let Some(value) = entry.values(attribute).next()
    {
        return Ok(value.to_lowercase());
    }
    Ok(name)
}

/// Whether `domain` is the DNS name or the NetBIOS name of the entry's domain.
async fn is_in_domain(connection: &mut Connection, entry: &Entry, domain: &str) -> Result<bool> {
    const CONFIGURATION: &str = "configurationNamingContext";
    let dns_name = dns_domain(&entry.dn);
    if domain == dns_name {
        return Ok(true);
    }
    let Some(root) = connection.read("", &[CONFIGURATION]).await? else { return Ok(false) };
    let Some(base) = root.values(CONFIGURATION).next() else {
        return Ok(false);
    };
    let domain = ldap_escape(domain);
    let dns_name = ldap_escape(dns_name);
    let filter = format!("(&(nETBIOSName={domain})(dnsRoot={dns_name}))");
    let found =
        connection.search(&format!("CN=Partitions,{base}"), &filter, NO_ATTRIBUTES, 1).await?;
    Ok(found.is_some_and(|partitions| !partitions.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logon_name_has_a_user_and_a_domain() {
        assert_eq!([r"corp\ann", "ann@corp"].map(split_logon_name), [Some(("ann", "corp")); 2]);
        assert_eq!(["ann", r"\ann", r"corp\", "ann@"].map(split_logon_name), [None; 4]);
    }

    #[test]
    fn only_the_last_components_of_a_dn_name_its_domain() {
        for dn in ["DC=Corp, DC=test", "dc=x,ou=it,dc=corp,dc=test", r"cn=a\,dc=x,dc=corp,dc=test"]
        {
            assert_eq!(dns_domain(dn), "corp.test", "{dn}");
        }
    }
}
