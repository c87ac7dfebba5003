//! Local users, roles, grants, sessions, API tokens and administrator certificates.
//!
//! The leader hashes secrets and checks passwords before it proposes a change, so nothing here is slow. Rights are
//! never stored with a session: they are computed from the current grants for each request.

pub(crate) mod apply;
mod change;
mod permission;
mod query;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

pub use self::change::{AuthChange, PasswordProof};
pub use self::permission::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub const USERS_MAX: usize = 1000;
pub const ROLES_MAX: usize = 256;
pub const GRANTS_MAX: usize = 4096;
pub const DESCRIPTION_BYTES_MAX: usize = 256;
/// The longest `USER@DIRECTORY` or `GROUP@DIRECTORY`.
pub const SUBJECT_BYTES_MAX: usize = 320;
pub const SESSION_MS: u64 = DAY_MS / 2;
/// The most sessions in total and, below, per user. A login beyond either limit ends the oldest session, so that a full
/// table locks nobody out.
pub const SESSIONS_MAX: usize = 10_000;
pub const SESSIONS_PER_USER_MAX: usize = 32;
pub const SESSION_GROUPS_MAX: usize = 128;
pub const TOKENS_MAX: usize = 4096;
pub const TOKENS_PER_USER_MAX: usize = 64;
pub const TOKEN_DEFAULT_MS: u64 = 90 * DAY_MS;
pub const TOKEN_MS_MAX: u64 = 3653 * DAY_MS;
/// How long before a token's expiry an event warns of it. For a short-lived token, the warning comes only when a
/// quarter of its lifetime is left.
const TOKEN_WARNING_MS: u64 = 14 * DAY_MS;
/// An OpenID Connect provider cannot be asked about a user. So a user's tokens work only this long after their last
/// login, and an event warns `OIDC_WARNING_MS` earlier.
pub const OIDC_TOKEN_MS: u64 = 14 * DAY_MS;
const OIDC_WARNING_MS: u64 = 4 * DAY_MS;
/// An expired token stays listed this long, so that its owner can see why a script fails.
pub const EXPIRED_TOKEN_KEPT_MS: u64 = 30 * DAY_MS;
/// The most administrator certificates that the state records. The same limit applies to revoked names.
pub const CERTIFICATES_MAX: usize = 1024;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Auth {
    /// The local users, by lower-case name.
    pub users: Shared<BTreeMap<String, User>>,
    /// The custom roles, by name.
    pub roles: Shared<BTreeMap<String, CustomRole>>,
    pub grants: Shared<BTreeSet<Grant>>,
    /// The sessions, by the hash of their secret.
    pub sessions: Shared<BTreeMap<String, Session>>,
    /// The API tokens, by the hash of their secret.
    pub tokens: Shared<BTreeMap<String, ApiToken>>,
    /// The administrator certificates that have been used, by serial number.
    pub certificates: Shared<BTreeMap<String, AdminCertificate>>,
    pub revoked_names: Shared<BTreeMap<String, RevokedName>>,
    /// The URL of each controller's web console, by controller ID.
    pub web_urls: BTreeMap<u64, String>,
    /// The certificates that operators have supplied for the web ports, at most one for each controller.
    pub web_certificates: Vec<WebValidity>,
}

/// When a controller's `[web] certificate` is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WebValidity {
    pub controller: u64,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

/// A collection that copies of the state share until one of them changes it.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Shared<T>(Arc<T>);

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

/// Bytes that are never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// An Argon2id hash. Its cost parameters are stored with it, so that a later release can use higher ones.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PasswordHash {
    pub memory_kib: u32,
    pub passes: u32,
    pub salt: Vec<u8>,
    pub hash: Secret,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct User {
    pub description: String,
    pub disabled: bool,
    pub password: PasswordHash,
    pub totp: Option<Secret>,
    /// A TOTP secret that the user has not confirmed yet.
    pub pending_totp: Option<Secret>,
    /// The time step of the last accepted code. It is replicated so that no leader accepts a code twice.
    pub totp_step: u64,
    pub created_at_ms: u64,
    pub last_login_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CustomRole {
    pub description: String,
    /// The names of [`Permission`]s.
    pub permissions: BTreeSet<String>,
}

impl CustomRole {
    /// The first cluster version that knows all its permissions.
    pub(crate) fn min_version(&self) -> u32 {
        let added = [Permission::VolumeFetch, Permission::VmMonitor];
        if added.iter().any(|it| self.permissions.contains(it.name())) { 3 } else { 2 }
    }
}

/// A role that a user or a directory group has. The order of the fields keeps a subject's grants together.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Grant {
    pub is_group: bool,
    /// A local user, `USER@DIRECTORY` or `GROUP@DIRECTORY`, in lower case.
    pub subject: String,
    pub role: String,
    /// The pool to which the grant applies, or `None` for the whole cluster.
    pub pool: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoginMethod {
    Local,
    Ldap,
    Oidc,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    pub user: String,
    pub method: LoginMethod,
    /// The user's directory groups, when the cluster last learned them.
    pub groups: Vec<String>,
    pub expires_ms: u64,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ApiToken {
    pub name: String,
    pub role: String,
    pub pool: Option<String>,
    pub created_by: String,
    /// The local user or `USER@DIRECTORY` whose current rights limit the token. The token is deleted with that user or
    /// directory.
    pub owner: Option<String>,
    /// The owner's directory groups, when the cluster last learned them.
    pub groups: Vec<String>,
    /// The certificate whose revocation deletes this token.
    pub certificate: Option<CertificateId>,
    /// The permissions that the token's creator had in the token's scope. The token never gets more than these, even if
    /// permissions are added to its role.
    pub ceiling: BTreeSet<String>,
    pub created_at_ms: u64,
    pub expires_ms: u64,
    /// Whether the event that warns of its expiry has been raised.
    pub is_expiry_announced: bool,
    /// The time from which the token is refused, until its owner's directory vouches for the owner again. It is 0 if
    /// the directory has disabled the owner, which holds whatever the clock says.
    pub refused_from_ms: Option<u64>,
}

/// Identifies a certificate together with all its renewals. A renewal keeps the name and the start of validity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateId {
    pub name: String,
    pub not_before_ms: u64,
}

/// An administrator certificate that has been used.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct AdminCertificate {
    pub name: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    pub first_used_ms: u64,
    /// A revoked certificate stays recorded permanently, because even an expired one can be renewed.
    pub revoked_ms: Option<u64>,
}

/// Revokes all certificates that were issued to one administrator up to a given time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RevokedName {
    /// The revocation covers the certificates whose validity starts at this time or earlier.
    pub not_before_ms: u64,
    pub revoked_ms: u64,
}

/// The directory of `USER@DIRECTORY` or `GROUP@DIRECTORY`.
pub fn directory_of(subject: &str) -> Option<&str> {
    subject.rsplit_once('@').map(|(_, directory)| directory)
}

impl Auth {
    pub fn web_certificate(&self, controller: u64) -> Option<WebValidity> {
        self.web_certificates.iter().find(|it| it.controller == controller).copied()
    }

    /// Removes the grants, sessions and tokens of a directory's users and groups.
    pub fn forget_directory(&mut self, name: &str) {
        let is_in = |it: &str| directory_of(it).is_some_and(|it| it.eq_ignore_ascii_case(name));
        self.grants.retain(|grant| !is_in(&grant.subject));
        self.sessions.retain(|_, session| !is_in(&session.user));
        self.tokens.retain(|_, token| !token.owner.as_deref().is_some_and(is_in));
    }

    /// Removes the grants and tokens on a pool.
    pub fn forget_pool(&mut self, name: &str) {
        self.grants.retain(|grant| grant.pool.as_deref() != Some(name));
        self.tokens.retain(|_, token| token.pool.as_deref() != Some(name));
    }
}
