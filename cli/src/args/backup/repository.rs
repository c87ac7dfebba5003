//! `bell backup key …`, `bell backup repo …`, and the options that name a repository.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use crate::parse;

#[derive(Subcommand, Debug)]
pub enum BackupKeyCommand {
    /// Write a new random key to a file that only you can read
    ///
    /// Keep a copy outside the cluster, such as in a password manager. Without the key, nobody can read the backups.
    #[command(after_help = "Example:\n  bell backup key generate backup.key")]
    Generate {
        /// The file to write, which must not exist yet
        file: PathBuf,
    },
}

#[derive(Subcommand, Debug)]
pub enum BackupRepoCommand {
    /// Create a repository in an empty directory or on S3, or add one that exists
    ///
    /// A directory must be mounted at the same absolute path on every node. Put it on other hardware than the VMs'
    /// disks. Backups are deduplicated across VMs, compressed and encrypted.
    ///
    /// The controllers store the key and the S3 credentials in their data directories. Keep a copy of the key outside
    /// the cluster: with it, a new cluster can add the repository and restore from it.
    #[command(
        group = ArgGroup::new("location").args(["path", "s3"]).required(true),
        after_help = "Examples:\n  bell backup key generate backup.key\n  \
        bell backup repo add nas --path /mnt/nas/backups --key-file backup.key\n  \
        bell backup repo add offsite --s3 https://s3.example.org/backups/site-a \\\n    \
        --key-file backup.key --credentials-file ~/.aws/credentials --lock 30d"
    )]
    Add {
        /// A name for the repository
        #[arg(value_parser = parse::name)]
        name: String,
        #[command(flatten)]
        access: RepoAccessArgs,
        /// Make each backup immutable for this long, such as 30d, with S3 Object Lock in compliance mode. Nobody can
        /// delete it sooner. The bucket must have Object Lock enabled
        #[arg(long, value_name = "TIME", conflicts_with = "path", value_parser = parse::seconds)]
        lock: Option<u64>,
        /// The ID that the existing repository must have; needed only if an attacker has forged another in its place
        #[arg(long, value_name = "ID", value_parser = parse::name)]
        id: Option<String>,
        /// With --lock: do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Change a repository's key or its S3 credentials
    ///
    /// Nothing is uploaded again, and the new key opens all backups. Keep both keys until the command has succeeded; if
    /// it is interrupted, repeat it.
    ///
    /// The data's own encryption stays the same. So whoever has had both the old key and access to the repository can
    /// decrypt later backups too. In that case, create a new repository and use `bell backup copy`.
    #[command(
        group = ArgGroup::new("secret").args(["key_file", "credentials_file"]).required(true).multiple(true),
        after_help = "Examples:\n  bell backup key generate new.key\n  bell backup repo set nas --key-file new.key\n  \
        bell backup repo set offsite --credentials-file ~/.aws/credentials"
    )]
    Set {
        /// The repository's name
        #[arg(value_parser = parse::name)]
        name: String,
        /// The file with the new key
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// An AWS credentials file with the new credentials, of which $AWS_PROFILE selects a profile
        #[arg(long, value_name = "FILE")]
        credentials_file: Option<PathBuf>,
    },
    /// List the repositories
    #[command(after_help = "Example:\n  bell backup repo list")]
    List,
    /// Remove a repository and its key from the cluster; no backup is deleted
    #[command(after_help = "Example:\n  bell backup repo remove nas")]
    Remove {
        /// The repository's name
        #[arg(value_parser = parse::name)]
        name: String,
    },
}

// Doc comments on the structures below would become the help of the commands that include them.
#[derive(Args, Debug)]
pub struct RepoArg {
    /// The repository; may be left out if the cluster has only one
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub repo: Option<String>,
}

#[derive(Args, Debug)]
pub struct BackupSourceArgs {
    /// The repository; may be left out if the cluster has only one
    #[arg(
        long,
        value_name = "NAME",
        value_parser = parse::name,
        conflicts_with_all = ["path", "s3", "key_file", "region", "ca_file", "credentials_file"]
    )]
    pub repo: Option<String>,
    #[command(flatten, next_help_heading = "Without a cluster, in place of --repo")]
    pub access: RepoAccessArgs,
    /// The ID that the repository must have; needed only if an attacker has forged another in its place
    #[arg(
        long,
        value_name = "ID",
        value_parser = parse::name,
        requires = "place",
        conflicts_with = "repo",
        help_heading = "Without a cluster, in place of --repo"
    )]
    pub repo_id: Option<String>,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("place").args(["path", "s3"]).requires("key_file"))]
pub struct RepoAccessArgs {
    /// The repository's directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["region", "ca_file", "credentials_file"])]
    pub path: Option<PathBuf>,
    /// Its place on S3: https://HOST[:PORT]/BUCKET[/PREFIX], or s3://BUCKET[/PREFIX] for Amazon S3
    #[arg(long, value_name = "URL")]
    pub s3: Option<String>,
    /// The file with its key, from `bell backup key generate`; any text or binary file of 16 bytes to 64 KiB will do
    #[arg(long, value_name = "FILE", requires = "place")]
    pub key_file: Option<PathBuf>,
    /// The S3 region [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "s3", value_parser = parse::name)]
    pub region: Option<String>,
    /// PEM certificates to trust for the S3 server, besides the system's
    #[arg(long, value_name = "FILE", requires = "s3")]
    pub ca_file: Option<PathBuf>,
    /// An AWS credentials file, of which $AWS_PROFILE selects a profile [default: $AWS_ACCESS_KEY_ID and
    /// $AWS_SECRET_ACCESS_KEY]
    #[arg(long, value_name = "FILE", requires = "s3")]
    pub credentials_file: Option<PathBuf>,
}
