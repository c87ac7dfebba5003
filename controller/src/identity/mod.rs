//! Who a caller is: logins, sessions, API tokens and administrator certificates, and the services that manage them.

mod account;
mod authenticate;
mod authority;
mod certificates;
mod login;
mod password;
mod peers;
mod recheck;
mod roles;
mod secret;
mod throttle;
mod tokens;
mod totp;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::AuthChange;
use bellwether_core::command::Change;
use bellwether_core::{State, version};
use bellwether_proto::v1;
use bellwether_proto::v1::authority_server::AuthorityServer;
use bellwether_proto::v1::peers_server::PeersServer;
use bellwether_proto::v1::sessions_server::{Sessions, SessionsServer};
use bellwether_proto::v1::users_server::{Users, UsersServer};
use parking_lot::Mutex;
use tonic::service::Routes;

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::serve;

pub use self::authenticate::authenticate;
pub use self::recheck::recheck_accounts;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The size limit of requests to the `Sessions` service, which unauthenticated callers can use. The longest request
/// carries the authorization code from an OpenID Connect provider.
const SESSION_REQUEST_BYTES_MAX: usize = 64 << 10;

/// This controller's in-memory login state.
#[derive(Default)]
pub struct Logins {
    throttle: throttle::Throttle,
    hasher: password::Hasher,
    /// The serial numbers of certificates whose first use is being recorded.
    noting: Mutex<BTreeSet<String>>,
}

#[derive(Clone)]
struct IdentityApi {
    controller: Arc<Controller>,
}

impl IdentityApi {
    async fn commit(&self, change: AuthChange) -> Result<v1::Done, Error> {
        commit(&self.controller, change).await
    }
}

async fn commit(controller: &Controller, change: AuthChange) -> Result<v1::Done, Error> {
    crate::base::commit::commit(controller, Change::Auth(change)).await.map(|_| v1::Done {})
}

/// In the API, an empty string means "none".
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

serve! {
    impl Sessions for IdentityApi {
        fn get_login_options(v1::LoginOptionsRequest) -> v1::LoginOptions;
        fn login(v1::LoginRequest, caller) -> v1::LoginReply;
        fn begin_oidc_login(v1::BeginOidcLoginRequest) -> v1::OidcRedirect;
        fn finish_oidc_login(v1::FinishOidcLoginRequest, caller) -> v1::LoginReply;
        fn get_session(v1::SessionRequest, caller) -> v1::Session;
        fn logout(v1::SessionRequest, caller) -> v1::Done;
        fn change_password(v1::ChangePasswordRequest, caller) -> v1::Done;
        fn begin_totp(v1::BeginTotpRequest, caller) -> v1::TotpSecret;
        fn confirm_totp(v1::ConfirmTotpRequest, caller) -> v1::Done;
    }
}

serve! {
    impl Users for IdentityApi {
        fn list_users(v1::ListUsersRequest) -> v1::ListUsersReply;
        fn get_user(v1::UserRequest) -> v1::User;
        fn create_user(v1::CreateUserRequest) -> v1::UserReply;
        fn edit_user(v1::EditUserRequest) -> v1::UserReply;
        fn delete_user(v1::UserRequest) -> v1::Done;
        fn end_sessions(v1::UserRequest) -> v1::Done;
        fn list_roles(v1::ListRolesRequest) -> v1::ListRolesReply;
        fn set_role(v1::Role) -> v1::Role;
        fn delete_role(v1::RoleRequest) -> v1::Done;
        fn list_grants(v1::ListGrantsRequest) -> v1::ListGrantsReply;
        fn add_grant(v1::RoleGrant) -> v1::RoleGrant;
        fn remove_grant(v1::RoleGrant) -> v1::Done;
        fn list_tokens(v1::ListTokensRequest, caller) -> v1::ListTokensReply;
        fn create_token(v1::CreateTokenRequest, caller) -> v1::NewToken;
        fn revoke_token(v1::TokenRequest, caller) -> v1::Done;
        fn list_certificates(v1::ListCertificatesRequest, caller) -> v1::ListCertificatesReply;
        fn revoke_certificate(v1::RevokeCertificateRequest, caller) -> v1::ListCertificatesReply;
    }
}

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    let api = IdentityApi { controller: Arc::clone(controller) };
    let sessions = SessionsServer::new(api.clone());
    routes
        .add_service(sessions.max_decoding_message_size(SESSION_REQUEST_BYTES_MAX))
        .add_service(AuthorityServer::new(api.clone()))
        .add_service(UsersServer::new(api.clone()))
        .add_service(PeersServer::new(api))
}

/// While this controller leads, raises events about expiring credentials and removes the expired ones. Authentication
/// does not depend on this loop, because it checks the expiry times itself.
pub async fn expire_credentials(controller: Arc<Controller>) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let due = due_changes(&controller.state(), controller.clock.now_ms());
        for change in due {
            if let Err(error) = commit(&controller, change).await {
                tracing::debug!(error = error.message(), "cannot expire sessions and tokens");
            }
        }
    }
}

fn due_changes(state: &State, now_ms: u64) -> Vec<AuthChange> {
    let announces = state.version >= version::READINESS
        && state.auth.tokens.values().any(|token| token.needs_expiry_event(now_ms));
    let mut changes = Vec::new();
    if state.auth.has_expired(now_ms) {
        changes.push(AuthChange::Expire);
    }
    if announces {
        changes.push(AuthChange::AnnounceExpiry);
    }
    changes
}
