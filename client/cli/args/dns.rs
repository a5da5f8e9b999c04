//! Flags of the services by DNS.

use clap::Args;

/// Where services are answered by DNS, and under which names.
#[derive(Debug, Clone, Args)]
pub(crate) struct DnsFlags {
    /// Addresses, separated by commas, where DNS answers for services, by UDP and TCP; 127.0.0.1:8600 unless given, if
    /// that is free. An empty value switches it off
    ///
    /// A and AAAA are the addresses of all instances, SRV has their ports, too. TCP and UDP have the same port.
    #[arg(
        long,
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "DNS"
    )]
    pub(crate) listen_dns: Option<Vec<String>>,
    /// Domain of all services: SERVICE.berth. With an empty value there are no names of services
    #[arg(
        long,
        env,
        value_name = "DOMAIN",
        default_value = "berth",
        help_heading = "DNS"
    )]
    pub(crate) dns_suffix: String,
}

/// How a store without an engine finds the services; an engine looks where it registers.
#[derive(Debug, Clone, Args)]
pub(crate) struct StoreDnsFlags {
    #[command(flatten)]
    pub(crate) listen: DnsFlags,
    /// Directory of the store that --listen-dns answers from: that of the engines
    #[arg(
        long,
        env,
        value_name = "KEY",
        default_value = "/services",
        help_heading = "DNS"
    )]
    pub(crate) prefix: String,
    /// User of the store that reads for --listen-dns, where `berth auth enable` was said
    #[arg(
        long,
        env,
        hide_env_values = true,
        value_name = "NAME:PASSWORD",
        help_heading = "DNS"
    )]
    pub(crate) store_username: Option<String>,
}
