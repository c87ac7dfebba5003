//! Random requests about users, roles, tokens, directories, pools, the audit log and notifications. They are sent
//! alongside the requests of [`crate::provisioning`], and use the VMs that it creates. [`check`] holds the invariants
//! for these features.

use bellwether_core::access::audit::AuditChange;
use bellwether_core::access::auth::{
    ApiToken, AuthChange, CustomRole, Grant, LoginMethod, PasswordHash, PasswordProof, Permission,
    Secret, directory_of,
};
use bellwether_core::access::directories::{
    Directory, DirectoryChange, LdapSettings, ServerSecret, Source,
};
use bellwether_core::access::pools::{Amounts, Pool, PoolChange};
use bellwether_core::command::Change;
use bellwether_core::notifications::{
    Channel, EventFilter, NotificationChange, TargetSettings, WebhookSettings,
};
use bellwether_core::recovery::RecoveryChange;
use bellwether_core::state::Level;
use bellwether_core::{HardwareChange, State};
use bellwether_types::VmPatch;
use bellwether_types::audit::Entry;

use crate::provisioning::{VOLUME_BYTES, any_vm};
use crate::rng::Rng;

const USER: &str = "ops";
const ROLE: &str = "starter";
pub const POOL: &str = "shop";
const DIRECTORY: &str = "corp";
const GROUP: &str = "staff@corp";
const TARGET: &str = "chat";

pub fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let pool = |step, change| Some((step, Change::Pool(change)));
    let directory = |step, change| Some((step, Change::Directory(change)));
    match rng.below(24) {
        0 | 1 => {
            let (vms, memory_mib) = (rng.below(3), 64 * rng.below(4));
            let quota =
                Amounts { vms, vcpus: 0, memory_mib, disk_bytes: VOLUME_BYTES * rng.below(3) };
            pool(
                "set-pool",
                PoolChange::Set { name: POOL.into(), pool: Pool { quota, ..Pool::default() } },
            )
        }
        2 => pool("delete-pool", PoolChange::Delete { name: POOL.into() }),
        3..=5 => {
            let name = if rng.permille(700) { POOL } else { "" };
            pool("assign", PoolChange::Assign { vm: any_vm(state, rng)?.id, pool: name.into() })
        }
        6 => {
            let (vm, patch) = (any_vm(state, rng)?.id, VmPatch::default());
            let hardware = vec![HardwareChange::MemoryMib(64 * rng.within(1, 3))];
            Some(("resize", Change::Reconfigure { vm, name: None, patch, hardware }))
        }
        7 => {
            let (urls, base_dn) = (vec!["ldaps://corp.example".into()], "dc=example".into());
            let source = Source::Ldap(LdapSettings { urls, base_dn, ..LdapSettings::default() });
            let settings = Directory { source, ca_pem: String::new() };
            directory(
                "set-directory",
                DirectoryChange::Set { name: DIRECTORY.into(), directory: settings },
            )
        }
        8 => directory("delete-directory", DirectoryChange::Delete { name: DIRECTORY.into() }),
        9 | 10 => {
            let entries = vec![Entry { user: format!("{:x}", rng.next()), ..Entry::default() }];
            let after = state.audit.log.head().0;
            Some(("audit", Change::Audit(AuditChange { after, entries, keys: Vec::new() })))
        }
        11 | 12 => Some(notify(state, rng)),
        _ => authorise(state, rng).map(|(step, change)| (step, Change::Auth(change))),
    }
}

/// Creates a user before a recovery. Afterwards the user tries to log in, and is confirmed at some point.
pub fn request_around_recovery(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    if !state.auth.users.contains_key(USER) {
        return Some(("create-user", Change::Auth(create_user(rng))));
    }
    if state.recovery.suspended.count() == 0 {
        return None;
    }
    if rng.permille(700) {
        let key = format!("{:064x}", rng.next());
        return Some(("login", Change::Auth(log_in(state, key)?)));
    }
    let change =
        RecoveryChange::ConfirmAccess { access: state.suspended_access(), by: "admin".into() };
    Some(("confirm-access", Change::Recovery(change)))
}

fn create_user(rng: &mut Rng) -> AuthChange {
    let (salt, hash) = (rng.next().to_le_bytes().to_vec(), Secret(vec![1; 32]));
    let password = PasswordHash { memory_kib: 8, passes: 1, salt, hash };
    AuthChange::CreateUser { name: USER.into(), description: String::new(), password, grant: None }
}

fn log_in(state: &State, key: String) -> Option<AuthChange> {
    let salt = state.auth.users.get(USER)?.password.salt.clone();
    let (proof, method) = (Some(PasswordProof { salt, totp_step: None }), LoginMethod::Local);
    Some(AuthChange::OpenSession { key, user: USER.into(), method, groups: Vec::new(), proof })
}

fn notify(state: &State, rng: &mut Rng) -> (&'static str, Change) {
    let name = TARGET.to_owned();
    if state.notifications.targets.contains_key(TARGET) {
        // Report that notifications were delivered up to a random past event, not always the newest, because a deposed
        // leader's report may arrive late.
        let cursor = rng.below(state.next_event);
        return (
            "deliver",
            Change::Notification(NotificationChange::Delivered {
                name,
                cursor,
                dropped: 0,
                reported: [].into(),
            }),
        );
    }
    let url = ServerSecret { value: "https://chat.example/hook".into() };
    let mut headers = Vec::new();
    if state.version >= bellwether_core::version::WEBHOOK_HEADERS {
        headers.push(ServerSecret { value: "Authorization: Bearer key".into() });
    }
    let (nodes, vm_ids, vms, pools, text) = Default::default();
    let settings = TargetSettings {
        channel: Channel::Webhook(WebhookSettings { url, headers, ..WebhookSettings::default() }),
        ca_pem: String::new(),
        filter: EventFilter { level: Level::Warn, nodes, vm_ids, vms, pools, text },
    };
    ("set-target", Change::Notification(NotificationChange::Set { name, settings }))
}

fn authorise(state: &State, rng: &mut Rng) -> Option<(&'static str, AuthChange)> {
    let (name, key) = (USER.to_owned(), format!("{:064x}", rng.next()));
    let role = (*rng.pick(&[ROLE, "viewer", "admin"])?).to_owned();
    let pool = rng.permille(400).then(|| POOL.to_owned());
    let is_group = rng.permille(400);
    let subject = if is_group { GROUP } else { USER }.to_owned();
    let grant = Grant { is_group, subject, role: role.clone(), pool: pool.clone() };
    Some(match rng.below(12) {
        0 | 1 => ("create-user", create_user(rng)),
        2 => ("delete-user", AuthChange::DeleteUser { name }),
        3 => {
            let permissions = [Permission::VmPower.name().to_owned()].into();
            let role = CustomRole { description: String::new(), permissions };
            ("set-role", AuthChange::SetRole { name: ROLE.into(), role })
        }
        4 => ("delete-role", AuthChange::DeleteRole { name: ROLE.into() }),
        5 | 6 => ("grant", AuthChange::AddGrant(grant)),
        7 => {
            let grants = Vec::from_iter(state.auth.grants.iter());
            ("revoke", AuthChange::RemoveGrant((*rng.pick(&grants)?).clone()))
        }
        8 => ("login", log_in(state, key)?),
        9 => {
            let (user, groups) = (format!("{USER}@{DIRECTORY}"), vec![GROUP.to_owned()]);
            let is_logged_in = state.auth.sessions.values().any(|it| it.user == user);
            if is_logged_in && state.version >= bellwether_core::version::DIRECTORY_ACCOUNTS {
                return Some(("revoke", AuthChange::NoteDisabledAccount { user }));
            }
            let method = LoginMethod::Ldap;
            ("login", AuthChange::OpenSession { key, user, method, groups, proof: None })
        }
        _ => {
            let token = ApiToken {
                name: format!("token-{}", rng.below(4)),
                role,
                pool,
                created_by: name.clone(),
                owner: Some(name),
                groups: Vec::new(),
                certificate: None,
                ceiling: Permission::ALL.iter().map(|it| it.name().to_owned()).collect(),
                created_at_ms: 0,
                expires_ms: state.events.back()?.at + 60_000,
                is_expiry_announced: false,
                refused_from_ms: None,
            };
            ("token", AuthChange::CreateToken { key, token })
        }
    })
}

/// A broken invariant of users, pools, the audit log or notifications.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("a user whom a recovery has suspended has a session")]
    SuspendedUserHasSession,
    #[error(transparent)]
    AuditChain(#[from] bellwether_types::audit::Break),
    #[error("the audit log was rewritten")]
    AuditRewritten,
    #[error("pool {pool} has grown beyond its quota")]
    QuotaExceeded { pool: String },
    #[error("delivered events are to be sent again")]
    EventsRedelivered,
    #[error("a grant, session or token names something deleted")]
    DanglingReference,
}

/// Checks the invariants across one committed command.
pub fn check(before: &State, after: &State) -> Result<(), Violation> {
    check_references(after)?;
    if after.auth.sessions.values().any(|it| after.check_user_confirmed(&it.user).is_err()) {
        return Err(Violation::SuspendedUserHasSession);
    }
    let mut head = before.audit.log.head();
    for entry in after.audit.log.after(head.0) {
        entry.verify(Some(head))?;
        head = (entry.seq, entry.hash);
    }
    if head != after.audit.log.head() {
        return Err(Violation::AuditRewritten);
    }
    for (name, pool) in &after.pools.all {
        let Amounts { vms, vcpus, memory_mib, disk_bytes } = pool.quota;
        let amounts = used(before, name, true).into_iter().zip(used(after, name, false));
        let mut amounts = amounts.zip([vms, vcpus, memory_mib, disk_bytes]);
        if amounts.any(|((was, is), limit)| limit != 0 && is > was.max(limit)) {
            return Err(Violation::QuotaExceeded { pool: name.clone() });
        }
    }
    let cursor = |state: &State| Some(state.notifications.targets.get(TARGET)?.delivery.cursor);
    if cursor(after) < cursor(before) { Err(Violation::EventsRedelivered) } else { Ok(()) }
}

/// A pool's resource use, counted from the VMs and volumes rather than from the index that `apply` relies on. With
/// `with_shared`, it includes volumes that the pool's VMs use but that still count against another quota.
fn used(state: &State, pool: &str, with_shared: bool) -> [u64; 4] {
    let vms = || state.vms.values().filter(|vm| vm.profile.pool == pool);
    let specs = || vms().map(|vm| &vm.spec);
    let is_held = |path: &str| {
        vms().any(|vm| vm.referenced_files().into_iter().any(|it| it.as_os_str() == path))
    };
    let volumes = state.catalog.volumes.iter();
    let volumes = volumes.filter(|(path, it)| it.pool == pool || (with_shared && is_held(path)));
    [
        specs().count() as u64,
        specs().map(|spec| u64::from(spec.vcpus)).sum(),
        specs().map(|spec| spec.memory_mib).sum(),
        volumes.map(|(_, volume)| volume.bytes).sum(),
    ]
}

/// Checks for dangling references. With one, a new object that reuses a name would inherit the old object's rights.
fn check_references(state: &State) -> Result<(), Violation> {
    let auth = &state.auth;
    let has_subject = |subject: &str| match directory_of(subject) {
        Some(directory) => state.directories.contains(directory),
        None => auth.users.contains_key(subject),
    };
    let has = |role: &str, pool: &Option<String>| {
        auth.role(role).is_ok() && pool.iter().all(|pool| state.pools.contains(pool))
    };
    let is_whole = auth.grants.iter().all(|it| has_subject(&it.subject) && has(&it.role, &it.pool))
        && auth.sessions.values().all(|it| has_subject(&it.user))
        && auth.tokens.values().all(|it| has(&it.role, &it.pool))
        && auth.tokens.values().flat_map(|it| &it.owner).all(|owner| has_subject(owner));
    if is_whole { Ok(()) } else { Err(Violation::DanglingReference) }
}
