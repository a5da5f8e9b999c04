//! Flags of `berth access`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// The subcommands of `berth access`.
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    Grant(GrantArgs),
    /// List the grants
    #[command(alias = "list")]
    Ls,
    /// End all grants of a name, and close their connections
    Revoke {
        /// The name given to berth access grant
        #[arg(value_parser = parse_name)]
        name: String,
    },
    Containers(super::ContainerAccessArgs),
}

/// Give a person or CI job access: a directory for curl, etcdctl, docker, berth and a browser
///
/// Copy the directory to the person's machine, and run `. NAME/env` there. While a grant exists, every host serves
/// keys and the web UI on port 3379, and the cluster's Docker API on port 3377.
///
/// To reach a host by a DNS name or through NAT: berth hosts label HOST berth.access.names=NAME,ADDRESS
#[derive(Debug, Args)]
pub(crate) struct GrantArgs {
    /// The person's name in the audit log; granting it again adds a certificate
    #[arg(value_parser = parse_name)]
    pub(crate) name: String,
    /// What the person may do
    #[arg(long, value_enum)]
    pub(crate) role: RoleName,
    /// Validity period in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    /// The directory to create; defaults to ./NAME
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

/// The values of `--role`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum RoleName {
    /// All keys, and root on all hosts
    Admin,
    /// Reads keys, lists, logs and environment variables, but no secrets or files
    ReadOnly,
}

fn parse_name(name: &str) -> Result<String, String> {
    berth_wire::grants::check_name(name).map(|()| name.to_owned())
}
