//! Flags for DNS service discovery.

use clap::Args;

/// Listen addresses and domain of the service discovery DNS server.
#[derive(Debug, Clone, Args)]
pub struct DnsFlags {
    /// Comma-separated addresses on which to serve DNS for services, over UDP and TCP; defaults to
    /// 127.0.0.1:8600 if that is free. An empty value disables it
    ///
    /// A and AAAA records list the addresses of all instances; SRV records add their ports. TCP and UDP use
    /// the same port.
    #[arg(
        long,
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "DNS"
    )]
    pub listen_dns: Option<Vec<String>>,
    /// DNS domain for services, which resolve as SERVICE.DOMAIN. An empty value disables service names
    #[arg(long, env, value_name = "DOMAIN", default_value = "berth", help_heading = "DNS")]
    pub dns_suffix: String,
}

/// DNS flags of `berth store`. An engine needs no separate key prefix or user for DNS: it uses those that it
/// registers containers with.
#[derive(Debug, Clone, Args)]
pub struct StoreDnsFlags {
    #[command(flatten)]
    pub listen: DnsFlags,
    /// Key prefix that --listen-dns serves records from; must match the engines' prefix
    #[arg(long, env, value_name = "KEY", default_value = "/services", help_heading = "DNS")]
    pub prefix: String,
    /// Has no effect: the DNS server (--listen-dns) needs no user
    #[arg(
        long,
        env,
        hide = true,
        hide_env_values = true,
        value_name = "NAME:PASSWORD",
        help_heading = "DNS"
    )]
    pub store_username: Option<String>,
}
