//! Maps the user directories (LDAP, OpenID Connect) to the messages of `directories.proto`.

use bellwether_core::access::directories::{
    Directories, Directory, DirectoryChange, LdapSettings, OidcSettings, ServerSecret, Source,
};

use crate::pb;

impl std::fmt::Debug for pb::ServerSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerSecret { .. }")
    }
}

message!(Directories => Directories { all });
message!(Directory => Directory { source, ca_pem });
oneof!(Source => DirectorySource in directory_source { Ldap(settings), Oidc(settings) });
message!(LdapSettings => LdapSettings {
    urls, insecure, base_dn, bind_dn, bind_password, active_directory, user_attribute, user_filter, group_base_dn,
});
message!(OidcSettings => OidcSettings { issuer, client_id, client_secret, scopes, user_claim, groups_claim });
message!(ServerSecret => ServerSecret { value });
oneof!(DirectoryChange => DirectoryChange in directory_change { Set { name, directory }, Delete { name } });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Convert;

    #[test]
    fn directories_round_trip_and_hide_secrets() {
        let secret = ServerSecret { value: "hunter2".into() };
        let urls = vec!["ldaps://a".into()];
        let ldap = LdapSettings { urls, bind_password: secret.clone(), ..LdapSettings::default() };
        let oidc = OidcSettings { client_secret: secret, ..OidcSettings::default() };
        let all = [("a", Source::Ldap(ldap)), ("b", Source::Oidc(oidc))]
            .map(|(name, source)| (name.to_owned(), Directory { source, ca_pem: "ca".into() }));
        let directories = Directories { all: all.into() };
        let wire: pb::Directories = directories.to_wire();
        assert!(!format!("{wire:?}").contains("hunter2"));
        assert_eq!(Directories::from_wire(wire).unwrap(), directories);
    }
}
