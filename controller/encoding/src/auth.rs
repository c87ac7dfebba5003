//! Maps the authentication and authorisation types to the messages of `auth.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bellwether_core::access::auth::{
    AdminCertificate, ApiToken, Auth, AuthChange, CertificateId, CustomRole, Grant, LoginMethod,
    PasswordHash, PasswordProof, RevokedName, Secret, Session, Shared, User, WebValidity,
};

use crate::{Convert, DecodeError, pb};

impl<W, T: Convert<W>> Convert<BTreeMap<String, W>> for Shared<BTreeMap<String, T>> {
    fn to_wire(&self) -> BTreeMap<String, W> {
        <BTreeMap<String, T> as Convert<BTreeMap<String, W>>>::to_wire(self)
    }

    fn from_wire(wire: BTreeMap<String, W>) -> Result<Self, DecodeError> {
        <BTreeMap<String, T> as Convert<BTreeMap<String, W>>>::from_wire(wire).map(Self::from)
    }
}

impl Convert<Vec<pb::RoleGrant>> for Shared<BTreeSet<Grant>> {
    fn to_wire(&self) -> Vec<pb::RoleGrant> {
        <BTreeSet<Grant> as Convert<Vec<pb::RoleGrant>>>::to_wire(self)
    }

    fn from_wire(wire: Vec<pb::RoleGrant>) -> Result<Self, DecodeError> {
        <BTreeSet<Grant> as Convert<Vec<pb::RoleGrant>>>::from_wire(wire).map(Self::from)
    }
}

impl Convert<Self> for BTreeMap<u64, String> {
    fn to_wire(&self) -> Self {
        self.clone()
    }

    fn from_wire(wire: Self) -> Result<Self, DecodeError> {
        Ok(wire)
    }
}

impl Convert<pb::AuthSecret> for Secret {
    fn to_wire(&self) -> pb::AuthSecret {
        pb::AuthSecret { value: self.0.clone() }
    }

    fn from_wire(wire: pb::AuthSecret) -> Result<Self, DecodeError> {
        Ok(Self(wire.value))
    }
}
required!(Secret => pb::AuthSecret);

impl fmt::Debug for pb::AuthSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthSecret(..)")
    }
}

message!(Auth => Auth {
    users, roles, grants, sessions, tokens, certificates, revoked_names, web_urls, web_certificates,
});
message!(WebValidity => WebValidity { controller, not_before_ms, not_after_ms });
message!(PasswordHash => PasswordHash { memory_kib, passes, salt, hash });
message!(User => LocalUser {
    description, disabled, password, totp, pending_totp, totp_step, created_at_ms, last_login_ms,
});
message!(CustomRole => CustomRole { description, permissions });
message!(Grant => RoleGrant { is_group, subject, role, pool });
enumeration!(LoginMethod { Local, Ldap, Oidc });
message!(Session => LoginSession { user, method, groups, expires_ms });
message!(ApiToken => ApiToken {
    name, role, pool, created_by, owner, groups, certificate, ceiling, created_at_ms, expires_ms,
    is_expiry_announced, refused_from_ms,
});
message!(CertificateId => CertificateId { name, not_before_ms });
message!(AdminCertificate => AdminCertificate { name, not_before_ms, not_after_ms, first_used_ms, revoked_ms });
message!(RevokedName => RevokedName { not_before_ms, revoked_ms });
message!(PasswordProof => PasswordProof { salt, totp_step });
oneof!(AuthChange => AuthChange in auth_change {
    CreateUser { name, description, password, grant },
    EditUser { name, description, password, disabled, remove_totp },
    DeleteUser { name },
    ChangePassword { key, password },
    BeginTotp { key, secret },
    ConfirmTotp { key, secret, step },
    SetRole { name, role },
    DeleteRole { name },
    AddGrant(grant),
    RemoveGrant(grant),
    OpenSession { key, user, method, groups, proof },
    EndSession { key },
    EndSessions { user },
    CreateToken { key, token },
    RevokeToken { key },
    NoteCertificate { serial, certificate },
    RevokeSerial { serial, current },
    RevokeName { name, not_before_ms, current },
    NoteWebUrl { controller, url },
    NoteWebCertificate { controller, validity },
    NoteDisabledAccount { user },
    NoteAccount { user, groups },
    Expire,
    AnnounceExpiry,
});

#[cfg(test)]
mod tests {
    use bellwether_core::command::Change;
    use bellwether_core::{Command, Outcome, version};

    use super::*;
    use crate::{Encoding, decode, decode_state, encode, encode_state};

    fn changes(controller: u64) -> Vec<AuthChange> {
        let (name, key) = (|| "ada".to_owned(), || "key".to_owned());
        let secret = || Secret(vec![211, 212, 213]);
        let password = || PasswordHash { memory_kib: 8, passes: 2, salt: vec![1], hash: secret() };
        let grant = || Grant { subject: name(), role: "admin".into(), ..Grant::default() };
        let role =
            CustomRole { description: "x".into(), permissions: ["vm.view".to_owned()].into() };
        let token = ApiToken {
            name: "ci".into(),
            role: "viewer".into(),
            owner: Some(name()),
            groups: vec!["team@corp".into()],
            certificate: Some(CertificateId { name: "root".into(), not_before_ms: 2 }),
            ceiling: role.permissions.clone(),
            expires_ms: 9,
            ..ApiToken::default()
        };
        let proof = Some(PasswordProof { salt: vec![1], totp_step: None });
        let certificate = AdminCertificate { name: name(), not_before_ms: 3, ..Default::default() };
        vec![
            AuthChange::CreateUser {
                name: name(),
                description: key(),
                password: password(),
                grant: Some(grant()),
            },
            AuthChange::OpenSession {
                key: key(),
                user: name(),
                method: LoginMethod::Local,
                groups: vec![],
                proof,
            },
            AuthChange::ChangePassword { key: key(), password: password() },
            AuthChange::BeginTotp { key: key(), secret: secret() },
            AuthChange::ConfirmTotp { key: key(), secret: secret(), step: 7 },
            AuthChange::SetRole { name: "helpdesk".into(), role },
            AuthChange::CreateToken { key: key(), token },
            AuthChange::NoteCertificate { serial: "0a".into(), certificate },
            AuthChange::RevokeSerial { serial: "0a".into(), current: Some("0a".into()) },
            AuthChange::RevokeName { name: name(), not_before_ms: 4, current: None },
            AuthChange::NoteWebUrl { controller, url: "https://192.0.2.1:7443".into() },
            AuthChange::RemoveGrant(grant()),
            AuthChange::EditUser {
                name: name(),
                description: Some(String::new()),
                password: None,
                disabled: Some(false),
                remove_totp: true,
            },
            AuthChange::Expire,
            AuthChange::AnnounceExpiry,
        ]
    }

    #[test]
    fn commands_and_snapshots_round_trip_and_hide_secrets() {
        let golden = include_bytes!("../tests/golden/state-1.bin");
        let mut state = decode_state(Encoding::Postcard, golden).unwrap();
        state.version = version::ACCESS;
        for change in changes(*state.controllers.keys().next().unwrap()) {
            let command = Command { at: 1, change: Change::Auth(change) };
            let (encoding, bytes) = encode::<pb::Command>(&command.to_wire(), Encoding::Postcard);
            let wire = decode::<pb::Command>(encoding, &bytes).unwrap();
            assert!(!format!("{wire:?} {command}").contains("211, 212"));
            assert_eq!(Command::from_wire(wire).unwrap(), command);
            assert_eq!(state.apply(command), Outcome::Done);
            let (encoding, bytes) = encode_state(&state);
            assert_eq!(decode_state(encoding, &bytes).unwrap(), state);
        }
    }
}
