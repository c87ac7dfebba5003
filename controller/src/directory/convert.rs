//! Converts directories between the API and the replicated state.

use bellwether_core::access::directories::{
    Directory, LdapSettings, OidcSettings, ServerSecret, Source,
};
use bellwether_proto::v1;

use crate::base::error::Error;

pub fn stored(request: v1::Directory) -> Result<Directory, Error> {
    let source = match (request.ldap, request.oidc) {
        (Some(it), None) => Source::Ldap(LdapSettings {
            urls: it.urls,
            insecure: it.insecure,
            base_dn: it.base_dn,
            bind_dn: it.bind_dn,
            bind_password: ServerSecret { value: it.bind_password },
            active_directory: it.active_directory,
            user_attribute: it.user_attribute,
            user_filter: it.user_filter,
            group_base_dn: it.group_base_dn,
        }),
        (None, Some(it)) => Source::Oidc(OidcSettings {
            issuer: it.issuer,
            client_id: it.client_id,
            client_secret: ServerSecret { value: it.client_secret },
            scopes: it.scopes,
            user_claim: it.user_claim,
            groups_claim: it.groups_claim,
        }),
        _ => return Err(Error::invalid("set either `ldap` or `oidc`")),
    };
    Ok(Directory { source, ca_pem: request.ca_pem })
}

/// A directory without its secret.
pub fn shown(name: &str, directory: &Directory) -> v1::Directory {
    let (ldap, oidc) = match &directory.source {
        Source::Ldap(it) => {
            (Some(v1::LdapSettings { bind_password: String::new(), ..ldap(it) }), None)
        }
        Source::Oidc(it) => {
            (None, Some(v1::OidcSettings { client_secret: String::new(), ..oidc(it) }))
        }
    };
    v1::Directory { name: name.to_owned(), ldap, oidc, ca_pem: directory.ca_pem.clone() }
}

/// Converts the settings including their secret, for use in connecting to the directory.
pub fn ldap(settings: &LdapSettings) -> v1::LdapSettings {
    let it = settings.clone();
    v1::LdapSettings {
        bind_password: it.bind_password.value,
        urls: it.urls,
        insecure: it.insecure,
        base_dn: it.base_dn,
        bind_dn: it.bind_dn,
        active_directory: it.active_directory,
        user_attribute: it.user_attribute,
        user_filter: it.user_filter,
        group_base_dn: it.group_base_dn,
    }
}

/// Converts the settings including their secret, for use in connecting to the directory.
pub fn oidc(settings: &OidcSettings) -> v1::OidcSettings {
    let OidcSettings { issuer, client_id, client_secret, scopes, user_claim, groups_claim } =
        settings.clone();
    v1::OidcSettings {
        issuer,
        client_id,
        client_secret: client_secret.value,
        scopes,
        user_claim,
        groups_claim,
    }
}
