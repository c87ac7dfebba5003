//! `bell notify …`: where events are sent.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ServerTrust;
use crate::parse;

#[derive(Subcommand, Debug)]
pub enum NotifyCommand {
    AddWebhook(AddWebhookArgs),
    AddMail(AddMailArgs),
    /// List the notification targets, and whether events reach them
    #[command(after_help = "Example:\n  bell notify list")]
    List,
    /// Send a test message, and fail if it is not accepted
    #[command(after_help = "Example:\n  bell notify test ops")]
    Test {
        /// The target's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
    /// Remove a notification target; events that wait for it are not sent
    #[command(after_help = "Example:\n  bell notify remove ops")]
    Remove {
        /// The target's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
}

/// Post events as JSON to a URL, or replace the settings of such a target
///
/// The URL of a webhook is often a secret, so it is not an argument. For a login, write it as
/// https://USER:PASSWORD@HOST/PATH.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell notify add-webhook chat\n  \
    bell notify add-webhook pager --url-file url.txt --secret-file key.txt --level error")]
pub struct AddWebhookArgs {
    /// A file with the URL, or - for standard input [default: ask]
    #[arg(long, value_name = "FILE")]
    pub url_file: Option<PathBuf>,
    /// A file with the key that signs each request, or - for standard input [default: keep the key, if there is one]
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// A file with a line `Name: value` for each header to send [default: keep the headers, if there are any]
    #[arg(long, value_name = "FILE")]
    pub headers_file: Option<PathBuf>,
    /// Remove the target's headers
    #[arg(long, conflicts_with = "headers_file")]
    pub no_headers: bool,
    #[command(flatten)]
    pub target: NotifyTarget,
}

/// Send events by mail, or replace the settings of such a target
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  bell notify add-mail ops --server smtp://mail.example.com --user bellwether \\\n      \
    --from bellwether@example.com --to ops@example.com"
)]
pub struct AddMailArgs {
    /// smtps://HOST[:PORT] for TLS (port 465), or smtp://HOST[:PORT] for STARTTLS (port 587)
    #[arg(long, value_name = "URL")]
    pub server: String,
    /// The sender
    #[arg(long, value_name = "ADDRESS")]
    pub from: String,
    /// A recipient; repeat for several
    #[arg(long, value_name = "ADDRESS", required = true)]
    pub to: Vec<String>,
    /// The account at the mail server [default: do not log in]
    #[arg(long)]
    pub user: Option<String>,
    /// A file with that account's password, or - for standard input [default: ask]
    #[arg(long, value_name = "FILE", requires = "user")]
    pub password_file: Option<PathBuf>,
    /// Use smtp:// without STARTTLS (port 25), which sends everything unencrypted
    #[arg(long)]
    pub insecure: bool,
    #[command(flatten)]
    pub target: NotifyTarget,
}

#[derive(Args, Debug)]
pub struct NotifyTarget {
    /// The target's name
    #[arg(value_parser = parse::name)]
    pub name: String,
    /// The lowest level that is sent
    #[arg(long, default_value = "warn", value_parser = ["info", "warn", "error"])]
    pub level: String,
    /// Send only events about this node, or about what --vm and --pool name; repeat for several
    #[arg(long = "node", value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Send only events about this VM; repeat for several
    #[arg(long = "vm", value_name = "VM")]
    pub vms: Vec<String>,
    /// Send only events about the VMs of this pool; repeat for several
    #[arg(long = "pool", value_name = "POOL")]
    pub pools: Vec<String>,
    /// Send only events that contain this text, in upper or lower case
    #[arg(long)]
    pub text: Option<String>,
    #[command(flatten)]
    pub trust: ServerTrust,
}
