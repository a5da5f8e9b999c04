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
    /// Limit the grant to this project; pr-* means all that begin with pr-
    #[arg(long, value_name = "NAME", value_parser = parse_project, required_if_eq("role", "deployer"))]
    pub(crate) project: Vec<String>,
    /// A name that a deployer may serve by HTTPS, such as shop.example.com or *.shop.example.com
    #[arg(long, value_name = "NAME", value_parser = parse_https_name)]
    pub(crate) https: Vec<String>,
    /// A port or range that a deployer may publish, such as 8080 or 8000-8099
    #[arg(long, value_name = "PORTS", value_parser = parse_ports)]
    pub(crate) publish: Vec<String>,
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
    /// Deploys and operates the stacks of its projects, and gets nothing of a host
    Deployer,
    /// Reads keys, lists, logs and environment variables, but no secrets or files
    ReadOnly,
}

fn parse_name(name: &str) -> Result<String, String> {
    berth_wire::grants::check_name(name).map(|()| name.to_owned())
}

fn parse_project(pattern: &str) -> Result<String, String> {
    berth_wire::grants::check_project(pattern).map(|()| pattern.to_owned())
}

fn parse_https_name(pattern: &str) -> Result<String, String> {
    let pattern = pattern.trim_end_matches('.').to_ascii_lowercase();
    berth_wire::grants::check_https_name(&pattern).map(|()| pattern)
}

fn parse_ports(ports: &str) -> Result<String, String> {
    berth_wire::grants::parse_ports(ports).map(|_| ports.to_owned())
}
