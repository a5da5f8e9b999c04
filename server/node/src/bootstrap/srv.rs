//! Discovery of peer and client URLs from DNS SRV records.

use crate::config::{InitialCluster, InitialMember, SrvDiscovery};
use crate::error::BootstrapError;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Maximum records read per DNS name. A larger cluster would be rejected anyway.
const MAX_RECORDS: usize = 64;

/// The host and port of an SRV record, and whether it uses TLS.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    host: String,
    port: u16,
    tls: bool,
}

impl Target {
    fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        let Target { host, port, .. } = self;
        format!("{scheme}://{host}:{port}")
    }
}

impl SrvDiscovery {
    /// Builds the initial cluster from DNS SRV records. The record that matches this member's address gets
    /// `name`; the other members are named by their index.
    pub(crate) async fn lookup_initial_cluster(
        &self,
        name: &str,
        own_urls: &[String],
        token: &str,
        existing: bool,
    ) -> Result<InitialCluster, BootstrapError> {
        let lookup = SrvLookup::new(self)?;
        let targets = lookup.targets("etcd-server").await?;
        let mut own_addresses = BTreeSet::new();
        for url in own_urls {
            own_addresses.extend(lookup.addresses(&parse_target(url)).await);
        }
        let mut members = Vec::with_capacity(targets.len());
        let mut found = false;
        for (number, target) in targets.iter().enumerate() {
            let is_own = own_urls.iter().any(|url| url.trim_end_matches('/') == target.url())
                || lookup
                    .addresses(target)
                    .await
                    .iter()
                    .any(|address| own_addresses.contains(address));
            let is_own = is_own && !found;
            found |= is_own;
            members.push(InitialMember {
                name: if is_own { name.to_owned() } else { number.to_string() },
                peer_urls: vec![target.url()],
            });
        }
        if !found {
            return Err(BootstrapError::SrvSelfNotListed {
                domain: self.domain.clone(),
                urls: own_urls.join(","),
            });
        }
        let urls: Vec<String> = members.iter().flat_map(|member| member.peer_urls.clone()).collect();
        tracing::info!(
            domain = self.domain,
            members = urls.join(","),
            "members found by SRV records"
        );
        Ok(InitialCluster {
            members,
            token: token.to_owned(),
            existing,
        })
    }

    /// The client URLs and the peer URLs; either list may be empty.
    pub(crate) async fn gateway_urls(&self) -> Result<(Vec<String>, Vec<String>), BootstrapError> {
        let lookup = SrvLookup::new(self)?;
        let urls = |targets: Vec<Target>| targets.iter().map(Target::url).collect();
        match (lookup.targets("etcd-client").await, lookup.targets("etcd-server").await) {
            (Err(error), Err(_)) => Err(error),
            (Ok(clients), Err(_)) => Ok((urls(clients), Vec::new())),
            (Err(_), Ok(members)) => Ok((Vec::new(), urls(members))),
            (Ok(clients), Ok(members)) => Ok((urls(clients), urls(members))),
        }
    }

    /// Looks up the cluster's client URLs in DNS SRV records.
    ///
    /// # Errors
    /// Fails if there are no matching records, or no DNS server is reachable.
    pub async fn lookup_client_urls(&self) -> Result<Vec<String>, BootstrapError> {
        let targets = SrvLookup::new(self)?.targets("etcd-client").await?;
        Ok(targets.iter().map(Target::url).collect())
    }
}

struct SrvLookup<'a> {
    discovery: &'a SrvDiscovery,
    resolver: TokioResolver,
}

impl SrvLookup<'_> {
    fn new(discovery: &SrvDiscovery) -> Result<SrvLookup<'_>, BootstrapError> {
        let failed = |source: NetError| BootstrapError::Srv {
            domain: discovery.domain.clone(),
            reason: source.to_string(),
        };
        let builder = match discovery.dns_server {
            Some(server) => {
                let with_port = |mut connection: ConnectionConfig| {
                    connection.port = server.port();
                    connection
                };
                let mut name_server = NameServerConfig::udp_and_tcp(server.ip());
                name_server.connections = name_server.connections.into_iter().map(with_port).collect();
                let config = ResolverConfig::from_parts(None, Vec::new(), vec![name_server]);
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
            }
            None => TokioResolver::builder_tokio().map_err(failed)?,
        };
        let mut builder = builder;
        builder.options_mut().use_hosts_file = ResolveHosts::Always;
        Ok(SrvLookup {
            discovery,
            resolver: builder.build().map_err(failed)?,
        })
    }

    /// The TLS and plaintext SRV targets of a service, sorted so that all members see the same order.
    async fn targets(&self, service: &str) -> Result<Vec<Target>, BootstrapError> {
        let domain = self.discovery.domain.trim_matches('.');
        let suffix = match &self.discovery.service_name {
            Some(name) => format!("-{name}"),
            None => String::new(),
        };
        let mut targets = Vec::new();
        let mut reason = String::new();
        for (part, tls) in [("-ssl", true), ("", false)] {
            let name = format!("_{service}{part}{suffix}._tcp.{domain}");
            match self.resolver.srv_lookup(name).await {
                Ok(response) => {
                    let records = response.answers().iter().take(MAX_RECORDS);
                    for record in records {
                        let RData::SRV(srv) = &record.data else { continue };
                        targets.push(Target {
                            host: srv.target.to_utf8().trim_end_matches('.').to_owned(),
                            port: srv.port,
                            tls,
                        });
                    }
                }
                Err(error) => reason = error.to_string(),
            }
        }
        targets.sort();
        targets.dedup();
        if targets.is_empty() {
            return Err(BootstrapError::Srv {
                domain: domain.to_owned(),
                reason: format!("no records for _{service}{suffix}._tcp: {reason}"),
            });
        }
        Ok(targets)
    }

    /// Resolves a target. Empty if the lookup fails.
    async fn addresses(&self, target: &Target) -> Vec<(IpAddr, u16)> {
        let host = target.host.trim_start_matches('[').trim_end_matches(']');
        if let Ok(address) = host.parse() {
            return vec![(address, target.port)];
        }
        match self.resolver.lookup_ip(host).await {
            Ok(found) => found.iter().map(|address| (address, target.port)).collect(),
            Err(_) => Vec::new(),
        }
    }
}

/// Parses a URL's host and port. Invalid input yields a target that matches nothing.
fn parse_target(url: &str) -> Target {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (host, port) = rest.trim_end_matches('/').rsplit_once(':').unwrap_or((rest, ""));
    Target {
        host: host.to_owned(),
        port: port.parse().unwrap_or(0),
        tls: url.starts_with("https"),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_target;

    #[test]
    fn parses_urls_into_targets() {
        for url in ["http://h.example:2380", "https://10.0.0.1:1", "http://[::1]:2380"] {
            assert_eq!(parse_target(url).url(), url);
        }
        assert_eq!(parse_target("odd").port, 0);
    }
}
