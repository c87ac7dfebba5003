//! The token that `bell join` was given, and the roles that it allows. The token is either a join token for one role,
//! or a *host token*, which contains a join token for each role.

use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

use bellwether_member::MemberRole::{Agent, Controller};
use bellwether_member::{HostToken, MemberError, MemberRole, TOKEN_LEN_MAX};
use bellwether_pki::{IdentityFiles, JoinToken, Role};
use tokio::net::TcpStream;

use super::conflict;
use super::host::Host;
use crate::args::JoinArgs;
use crate::commands::cluster::member_failure;
use crate::exit::{Exit, Failure};

/// The number of controllers needed to survive the failure of one.
pub const CONTROLLERS_WANTED: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Ticket {
    /// The token for both roles of this host. `None` if the user gave a token for one role, made with `--role`.
    pub host_token: Option<HostToken>,
    /// The join token. A [`HostToken`] contains one for each role; in that case this is the agent's.
    join_token: JoinToken,
    text: String,
}

impl Ticket {
    /// Reads the argument, or standard input if it is `-`.
    pub fn read(argument: &str) -> Result<Self, Failure> {
        let text = if argument == "-" { read_stdin()? } else { argument.to_owned() };
        let host_token = if HostToken::is_meant(&text) {
            Some(text.parse::<HostToken>().map_err(|error| member_failure(&error))?)
        } else {
            None
        };
        let text = host_token.as_ref().map_or(text, |token| token.agent_token.clone());
        let join_token = text.parse::<JoinToken>().map_err(bad_token)?;
        if join_token.role == Role::Admin {
            return Err(bad_token("it is not for a host"));
        }
        Ok(Self { host_token, join_token, text })
    }

    /// The join token for a role, if there is one.
    pub fn token(&self, role: MemberRole) -> Option<&str> {
        match &self.host_token {
            Some(token) if role == Controller => Some(&token.controller_token),
            _ if self.join_token.role == Role::from(role) => Some(&self.text),
            _ => None,
        }
    }

    /// Refuses a host that belongs to another cluster.
    pub fn check_same_cluster(&self, host: &Host) -> Result<(), Failure> {
        for role in [Controller, Agent].into_iter().filter(|role| host.member(*role).is_some()) {
            let dir = host.layout.data_dir(role);
            let files = IdentityFiles::load(&dir)
                .map_err(|error| Failure::new(Exit::Refused, error.to_string()))?;
            if files.require_pin(self.join_token.ca_pin).is_err() {
                return Err(conflict(
                    format!("this host's {role} belongs to another cluster, {}", files.cluster()),
                    format!(
                        "to leave that cluster, remove this host from it, stop its services, and \
                         remove {}",
                        dir.display()
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Checks that this host and a controller can reach each other, as far as this host can tell.
    pub async fn check_reachable(&self, host: &Host) -> Result<(), Failure> {
        let endpoints = &self.join_token.endpoints;
        let is_loopback = |endpoint: &SocketAddr| endpoint.ip().is_loopback();
        if host.address.is_loopback() && !endpoints.iter().all(is_loopback) {
            return Err(Failure::usage(format!("the controllers cannot reach {}", host.address))
                .remedy("give this host's address on their network with --address"));
        }
        let mut attempts = Vec::new();
        for endpoint in endpoints {
            match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => attempts.push(format!("{endpoint}: {error}")),
                Err(_) => attempts.push(format!("{endpoint}: timed out")),
            }
        }
        Err(Failure::new(Exit::Unreachable, "no controller of the cluster can be reached:")
            .details(attempts)
            .remedy("check that a controller runs there, and that no firewall blocks its port"))
    }
}

/// The roles that this host will have: its present roles, plus those that the token and the options add.
pub fn roles(
    host: &Host,
    ticket: Option<&Ticket>,
    args: &JoinArgs,
) -> Result<Vec<MemberRole>, Failure> {
    let is_offered = |role| ticket.is_some_and(|ticket| ticket.token(role).is_some());
    let wants_controller = match ticket.and_then(|ticket| ticket.host_token.as_ref()) {
        // A host that has finished joining as a node becomes a controller only on request.
        Some(token) => {
            let is_needed = token.controllers < CONTROLLERS_WANTED && !host.is_finished(&[Agent]);
            args.controller || (is_needed && !args.no_controller)
        }
        None => is_offered(Controller),
    };
    let is_controller = wants_controller || host.controller.is_some();
    if args.no_controller && is_controller {
        return Err(conflict(
            "--no-controller was given, but this host is a controller or has a controller's token",
            "omit it; `bell cluster remove-controller NAME` removes a controller",
        ));
    }
    if args.controller && !is_controller {
        return Err(Failure::usage("--controller needs a token that admits a controller")
            .remedy("create one with `bell cluster join-token`"));
    }
    let mut roles = Vec::new();
    if is_offered(Agent) || host.agent.is_some() {
        roles.push(Agent);
    }
    if is_controller {
        roles.push(Controller);
    }
    if roles.is_empty() {
        return Err(Failure::usage("a token is required").remedy(
            "create one with `bell cluster join-token` on the cluster's first host, and give it as \
             an argument, as `-` for standard input, or in BELLWETHER_JOIN_TOKEN",
        ));
    }
    Ok(roles)
}

fn read_stdin() -> Result<String, Failure> {
    let mut bytes = Vec::new();
    // Read one byte more than the limit, so that the parsers notice a token that is too long.
    std::io::stdin().take(TOKEN_LEN_MAX as u64 + 1).read_to_end(&mut bytes).map_err(bad_token)?;
    bellwether_input::decode(&bytes).map_err(bad_token)
}

fn bad_token(reason: impl ToString) -> Failure {
    member_failure(&MemberError::BadToken { reason: reason.to_string() })
}
