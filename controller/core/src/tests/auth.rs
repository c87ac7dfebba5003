//! Users, sessions, tokens and the revocation of certificates.

use std::collections::BTreeSet;

use super::model::Model;
use crate::access::auth::{
    AdminCertificate, ApiToken, AuthChange, BuiltInRole, CertificateId, CustomRole, Grant,
    LoginMethod, OIDC_TOKEN_MS, PasswordHash, PasswordProof, Permission, SESSION_MS,
    SESSIONS_PER_USER_MAX, Secret,
};
use crate::access::directories::{Directory, DirectoryChange, LdapSettings, OidcSettings, Source};
use crate::command::Change;
use crate::{Command, Outcome, RejectionKind, State};

fn apply(state: &mut State, at: u64, change: AuthChange) -> Result<(), RejectionKind> {
    let before = state.auth.clone();
    match state.apply(Command { at, change: Change::Auth(change) }) {
        Outcome::Rejected(rejection) => {
            assert_eq!(state.auth, before, "{rejection}");
            Err(rejection.kind)
        }
        _ => Ok(()),
    }
}

fn password(salt: u8) -> PasswordHash {
    PasswordHash { salt: vec![salt], ..PasswordHash::default() }
}

fn grant(user: &str, role: &str) -> Grant {
    Grant { subject: user.into(), role: role.into(), ..Grant::default() }
}

fn create(name: &str, role: &str) -> AuthChange {
    let grant = Some(grant(name, role));
    AuthChange::CreateUser {
        name: name.into(),
        description: String::new(),
        password: password(1),
        grant,
    }
}

fn with_ada(role: &str) -> State {
    let mut state = Model::new(1).state;
    apply(&mut state, 0, create("ada", role)).unwrap();
    state
}

fn login(key: &str, salt: u8, totp_step: Option<u64>) -> AuthChange {
    AuthChange::OpenSession {
        key: key.into(),
        user: "ada".into(),
        method: LoginMethod::Local,
        groups: Vec::new(),
        proof: Some(PasswordProof { salt: vec![salt], totp_step }),
    }
}

fn helpdesk(permissions: &[&str]) -> AuthChange {
    let permissions = permissions.iter().map(|it| (*it).to_owned()).collect();
    let role = CustomRole { description: String::new(), permissions };
    AuthChange::SetRole { name: "helpdesk".into(), role }
}

fn note(state: &mut State, serial: &str, name: &str, not_before_ms: u64) {
    let certificate = AdminCertificate {
        name: name.into(),
        not_before_ms,
        not_after_ms: 9000,
        ..Default::default()
    };
    apply(state, 1, AuthChange::NoteCertificate { serial: serial.into(), certificate }).unwrap();
}

#[test]
fn bad_users_roles_and_grants_change_nothing() {
    let mut state = with_ada("viewer");
    for (change, kind) in [
        (create("ada", "admin"), RejectionKind::AlreadyExists),
        (create("bob@corp", "admin"), RejectionKind::Invalid),
        (create("token:ci", "admin"), RejectionKind::Invalid),
        (create("bob", "nothing"), RejectionKind::NotFound),
        (helpdesk(&["vm.fly"]), RejectionKind::Invalid),
        (AuthChange::DeleteRole { name: "admin".into() }, RejectionKind::Conflict),
        (AuthChange::AddGrant(grant("bob", "viewer")), RejectionKind::NotFound),
        (AuthChange::AddGrant(grant("bob@nowhere", "viewer")), RejectionKind::NotFound),
        (
            AuthChange::AddGrant(Grant { is_group: true, ..grant("ada", "viewer") }),
            RejectionKind::Invalid,
        ),
        (
            AuthChange::AddGrant(Grant { pool: Some("x".into()), ..grant("ada", "viewer") }),
            RejectionKind::NotFound,
        ),
    ] {
        assert_eq!(apply(&mut state, 1, change), Err(kind));
    }
}

#[test]
fn a_totp_code_works_once_and_a_stale_password_check_opens_no_session() {
    let mut state = with_ada("viewer");
    apply(&mut state, 1, login("first", 1, None)).unwrap();
    let (key, secret) = (|| "first".to_owned(), || Secret(vec![7]));
    apply(&mut state, 2, AuthChange::BeginTotp { key: key(), secret: secret() }).unwrap();
    apply(&mut state, 3, AuthChange::ConfirmTotp { key: key(), secret: secret(), step: 10 })
        .unwrap();
    apply(&mut state, 4, login("second", 1, Some(11))).unwrap();
    for step in [None, Some(10), Some(11)] {
        assert_eq!(apply(&mut state, 5, login("third", 1, step)), Err(RejectionKind::Denied));
    }
    apply(&mut state, 6, AuthChange::ChangePassword { key: key(), password: password(2) }).unwrap();
    assert_eq!(state.auth.sessions.keys().collect::<Vec<_>>(), ["first"]);
    assert_eq!(apply(&mut state, 7, login("third", 1, Some(12))), Err(RejectionKind::Denied));
    apply(&mut state, 8, login("third", 2, Some(12))).unwrap();
}

#[test]
fn sessions_are_bounded_and_expire() {
    let mut state = with_ada("viewer");
    for at in 0..=SESSIONS_PER_USER_MAX as u64 {
        apply(&mut state, at, login(&at.to_string(), 1, None)).unwrap();
    }
    assert_eq!(state.auth.sessions.len(), SESSIONS_PER_USER_MAX);
    assert!(!state.auth.sessions.contains_key("0") && !state.auth.has_expired(SESSION_MS));
    assert!(state.auth.has_expired(SESSION_MS + 1));
    apply(&mut state, SESSION_MS + 1, AuthChange::Expire).unwrap();
    assert_eq!(state.auth.sessions.len(), SESSIONS_PER_USER_MAX - 1);
}

#[test]
fn a_token_is_limited_to_its_creators_rights_and_deleted_with_its_owner() {
    let mut state = with_ada("viewer");
    apply(&mut state, 1, helpdesk(&["vm.view"])).unwrap();
    let token = ApiToken {
        name: "ci".into(),
        role: "helpdesk".into(),
        owner: Some("ada".into()),
        ceiling: BuiltInRole::Viewer.permissions().iter().map(|it| it.name().to_owned()).collect(),
        expires_ms: 1000,
        ..ApiToken::default()
    };
    apply(&mut state, 2, AuthChange::CreateToken { key: "k".into(), token: token.clone() })
        .unwrap();
    apply(&mut state, 3, helpdesk(&["vm.view", "vm.power"])).unwrap();
    apply(&mut state, 4, AuthChange::AddGrant(grant("ada", "admin"))).unwrap();
    assert_eq!(state.auth.rights_of_token(&token).cluster, BTreeSet::from([Permission::VmView]));
    let delete_role = || AuthChange::DeleteRole { name: "helpdesk".into() };
    assert_eq!(apply(&mut state, 5, delete_role()), Err(RejectionKind::Conflict));
    for role in ["viewer", "admin"] {
        apply(&mut state, 6, AuthChange::RemoveGrant(grant("ada", role))).unwrap();
    }
    assert!(state.auth.rights_of_token(&token).cluster.is_empty());
    apply(&mut state, 7, AuthChange::DeleteUser { name: "ada".into() }).unwrap();
    assert!(state.auth.tokens.is_empty());
    apply(&mut state, 8, delete_role()).unwrap();
}

#[test]
fn group_grants_apply_to_members_until_the_pool_or_directory_is_removed() {
    let mut auth = with_ada("viewer").auth;
    let team = Grant { is_group: true, ..grant("team@corp", "viewer") };
    auth.grants.insert(Grant { role: "admin".into(), pool: Some("web".into()), ..team.clone() });
    auth.grants.insert(team);
    let groups = ["team@corp".to_owned()];
    let rights = auth.rights_of("bob@corp", &groups);
    assert!(rights.has_in(Permission::VmPower, Some("web")) && !rights.has(Permission::VmPower));
    assert!(!rights.has_anywhere(Permission::AccessManage));
    assert!(auth.grants_of("team@corp", &[]).is_empty());
    auth.forget_pool("web");
    assert_eq!(auth.grants_of("bob@corp", &groups).len(), 1);
    auth.forget_directory("corp");
    assert_eq!(*auth.grants, BTreeSet::from([grant("ada", "viewer")]));
}

#[test]
fn a_revocation_covers_renewals_and_spares_later_certificates() {
    let mut state = with_ada("admin");
    note(&mut state, "a1", "bob", 100);
    apply(&mut state, 5, AuthChange::RevokeSerial { serial: "a1".into(), current: None }).unwrap();
    assert_eq!(
        (state.auth.revoked_ms("bob", 100), state.auth.revoked_ms("bob", 99)),
        (Some(5), None)
    );
    note(&mut state, "a2", "bob", 900);
    let by_name = AuthChange::RevokeName { name: "bob".into(), not_before_ms: 200, current: None };
    apply(&mut state, 6, by_name).unwrap();
    let revoked = [99, 200, 201, 900].map(|start| state.auth.revoked_ms("bob", start));
    assert_eq!(revoked, [Some(6), Some(6), None, Some(6)]);
    assert_eq!(state.auth.revoked_ms("eve", 100), None);
}

fn viewer_token(name: &str) -> ApiToken {
    let ceiling = ["vm.view".to_owned()].into();
    ApiToken { name: name.into(), role: "viewer".into(), ceiling, ..ApiToken::default() }
}

#[test]
fn revoking_a_certificate_deletes_its_tokens() {
    let mut state = with_ada("admin");
    let create = |key: &str, name: &str, not_before_ms| {
        let certificate = Some(CertificateId { name: name.into(), not_before_ms });
        let token = ApiToken { certificate, ..viewer_token(key) };
        AuthChange::CreateToken { key: key.into(), token }
    };
    for (key, name, start) in [("a", "bob", 100), ("b", "bob", 200), ("c", "eve", 100)] {
        apply(&mut state, 1, create(key, name, start)).unwrap();
    }
    note(&mut state, "a1", "bob", 100);
    apply(&mut state, 2, AuthChange::RevokeSerial { serial: "a1".into(), current: None }).unwrap();
    assert_eq!(Vec::from_iter(state.auth.tokens.keys()), ["b", "c"]);
    let by_name = AuthChange::RevokeName { name: "bob".into(), not_before_ms: 200, current: None };
    apply(&mut state, 3, by_name).unwrap();
    assert_eq!(Vec::from_iter(state.auth.tokens.keys()), ["c"]);
    assert_eq!(apply(&mut state, 4, create("d", "bob", 200)), Err(RejectionKind::Denied));
    apply(&mut state, 5, create("d", "bob", 201)).unwrap();
}

#[test]
fn a_directory_users_token_follows_their_grants_groups_and_directory() {
    let mut state = with_ada("admin");
    let corp = Directory { source: Source::Ldap(LdapSettings::default()), ca_pem: String::new() };
    state.directories.all.insert("corp".into(), corp);
    let team = || Grant { is_group: true, ..grant("team@corp", "viewer") };
    let create = || {
        let (owner, groups) = (Some("bob@corp".into()), vec!["team@corp".into()]);
        let token = ApiToken { owner, groups, ..viewer_token("ci") };
        AuthChange::CreateToken { key: "k".into(), token }
    };
    let log_in = |user: &str| AuthChange::OpenSession {
        key: user.into(),
        user: user.into(),
        method: LoginMethod::Ldap,
        groups: vec!["other@corp".into()],
        proof: None,
    };
    apply(&mut state, 1, create()).unwrap();
    apply(&mut state, 1, helpdesk(&["vm.power"])).unwrap();
    for (change, may_view) in [
        (AuthChange::AddGrant(team()), true),
        (AuthChange::RemoveGrant(team()), false),
        (AuthChange::AddGrant(team()), true),
        (AuthChange::AddGrant(Grant { is_group: true, ..grant("other@corp", "helpdesk") }), true),
        (log_in("eve@corp"), true),
        (log_in("bob@corp"), false),
    ] {
        apply(&mut state, 2, change).unwrap();
        let rights = state.auth.rights_of_token(&state.auth.tokens["k"]);
        assert_eq!(rights.has(Permission::VmView), may_view);
    }
    let change = Change::Directory(DirectoryChange::Delete { name: "corp".into() });
    assert_eq!(state.apply(Command { at: 3, change }), Outcome::Done);
    assert!(state.auth.tokens.is_empty());
    assert_eq!(apply(&mut state, 4, create()), Err(RejectionKind::NotFound));
}

#[test]
fn the_last_administrator_cannot_revoke_their_own_certificate() {
    let mut state = with_ada("operator");
    note(&mut state, "a1", "root", 100);
    note(&mut state, "renewed", "root", 100);
    let own = || AuthChange::RevokeSerial { serial: "renewed".into(), current: Some("a1".into()) };
    assert_eq!(apply(&mut state, 5, own()), Err(RejectionKind::Conflict));
    apply(&mut state, 6, AuthChange::AddGrant(grant("ada", "admin"))).unwrap();
    apply(&mut state, 7, own()).unwrap();
}

#[test]
fn one_event_announces_that_a_token_expires_soon() {
    const DAY_MS: u64 = 86_400_000;
    let mut state = with_ada("admin");
    for (name, days) in [("scrape", 90), ("week", 8), ("hour", 0)] {
        let token = ApiToken { expires_ms: days * DAY_MS + 3_600_000, ..viewer_token(name) };
        apply(&mut state, 0, AuthChange::CreateToken { key: name.into(), token }).unwrap();
    }
    let mut events = Vec::new();
    for day in 0..100 {
        let first = state.events.len();
        apply(&mut state, day * DAY_MS + 3_500_000, AuthChange::AnnounceExpiry).unwrap();
        events.extend(state.events.iter().skip(first).map(|it| (day, it.text.clone())));
    }
    let text = |name, left| {
        format!("API token {name} expires within {left}; replace it with `bell token create`")
    };
    assert_eq!(events, [(6, text("week", "3 days")), (77, text("scrape", "14 days"))]);
}

/// A cluster in which bob@corp has logged in, and has created the token `k`, at time 0.
fn with_directory_user(source: Source, version: u32) -> State {
    let mut state = with_ada("admin");
    state.version = version;
    state.directories.all.insert("corp".into(), Directory { source, ca_pem: String::new() });
    apply(&mut state, 0, AuthChange::AddGrant(grant("bob@corp", "viewer"))).unwrap();
    log_bob_in(&mut state, 0);
    let (owner, expires_ms) = (Some("bob@corp".into()), 9 * OIDC_TOKEN_MS);
    let token = ApiToken { owner, expires_ms, ..viewer_token("ci") };
    apply(&mut state, 0, AuthChange::CreateToken { key: "k".into(), token }).unwrap();
    state
}

fn log_bob_in(state: &mut State, at: u64) {
    let is_ldap = !state.directories.ldap_names().is_empty();
    let method = if is_ldap { LoginMethod::Ldap } else { LoginMethod::Oidc };
    let (key, user, groups) = ("s".into(), "bob@corp".into(), Vec::new());
    apply(state, at, AuthChange::OpenSession { key, user, method, groups, proof: None }).unwrap();
}

#[test]
fn the_sessions_and_tokens_of_an_ldap_user_follow_the_account() {
    let source = Source::Ldap(LdapSettings::default());
    let mut state = with_directory_user(source, crate::version::DIRECTORY_ACCOUNTS);
    let note = |state: &mut State, groups: Option<Vec<String>>| {
        assert_eq!(Vec::from_iter(state.auth.active_users_of("corp", 1)), ["bob@corp"]);
        let change = state.auth.account_update("bob@corp", groups.clone()).unwrap();
        apply(state, 1, change).unwrap();
        assert_eq!(state.auth.account_update("bob@corp", groups), None);
    };
    let team = vec!["team@corp".to_owned()];
    note(&mut state, Some(team.clone()));
    assert!(state.auth.sessions["s"].groups == team && state.auth.tokens["k"].groups == team);
    note(&mut state, None);
    assert!(state.auth.sessions.is_empty() && state.auth.tokens["k"].is_refused(0));
    note(&mut state, Some(team));
    assert!(!state.auth.tokens["k"].is_refused(u64::MAX));
}

#[test]
fn the_tokens_of_an_openid_connect_user_need_a_recent_login() {
    let latest = crate::version::DIRECTORY_ACCOUNTS;
    for version in [latest - 1, latest] {
        let mut state = with_directory_user(Source::Oidc(OidcSettings::default()), version);
        assert_eq!(state.auth.tokens["k"].is_refused(OIDC_TOKEN_MS), version == latest);
        let supported_by = state.controllers.keys().copied().collect();
        state.apply(Command { at: 0, change: Change::RaiseVersion { to: latest, supported_by } });
        for logins in 1..=2 {
            let deadline = logins * OIDC_TOKEN_MS;
            let token = &state.auth.tokens["k"];
            assert!(!token.is_refused(deadline - 1) && token.is_refused(deadline));
            assert!(token.needs_expiry_event(deadline - 1));
            apply(&mut state, deadline - 1, AuthChange::AnnounceExpiry).unwrap();
            assert!(state.events.back().unwrap().text.contains("bob@corp has not logged in"));
            log_bob_in(&mut state, deadline);
        }
    }
}
