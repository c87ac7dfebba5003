//! The commands about users, roles, sessions, tokens and certificates.

use super::{AdminCertificate, ApiToken, CustomRole, Grant, LoginMethod, PasswordHash, Secret};

/// The credentials that the leader verified before it proposed a change. The change is rejected if the credentials are
/// no longer valid when it is applied.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PasswordProof {
    /// The salt of the password that matched.
    pub salt: Vec<u8>,
    /// The time step of the TOTP code that matched.
    pub totp_step: Option<u64>,
}

/// A change to authentication data. Each `key` field is the hash of a session's or a token's secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthChange {
    CreateUser {
        name: String,
        description: String,
        password: PasswordHash,
        grant: Option<Grant>,
    },
    EditUser {
        name: String,
        description: Option<String>,
        password: Option<PasswordHash>,
        disabled: Option<bool>,
        remove_totp: bool,
    },
    DeleteUser {
        name: String,
    },
    /// The user of this session changes their own password, which ends their other sessions.
    ChangePassword {
        key: String,
        password: PasswordHash,
    },
    BeginTotp {
        key: String,
        secret: Secret,
    },
    ConfirmTotp {
        key: String,
        secret: Secret,
        step: u64,
    },
    SetRole {
        name: String,
        role: CustomRole,
    },
    DeleteRole {
        name: String,
    },
    AddGrant(Grant),
    RemoveGrant(Grant),
    OpenSession {
        key: String,
        user: String,
        method: LoginMethod,
        groups: Vec<String>,
        /// Required for a local user.
        proof: Option<PasswordProof>,
    },
    EndSession {
        key: String,
    },
    EndSessions {
        user: String,
    },
    CreateToken {
        key: String,
        token: ApiToken,
    },
    RevokeToken {
        key: String,
    },
    NoteCertificate {
        serial: String,
        certificate: AdminCertificate,
    },
    /// Revokes a known certificate and its renewals. `current` is the serial number of the caller's own certificate,
    /// which may be revoked only if another administrator remains.
    RevokeSerial {
        serial: String,
        current: Option<String>,
    },
    /// Revokes the certificates of this name whose validity starts at `not_before_ms` or earlier.
    RevokeName {
        name: String,
        not_before_ms: u64,
        current: Option<String>,
    },
    NoteWebUrl {
        controller: u64,
        url: String,
    },
    /// The LDAP directory has disabled or deleted this user. Their sessions end, and their tokens are refused.
    NoteDisabledAccount {
        user: String,
    },
    /// The LDAP directory has this user, in these groups. Their tokens are accepted again.
    NoteAccount {
        user: String,
        groups: Vec<String>,
    },
    /// `validity` is `None` if the controller serves no certificate of the operator's.
    NoteWebCertificate {
        controller: u64,
        validity: Option<super::WebValidity>,
    },
    /// Removes expired sessions, and tokens that expired long ago.
    Expire,
    /// Raises one event for each API token that expires soon and has not had that event yet.
    AnnounceExpiry,
}
