//! Flags of `berth register`; its services file uses the same names.

use std::ffi::OsString;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_sdk::Endpoint;
use berth_services::layout::RegistryLayout;
use clap::{ArgGroup, Args};

use super::keys::parse_duration;
use super::servers::layout_value_parser;
use berth_services::announce::key_segment_error;
use berth_services::endpoints::is_valid_hostname_or_ip;

/// Register a non-container process as a service while it runs.
///
/// Clients discover it like a container of that name: through `berth lookup`, DNS and templates. With COMMAND
/// it stays registered while the command runs; the keys are removed before the command gets SIGTERM, and the
/// exit code is the command's. The command is terminated if this process is killed. Without COMMAND the
/// service stays registered until Ctrl-C.
///
/// Example: berth register --name db --addr 10.0.0.5:5432 --check tcp -- postgres -D /data
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("what").args(["name", "file"]).required(true))]
#[command(group = ArgGroup::new("where").args(["addr", "file"]).required(true))]
pub(crate) struct RegisterArgs {
    #[command(flatten)]
    pub(crate) service: ServiceFlags,
    /// Register all services in a YAML, JSON or TOML file, reloading it on change and on SIGHUP
    ///
    /// The file maps each service name to settings named like this command's flags.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["tag", "check"])]
    pub(crate) file: Option<PathBuf>,
    /// Seconds that the keys outlive this process if it is killed; it renews them after a third of that time
    #[arg(long, env, value_name = "SECONDS", default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) ttl: u64,
    /// Key prefix under which services are registered
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// Key layouts for registrations, as for an engine: plain, json, skydns, registrator
    #[arg(
        long,
        env,
        value_name = "LAYOUT[,..]",
        value_parser = layout_value_parser(),
        value_delimiter = ',',
        default_value = "plain",
        hide_possible_values = true
    )]
    pub(crate) registry_layout: Vec<RegistryLayout>,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<OsString>,
}

/// Settings of one service, from flags or from a file.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ServiceFlags {
    /// Name of the service
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub(crate) name: Option<String>,
    /// Service address; HOST defaults to this host's address on its default route. Several addresses are several
    /// instances
    #[arg(long, value_name = "[HOST]:PORT[/PROTO][,..]", value_delimiter = ',')]
    pub(crate) addr: Vec<ServiceAddress>,
    /// Service tags, like SERVICE_TAGS for containers
    #[arg(long, value_name = "TAG[,..]", value_delimiter = ',')]
    pub(crate) tag: Vec<String>,
    /// Health check: tcp, http:PATH, a full URL or script:COMMAND; the service is discoverable only while it passes
    ///
    /// tcp must accept a connection. http:/PATH must return a status below 400, as must an http or https URL of
    /// another server. A script must exit with 0.
    #[arg(long, value_name = "CHECK", value_parser = parse_check)]
    pub(crate) check: Option<ServiceCheck>,
    /// Health check interval
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_check_duration)]
    pub(crate) interval: Duration,
    /// Health check timeout
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_check_duration)]
    pub(crate) timeout: Duration,
    /// Consecutive failed checks before the service is deregistered; one success registers it again
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) retries: u32,
}

/// The address of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceAddress {
    /// Host name or IP address of the service; `None` means this host's address on its default route.
    pub(crate) host: Option<String>,
    pub(crate) port: u16,
    pub(crate) protocol: String,
}

/// A service's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServiceCheck {
    /// Passes if a TCP connection succeeds.
    Tcp,
    /// Passes if a GET of this path returns a status below 400.
    Http(String),
    /// An HTTP health check of an explicit URL (server and path) instead of the service's own address.
    Url(Endpoint, String),
    /// Passes if this command exits with 0.
    Script(String),
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.host.as_deref().unwrap_or_default();
        write!(f, "{host}:{}/{}", self.port, self.protocol)
    }
}

impl std::str::FromStr for ServiceAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        if !["tcp", "udp", "sctp"].contains(&protocol) {
            return Err("the protocol must be tcp, udp or sctp");
        }
        let (host, port) = address.rsplit_once(':').ok_or("it must be HOST:PORT or :PORT")?;
        let port = port.parse().ok().filter(|port| *port > 0);
        let port = port.ok_or("the port is not a number from 1 to 65535")?;
        let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        if host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified()) {
            return Err("other hosts cannot reach this address: use another one, or omit the host");
        }
        if !host.is_empty() && !is_valid_hostname_or_ip(host) {
            return Err("the host must be a name, an address, or an IPv6 address in brackets");
        }
        Ok(Self {
            host: Some(host.to_owned()).filter(|host| !host.is_empty()),
            port,
            protocol: protocol.to_owned(),
        })
    }
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    key_segment_error(text).map_or_else(|| Ok(text.to_owned()), Err)
}

fn parse_check(text: &str) -> Result<ServiceCheck, &'static str> {
    match text.split_once(':') {
        None if text == "tcp" => Ok(ServiceCheck::Tcp),
        Some(("http" | "https", rest)) if rest.starts_with("//") => parse_url(text),
        Some(("http", path)) if path.starts_with('/') => Ok(ServiceCheck::Http(path.to_owned())),
        Some(("http", _)) => Err("the path after http: must begin with a slash"),
        Some(("script", line)) if !line.trim().is_empty() => Ok(ServiceCheck::Script(line.to_owned())),
        None | Some(_) => Err("it must be tcp, http:PATH, http://HOST/PATH or script:COMMAND"),
    }
}

fn parse_url(text: &str) -> Result<ServiceCheck, &'static str> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let (server, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let port = if scheme == "https" { 443 } else { 80 };
    let server = Endpoint::parse(&format!("{scheme}://{server}"), Some(port));
    let server = server.map_err(|_| "the URL must be http://HOST[:PORT]/PATH, or begin with https")?;
    let path = path.split('#').next().unwrap_or_default();
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok(ServiceCheck::Url(server, format!("{slash}{path}")))
}

fn parse_check_duration(text: &str) -> Result<Duration, &'static str> {
    let length = parse_duration(text)?;
    let limits = Duration::from_millis(10)..=Duration::from_secs(86_400);
    limits
        .contains(&length)
        .then_some(length)
        .ok_or("it must be from 10ms to 24h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_and_checks() {
        for text in ["10.0.0.5:5432/tcp", "db.example:53/udp", "[fd00::1]:80/tcp", ":80/tcp"] {
            assert_eq!(
                text.parse::<ServiceAddress>().map(|address| address.to_string()),
                Ok(text.to_owned())
            );
        }
        for text in [
            "x",
            "x:0",
            "x:y",
            "a b:80",
            "x:80/http",
            "0.0.0.0:80",
            "127.0.0.1:80",
            "[::1]:80",
            "localhost:80",
            "fd00::1:80",
        ] {
            assert!(text.parse::<ServiceAddress>().is_err(), "{text}");
        }
        assert_eq!(
            parse_check("http:/health?x=a:b"),
            Ok(ServiceCheck::Http("/health?x=a:b".to_owned()))
        );
        assert_eq!(
            parse_check("script:test -f /x"),
            Ok(ServiceCheck::Script("test -f /x".to_owned()))
        );
        for (text, server, path) in [
            ("http://10.0.0.5/health", "http://10.0.0.5:80", "/health"),
            ("https://a.example:8443?x=1#y", "https://a.example:8443", "/?x=1"),
            ("http://127.0.0.1:8080", "http://127.0.0.1:8080", "/"),
        ] {
            let Ok(ServiceCheck::Url(endpoint, parsed_path)) = parse_check(text) else {
                panic!("{text}")
            };
            assert_eq!((endpoint.to_string().as_str(), parsed_path.as_str()), (server, path));
        }
        for text in [
            "",
            "udp",
            "http",
            "http:x",
            "script:",
            "tcp:1",
            "http://",
            "http:///x",
            "http://a:b/x",
        ] {
            assert!(parse_check(text).is_err(), "{text}");
        }
    }
}
