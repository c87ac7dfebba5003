//! Checks passwords against LDAP and Active Directory: search for the user, then bind as the entry that was found.

mod connection;
mod disabled;
mod groups;
#[cfg(test)]
mod logins;
mod logon_name;
mod message;

use std::time::Duration;

use bellwether_proto::v1::LdapSettings;
use bellwether_types::text::excerpt;
use ldap3::ldap_escape;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::connection::{Connection, NO_ATTRIBUTES};
pub use self::logon_name::{dns_domain, split_logon_name};
use self::message::Entry;
use crate::{Error, Result, Server, within};

/// The timeout for all operations of a login together, counted from when a server has answered.
const TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for a server before trying the next one in parallel. The delay is short, because a login must
/// finish within 2 s if its user name has no `@DIRECTORY` suffix.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);

/// A user's account in a directory.
#[derive(Clone, Default, Debug)]
pub struct Account {
    /// The server that answered.
    pub server: String,
    pub dn: String,
    /// The value of the login attribute, in lower case.
    pub name: String,
    /// The DN of each group, and also its CN if that is unique. All are in lower case.
    pub groups: Vec<String>,
}

/// Returns the account if the password is right, and [`Error::Refused`] if the password or the user name is wrong.
pub async fn log_in(
    settings: &LdapSettings,
    ca_pem: &str,
    user: &str,
    password: &str,
) -> Result<Account> {
    // Servers take a bind without a password as anonymous, and report success.
    if password.is_empty() {
        return Err(Error::Refused("the password is empty".into()));
    }
    let mut connection = connect(settings, ca_pem).await?;
    within(TIMEOUT, account(&mut connection, settings, user, Some(password))).await
}

/// Returns the account that [`log_in`] has returned under this name, and [`Error::Refused`] if it is disabled or gone.
pub async fn look_up(settings: &LdapSettings, ca_pem: &str, user: &str) -> Result<Account> {
    let mut connection = connect(settings, ca_pem).await?;
    within(TIMEOUT, account(&mut connection, settings, user, None)).await
}

/// Translates `DOMAIN\user` or `user@domain` into the name that [`log_in`] takes. An unknown name stays as it is.
pub async fn login_name(settings: &LdapSettings, ca_pem: &str, name: &str) -> Result<String> {
    let mut connection = connect(settings, ca_pem).await?;
    within(TIMEOUT, logon_name::resolve(&mut connection, settings, name)).await
}

/// Connects and looks up a user. If `user` is empty, it only checks that the base DNs of users and groups can be read,
/// and returns an account in which only `server` is set.
pub async fn test(settings: &LdapSettings, ca_pem: &str, user: &str) -> Result<Account> {
    let mut connection = connect(settings, ca_pem).await?;
    if !user.is_empty() {
        let user = within(TIMEOUT, logon_name::resolve(&mut connection, settings, user)).await?;
        return within(TIMEOUT, account(&mut connection, settings, &user, None)).await;
    }
    for base in [settings.base_dn.as_str(), group_base(settings)] {
        within(TIMEOUT, connection.read(base, NO_ATTRIBUTES)).await?;
    }
    Ok(Account { server: connection.url.clone(), ..Account::default() })
}

/// Connects to the first server that accepts the search account.
async fn connect(settings: &LdapSettings, ca_pem: &str) -> Result<Connection> {
    check(settings)?;
    let (mut urls, mut attempts) = (settings.urls.iter().cloned(), JoinSet::new());
    let mut failures = Vec::new();
    loop {
        if let Some(url) = urls.next() {
            let opening = Connection::open(url.clone(), settings.clone(), ca_pem.to_owned());
            attempts.spawn(async move { (url, opening.await) });
        }
        let Ok(ended) = timeout(NEXT_SERVER_DELAY, attempts.join_next()).await else { continue };
        let Some(ended) = ended else { return Err(Error::Failed(failures.join("; "))) };
        match ended.map_err(|error| Error::failed("connect", &error))? {
            (_, Ok(connection)) => return Ok(connection),
            (_, Err(error @ Error::Invalid(_))) => return Err(error),
            (url, Err(error)) => failures.push(format!("{url}: {error}")),
        }
    }
}

fn check(settings: &LdapSettings) -> Result<()> {
    settings.urls.iter().try_for_each(|url| Server::parse(url, "ldap").map(drop))?;
    let filter = &settings.user_filter;
    let is_filter = || filter.starts_with('(') && ldap3::parse_filter(filter).is_ok();
    let problem = if settings.bind_dn.is_empty() != settings.bind_password.is_empty() {
        "give both a bind DN and its password, or neither"
    } else if !user_attribute(settings).chars().all(|it| it.is_ascii_alphanumeric() || it == '-') {
        "the user attribute must be the name of an attribute, such as uid"
    } else if !filter.is_empty() && !is_filter() {
        "the user filter must be an LDAP filter in parentheses, such as (objectClass=person)"
    } else {
        return Ok(());
    };
    Err(Error::Invalid(problem.into()))
}

async fn account(
    connection: &mut Connection,
    settings: &LdapSettings,
    user: &str,
    password: Option<&str>,
) -> Result<Account> {
    let (name, attribute) = (user.to_lowercase(), user_attribute(settings));
    let unknown = || Error::Refused(format!("no entry has {attribute} `{}`", excerpt(user)));
    let entry = find(connection, settings, attribute, &name).await?.ok_or_else(unknown)?;
    // Require the name to match the stored one except for case. Servers match loosely (ignoring extra spaces, for
    // example), and each spelling of a name would get its own count of failed logins.
    let stored = entry.values(attribute).find(|value| value.to_lowercase() == name).cloned();
    let stored = stored.ok_or_else(unknown)?;
    if let Some(password) = password {
        connection.bind(&entry.dn, password).await?;
        connection.bind_for_search(settings).await?;
    }
    // The server refuses a disabled account's bind, but without a password there is none.
    if disabled::is_disabled(&entry) {
        return Err(Error::Refused(format!("the account `{}` is disabled", excerpt(user))));
    }
    let groups = groups::of(connection, settings, &entry, &stored).await?;
    Ok(Account { server: connection.url.clone(), dn: entry.dn, name, groups })
}

/// The user whose `attribute` has this value, with the attributes that a login needs. Refuses if there are several.
async fn find(
    connection: &mut Connection,
    settings: &LdapSettings,
    attribute: &str,
    value: &str,
) -> Result<Option<Entry>> {
    let filter = user_filter(settings, attribute, value);
    let mut wanted = vec![user_attribute(settings), "memberOf"];
    wanted.extend(disabled::ATTRIBUTES);
    let found = connection.search(&settings.base_dn, &filter, &wanted, 1).await?;
    let several = || format!("more than one entry has {attribute} `{}`", excerpt(value));
    Ok(found.ok_or_else(|| Error::Refused(several()))?.pop())
}

fn user_attribute(settings: &LdapSettings) -> &str {
    match (settings.user_attribute.as_str(), settings.active_directory) {
        ("", true) => "sAMAccountName",
        ("", false) => "uid",
        (given, _) => given,
    }
}

fn group_base(settings: &LdapSettings) -> &str {
    if settings.group_base_dn.is_empty() { &settings.base_dn } else { &settings.group_base_dn }
}

fn user_filter(settings: &LdapSettings, attribute: &str, value: &str) -> String {
    // In Active Directory, computers are of the class `user` too.
    let kind =
        if settings.active_directory { "(objectCategory=person)(objectClass=user)" } else { "" };
    format!("(&({attribute}={}){kind}{})", ldap_escape(value), settings.user_filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_change_the_filter() {
        let settings = LdapSettings { active_directory: true, ..LdapSettings::default() };
        let expected =
            r"(&(sAMAccountName=\2a\29\28a=\5c)(objectCategory=person)(objectClass=user))";
        assert_eq!(user_filter(&settings, user_attribute(&settings), r"*)(a=\"), expected);
    }

    #[test]
    fn settings_cannot_break_the_filter() {
        let with = |filter: &str, attribute: &str| {
            let (user_filter, user_attribute) = (filter.to_owned(), attribute.to_owned());
            check(&LdapSettings { user_filter, user_attribute, ..LdapSettings::default() })
        };
        assert_eq!(with("(!(a=b))", "mail"), Ok(()));
        assert!(with("a=b", "").is_err() && with("(a=b))(|(c=d)", "").is_err());
        assert!(with("", "uid=*)(cn").is_err());
    }
}
