//! Finds the account that a Windows logon name stands for: `DOMAIN\user` or `user@domain`.

use bellwether_core::access::directories::{Directories, Source};
use bellwether_outbound::Error as OutboundError;
use bellwether_outbound::ldap;
use bellwether_types::text::excerpt;

use super::{Client, cannot_ask, convert};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Translates a logon name in lower case into `USER@DIRECTORY`. Any other name stays as it is.
pub async fn account_name(controller: &Controller, name: &str) -> Result<String, Error> {
    let chosen = directory_of(&controller.state().directories, name);
    if let Some((directory, logon_name)) = chosen
        && let Some(client) = Client::of(controller, &directory)?
        && let Source::Ldap(settings) = &client.directory.source
    {
        let _permit = client.admit().await?;
        match ldap::login_name(&convert::ldap(settings), &client.directory.ca_pem, logon_name).await
        {
            Ok(user) => return Ok(format!("{user}@{directory}")),
            Err(OutboundError::Refused(_)) => {}
            Err(error) => return Err(cannot_ask(&directory, &error)),
        }
    }
    Ok(name.to_owned())
}

/// Refuses a logon name in place of the name that a user or group has in the cluster, because it would match nobody.
pub async fn refuse_logon_name(
    controller: &Controller,
    name: &str,
    is_group: bool,
) -> Result<(), Error> {
    let chosen = directory_of(&controller.state().directories, name);
    let Some((directory, logon_name)) = chosen else { return Ok(()) };
    let right = match logon_name.split_once('\\') {
        // In a group's DN, a backslash is an escape.
        Some((domain, rest)) if !domain.contains('=') => Some(format!("{rest}@{directory}")),
        _ if is_group => None,
        _ => account_name(controller, name).await.ok(),
    };
    match right.filter(|right| *right != name && *right != format!("{name}@{directory}")) {
        None => Ok(()),
        Some(right) => Err(Error::invalid(format!(
            "`{}` is a Windows logon name, which works only for logging in; write `{}`",
            excerpt(name),
            excerpt(&right)
        ))),
    }
}

/// The Active Directory domain to ask about a logon name, and that name without `@DIRECTORY`.
///
/// Only the settings decide. If the servers were asked in turn, one could claim another's user, and get the password.
fn directory_of<'a>(directories: &Directories, name: &'a str) -> Option<(String, &'a str)> {
    let (logon_name, named) = match name.rsplit_once('@') {
        Some((user, directory)) if directories.contains(directory) => (user, Some(directory)),
        _ => (name, None),
    };
    let (_, domain) = ldap::split_logon_name(logon_name)?;
    let domains = directories.all.iter().filter_map(|(name, directory)| match &directory.source {
        Source::Ldap(it) if it.active_directory => Some((name, ldap::dns_domain(&it.base_dn))),
        _ => None,
    });
    let mut domains =
        Vec::from_iter(domains.filter(|(name, _)| named.is_none_or(|it| it == *name)));
    if domains.len() > 1 {
        domains.retain(|(name, dns)| {
            *name == domain || dns == domain || dns.split('.').next() == Some(domain)
        });
    }
    let [(directory, _)] = domains[..] else { return None };
    Some((directory.clone(), logon_name))
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1;

    use super::*;

    #[test]
    fn a_logon_name_is_sent_to_one_directory_at_most() {
        let mut directories = Directories::default();
        for (name, base_dn, active_directory) in [
            ("east", "dc=corp,dc=example", true),
            ("west", "dc=corp,dc=test", true),
            ("tests", "ou=it,dc=lab,dc=test", true),
            ("unix", "dc=unix,dc=test", false),
        ] {
            let ldap =
                v1::LdapSettings { base_dn: base_dn.into(), active_directory, ..<_>::default() };
            let directory = convert::stored(v1::Directory { ldap: Some(ldap), ..<_>::default() });
            directories.all.insert(name.into(), directory.unwrap());
        }
        for (name, directory, logon_name) in [
            ("ann@corp.test", "west", "ann@corp.test"),
            (r"lab\ann", "tests", r"lab\ann"),
            (r"east\ann", "east", r"east\ann"),
            (r"corp\ann@east", "east", r"corp\ann"),
            ("ann@other.test@west", "west", "ann@other.test"),
        ] {
            assert_eq!(directory_of(&directories, name), Some((directory.into(), logon_name)));
        }
        for name in ["ann", "ann@east", r"corp\ann", "ann@unix.test", "ann@corp.test@unix"] {
            assert_eq!(directory_of(&directories, name), None, "{name}");
        }
    }
}
