//! The LDAP directories and OpenID Connect providers through which users log in.
//!
//! The fields of the settings mean the same as in `proto/proto/access.proto`. The leader checks their syntax by
//! connecting; the state checks their sizes.

pub(crate) mod apply;

use std::collections::BTreeMap;
use std::fmt;

use bellwether_types::text::{excerpt, needs_escape};

use crate::command::{Rejection, in_field};
use crate::storage::catalog::check_name;

pub const DIRECTORIES_MAX: usize = 16;
const SERVERS_MAX: usize = 4;
const SCOPES_MAX: usize = 16;
const SETTING_BYTES_MAX: usize = 2_048;
const CA_BYTES_MAX: usize = 32 * 1_024;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directories {
    pub all: BTreeMap<String, Directory>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Directory {
    pub source: Source,
    pub ca_pem: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    Ldap(LdapSettings),
    Oidc(OidcSettings),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LdapSettings {
    pub urls: Vec<String>,
    pub insecure: bool,
    pub base_dn: String,
    pub bind_dn: String,
    pub bind_password: ServerSecret,
    pub active_directory: bool,
    pub user_attribute: String,
    pub user_filter: String,
    pub group_base_dn: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OidcSettings {
    pub issuer: String,
    pub client_id: String,
    pub client_secret: ServerSecret,
    pub scopes: Vec<String>,
    pub user_claim: String,
    pub groups_claim: String,
}

/// A password or key for another server. Its `Debug` form shows nothing.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct ServerSecret {
    pub value: String,
}

impl fmt::Debug for ServerSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerSecret").finish_non_exhaustive()
    }
}

impl ServerSecret {
    /// Keeps the value of `old` if this secret is empty.
    pub(crate) fn inherit(&mut self, old: &Self) {
        if self.value.is_empty() {
            self.clone_from(old);
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "commands are few and short-lived")]
pub enum DirectoryChange {
    Set { name: String, directory: Directory },
    Delete { name: String },
}

impl Directories {
    pub fn contains(&self, name: &str) -> bool {
        self.all.contains_key(name)
    }

    pub fn get(&self, name: &str) -> Result<&Directory, Rejection> {
        self.all.get(name).ok_or_else(|| {
            Rejection::not_found(format!(
                "there is no directory `{}`; see `bell directory list`",
                excerpt(name)
            ))
        })
    }

    pub fn ldap_names(&self) -> Vec<String> {
        self.names(true)
    }

    pub fn oidc_names(&self) -> Vec<String> {
        self.names(false)
    }

    fn names(&self, is_ldap: bool) -> Vec<String> {
        self.all
            .iter()
            .filter(|(_, it)| it.is_ldap() == is_ldap)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Checks that a directory can be stored under this name.
    pub fn check(&self, name: &str, new: &Directory) -> Result<(), Rejection> {
        check_name("directory", name).map_err(in_field("name"))?;
        if name.contains(|it: char| it.is_ascii_uppercase()) {
            return Err(Rejection::invalid("write the name of a directory in lower case"));
        }
        new.check()?;
        match self.all.get(name) {
            Some(old) if old.is_ldap() != new.is_ldap() => Err(Rejection::conflict(format!(
                "directory {name} is of the other kind, and its grants would go to different people; choose \
                 another name, or run `bell directory remove {name}`"
            ))),
            None if self.all.len() >= DIRECTORIES_MAX => Err(Rejection::conflict(format!(
                "the limit is {DIRECTORIES_MAX} directories; remove one first"
            ))),
            _ => Ok(()),
        }
    }
}

impl Directory {
    const fn is_ldap(&self) -> bool {
        matches!(self.source, Source::Ldap(_))
    }

    /// Fills in an empty secret from `old`. Does nothing if the new settings would send the old secret to another
    /// server, or without encryption.
    pub fn keep_secret(&mut self, old: &Self) {
        match (&mut self.source, &old.source) {
            (Source::Ldap(new), Source::Ldap(old))
                if new.urls.iter().all(|url| old.urls.contains(url))
                    && (&new.bind_dn, new.insecure) == (&old.bind_dn, old.insecure) =>
            {
                new.bind_password.inherit(&old.bind_password);
            }
            (Source::Oidc(new), Source::Oidc(old))
                if (&new.issuer, &new.client_id) == (&old.issuer, &old.client_id) =>
            {
                new.client_secret.inherit(&old.client_secret);
            }
            _ => {}
        }
    }

    fn check(&self) -> Result<(), Rejection> {
        check_ca(&self.ca_pem)?;
        match &self.source {
            Source::Ldap(it) => {
                check_list("servers", &it.urls, 1, SERVERS_MAX)?;
                check_required("the base DN", &it.base_dn)?;
                check_text("the bind DN", &it.bind_dn)?;
                check_text("the bind password", &it.bind_password.value)?;
                check_text("the user attribute", &it.user_attribute)?;
                check_text("the user filter", &it.user_filter)?;
                check_text("the group base DN", &it.group_base_dn)
            }
            Source::Oidc(it) => {
                check_required("the issuer", &it.issuer)?;
                check_required("the client ID", &it.client_id)?;
                check_text("the client secret", &it.client_secret.value)?;
                check_list("scopes", &it.scopes, 0, SCOPES_MAX)?;
                check_text("the user claim", &it.user_claim)?;
                check_text("the groups claim", &it.groups_claim)
            }
        }
    }
}

pub(crate) fn check_ca(pem: &str) -> Result<(), Rejection> {
    if pem.len() <= CA_BYTES_MAX {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "the CA has more than {CA_BYTES_MAX} bytes; give only the certificates that this server needs"
        )))
    }
}

/// Checks a setting's length and characters. The error does not quote the text, which may be a secret.
pub(crate) fn check_text(what: &str, text: &str) -> Result<(), Rejection> {
    if text.len() <= SETTING_BYTES_MAX && !text.contains(needs_escape) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "{what} must be one line of at most {SETTING_BYTES_MAX} bytes, without control characters"
        )))
    }
}

pub(crate) fn check_required(what: &str, text: &str) -> Result<(), Rejection> {
    if text.is_empty() {
        Err(Rejection::invalid(format!("{what} must not be empty")))
    } else {
        check_text(what, text)
    }
}

pub(crate) fn check_list(
    what: &str,
    items: &[String],
    min: usize,
    max: usize,
) -> Result<(), Rejection> {
    if !(min..=max).contains(&items.len()) {
        return Err(Rejection::invalid(format!("give {min} to {max} {what}")));
    }
    items.iter().try_for_each(|item| check_required(&format!("each of the {what}"), item))
}
