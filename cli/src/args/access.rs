//! `bell login`, `bell user …`, `bell role …`, `bell token …` and `bell certificate …`.

use std::path::PathBuf;
use std::time::Duration;

use bellwether_pki::CaPin;
use clap::{ArgGroup, Args, Subcommand};

use crate::parse;

/// Log in to a cluster with a password or an API token
///
/// This creates a context that uses the controllers' HTTPS port, and makes it the current one. A session lasts 12
/// hours; after that, `bell login` without a URL renews it. Users of an OpenID Connect provider log in to the web
/// console, and use an API token here.
///
/// The first login shows the fingerprint of the cluster's CA and asks before it trusts it. In a context that
/// `bell login` created, BELLWETHER_TOKEN in the environment replaces the stored secret.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell login https://192.0.2.11:7443 --user ada\n  \
    bell login https://192.0.2.11:7443 --ca-file ca.pem --token-file ci.token --name ci\n  bell login")]
pub struct LoginArgs {
    /// The address of the web console on any controller [default: that of the current context]
    pub url: Option<String>,
    /// A local user, USER@DIRECTORY or DOMAIN\USER [default: the last one]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Trust the CA certificates in this PEM file
    #[arg(long = "ca-file", alias = "ca", value_name = "FILE", conflicts_with = "fingerprint")]
    pub ca: Option<PathBuf>,
    /// Trust the CA with this fingerprint, which `bell whoami` shows to those who have access
    #[arg(long, value_name = "SHA256")]
    pub fingerprint: Option<CaPin>,
    /// Use the API token in this file; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["user", "password_stdin", "code"])]
    pub token_file: Option<PathBuf>,
    /// Read the password from standard input
    #[arg(long)]
    pub password_stdin: bool,
    /// The six digits of the second factor [default: ask if they are needed]
    #[arg(long, value_name = "DIGITS")]
    pub code: Option<String>,
    /// The name of the context [default: the cluster's name, or CLUSTER-login if that is taken]
    #[arg(long, value_name = "CONTEXT")]
    pub name: Option<String>,
}

#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Create a local user, and print a generated password
    #[command(after_help = "Examples:\n  bell user create ada --role admin\n  \
        bell user create bob --role operator --pool web --password-file bob.txt")]
    Create {
        /// 1 to 63 letters, digits, dots, underscores and hyphens; case does not matter
        name: String,
        /// A role to grant
        #[arg(long, value_parser = parse::name)]
        role: Option<String>,
        /// Grant the role on this pool instead of the cluster
        #[arg(long, requires = "role", value_parser = parse::name)]
        pool: Option<String>,
        /// Who this is
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Use the password in this file, of 10 to 256 characters; - for standard input
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// List the local users with their roles
    #[command(after_help = "Example:\n  bell user list")]
    List,
    /// Show a local user
    #[command(after_help = "Example:\n  bell user show ada")]
    Show {
        /// The user's name
        name: String,
    },
    /// Disable or enable a local user, change their description, or remove their second factor
    #[command(
        group = ArgGroup::new("changes").required(true).multiple(true),
        after_help = "Examples:\n  bell user set bob --disable\n  bell user set ada --remove-totp"
    )]
    Set {
        /// The user's name
        name: String,
        /// Who this is
        #[arg(long, value_name = "TEXT", group = "changes")]
        description: Option<String>,
        /// End their sessions, and refuse their logins and tokens
        #[arg(long, group = "changes", conflicts_with = "enable")]
        disable: bool,
        /// Accept their logins and tokens again
        #[arg(long, group = "changes")]
        enable: bool,
        /// Turn their second factor off, as after the loss of a phone
        #[arg(long, group = "changes")]
        remove_totp: bool,
    },
    /// Change your password, or reset another user's
    ///
    /// Without a name, this asks for your current and your new password, or reads them as two lines from standard
    /// input. With a name, it prints a generated password. Either ends the user's other sessions.
    #[command(after_help = "Examples:\n  bell user password\n  bell user password bob")]
    Password {
        /// The user whose password to reset
        name: Option<String>,
        /// Use the new password in this file; - for standard input
        #[arg(long, value_name = "FILE", requires = "name")]
        password_file: Option<PathBuf>,
    },
    /// Set up a second factor for your own account
    ///
    /// This asks for your password and prints a secret for an authenticator app. The second factor takes effect when
    /// you confirm it with a code from the app.
    #[command(after_help = "Examples:\n  bell user totp\n  bell user totp --code 123456")]
    Totp {
        /// Confirm the secret that was printed earlier
        #[arg(long, value_name = "DIGITS")]
        code: Option<String>,
    },
    /// End all sessions of a local or directory user
    #[command(after_help = "Example:\n  bell user logout bob@corp")]
    Logout {
        /// A local user, or USER@DIRECTORY
        name: String,
    },
    /// Delete a local user with their grants, sessions and tokens
    #[command(after_help = "Example:\n  bell user delete bob")]
    Delete {
        /// The user's name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Subcommand, Debug)]
pub enum RoleCommand {
    /// List the built-in and custom roles
    #[command(after_help = "Example:\n  bell role list")]
    List,
    /// Show the permissions of a role
    #[command(after_help = "Example:\n  bell role show operator")]
    Show {
        /// The role's name
        name: String,
    },
    /// Create a custom role
    #[command(
        after_help = "Example:\n  bell role create helpdesk --permission vm.view,vm.power,vm.console"
    )]
    Create {
        /// A name for the role
        name: String,
        /// Its permissions, separated by commas; see `bell role permissions`
        #[arg(long = "permission", value_name = "NAME", value_delimiter = ',', required = true)]
        permissions: Vec<String>,
        /// What it is for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// Change a custom role, for everyone who has it
    #[command(
        group = ArgGroup::new("changes").required(true).multiple(true),
        after_help = "Example:\n  bell role set helpdesk --add vm.checkpoint --remove vm.console"
    )]
    Set {
        /// The role's name
        name: String,
        /// Permissions to add, separated by commas
        #[arg(long, value_name = "NAME", value_delimiter = ',', group = "changes")]
        add: Vec<String>,
        /// Permissions to remove, separated by commas
        #[arg(long, value_name = "NAME", value_delimiter = ',', group = "changes")]
        remove: Vec<String>,
        /// What it is for
        #[arg(long, value_name = "TEXT", group = "changes")]
        description: Option<String>,
    },
    /// Delete a custom role that no grant or token uses
    #[command(after_help = "Example:\n  bell role delete helpdesk")]
    Delete {
        /// The role's name
        name: String,
    },
    /// Give a role to a user or a directory group
    #[command(after_help = "Examples:\n  bell role grant viewer --user bob\n  \
        bell role grant operator --group web-team@corp --pool web")]
    Grant(GrantArgs),
    /// Take a role away, also from sessions that are open
    #[command(after_help = "Example:\n  bell role revoke viewer --user bob")]
    Revoke(GrantArgs),
    /// List who has which role
    #[command(after_help = "Example:\n  bell role grants")]
    Grants,
    /// List the permissions that a role can have
    #[command(after_help = "Example:\n  bell role permissions")]
    Permissions,
}

#[derive(Args, Debug)]
pub struct GrantArgs {
    /// The role's name
    pub role: String,
    /// A local user, or USER@DIRECTORY
    #[arg(long, value_name = "NAME", required_unless_present = "group", conflicts_with = "group")]
    pub user: Option<String>,
    /// A directory group, as GROUP@DIRECTORY
    #[arg(long, value_name = "NAME")]
    pub group: Option<String>,
    /// On this pool instead of the cluster
    #[arg(long, value_parser = parse::name)]
    pub pool: Option<String>,
}

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create an API token, and print it
    ///
    /// The token is shown only once. Send it as `Authorization: Bearer TOKEN`, or give it to `bell login`. It never
    /// has more rights than you have.
    #[command(after_help = "Examples:\n  bell token create prometheus --role viewer\n  \
        bell token create ci --role operator --pool web --ttl 30d > ci.token")]
    Create {
        /// A name for the token
        name: String,
        /// The role that it has
        #[arg(long, value_parser = parse::name)]
        role: String,
        /// Limit it to this pool
        #[arg(long, value_parser = parse::name)]
        pool: Option<String>,
        /// How long it is valid, such as 12h or 30d; at most 3650d [default: 90d]
        #[arg(long = "ttl", alias = "expires", value_name = "TIME", value_parser = parse::duration)]
        expires: Option<Duration>,
    },
    /// List your API tokens; administrators see all
    #[command(after_help = "Example:\n  bell token list")]
    List,
    /// Revoke an API token
    #[command(after_help = "Example:\n  bell token revoke ci")]
    Revoke {
        /// The token's name
        name: String,
    },
}

#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// List the administrator certificates that have been used or revoked
    #[command(after_help = "Example:\n  bell certificate list")]
    List,
    /// Revoke administrator certificates, with their renewals and tokens
    ///
    /// This cannot be undone. Root on a controller host can issue a new certificate, also for the same name, with
    /// `bellwether-controller admin-identity`.
    #[command(after_help = "Examples:\n  bell certificate revoke ada\n  \
        bell certificate revoke --serial 5d41402abc4b2a76b9719d911017c592")]
    Revoke {
        /// Revoke all certificates that have been issued to this administrator so far
        #[arg(required_unless_present = "serial", conflicts_with = "serial")]
        name: Option<String>,
        /// Revoke only the certificate with this serial number
        #[arg(long, value_name = "HEX")]
        serial: Option<String>,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}
