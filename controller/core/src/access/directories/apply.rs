//! Commands that change directories. See [`crate::access::directories`].

use super::DirectoryChange;
use crate::apply::Applied;
use crate::state::State;

impl State {
    pub(crate) fn change_directories(&mut self, at: u64, change: DirectoryChange) -> Applied {
        match change {
            DirectoryChange::Set { name, directory } => {
                self.directories.check(&name, &directory)?;
                let old = self.directories.all.insert(name.clone(), directory);
                let verb = if old.is_some() { "changed" } else { "added" };
                self.done(at, format!("directory {name} was {verb}"))
            }
            DirectoryChange::Delete { name } => {
                self.directories.get(&name)?;
                self.directories.all.remove(&name);
                self.auth.forget_directory(&name);
                self.done(at, format!("directory {name} was removed"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::directories::{
        DIRECTORIES_MAX, Directory, LdapSettings, OidcSettings, ServerSecret, Source,
    };

    fn ldap(url: &str, password: &str) -> Directory {
        let settings = LdapSettings {
            urls: vec![url.into()],
            base_dn: "dc=example".into(),
            bind_password: ServerSecret { value: password.into() },
            ..LdapSettings::default()
        };
        Directory { source: Source::Ldap(settings), ca_pem: String::new() }
    }

    fn set(state: &mut State, name: &str, directory: Directory) -> bool {
        let change = DirectoryChange::Set { name: name.into(), directory };
        state.change_directories(1, change).is_ok()
    }

    #[test]
    fn a_secret_is_kept_only_for_the_same_server_and_never_shown() {
        let old = ldap("ldaps://a", "hunter2");
        let (mut same, mut other) = (ldap("ldaps://a", ""), ldap("ldaps://b", ""));
        same.keep_secret(&old);
        other.keep_secret(&old);
        assert!(!format!("{old:?}").contains("hunter2"));
        assert_eq!((same, other), (old, ldap("ldaps://b", "")));
    }

    #[test]
    fn invalid_directories_kind_changes_and_too_many_directories_are_refused() {
        let mut state = State::default();
        assert!(!set(&mut state, "Corp", ldap("ldaps://a", "")));
        assert!(!set(&mut state, "corp", ldap("ldaps://a\n", "")));
        for number in 0..=DIRECTORIES_MAX {
            let is_added = set(&mut state, &format!("d{number}"), ldap("ldaps://a", ""));
            assert_eq!(is_added, number < DIRECTORIES_MAX);
        }
        assert!(set(&mut state, "d0", ldap("ldaps://b", "")));
        let oidc = OidcSettings {
            issuer: "https://a".into(),
            client_id: "b".into(),
            ..OidcSettings::default()
        };
        assert!(!set(
            &mut state,
            "d0",
            Directory { source: Source::Oidc(oidc), ca_pem: String::new() }
        ));
    }
}
