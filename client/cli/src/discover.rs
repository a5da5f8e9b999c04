//! DNS SRV discovery of store endpoints for client commands.

use std::net::SocketAddr;

use berth_dns_protocol::SrvDiscovery;
use tokio::runtime::Runtime;

use crate::plumbing::exit::{Failure, STORE_UNREACHABLE};

/// Resolves `_etcd-client._tcp.DOMAIN` and its TLS variant to a comma-separated list of client URLs.
pub(crate) fn resolve_srv_endpoints(
    runtime: &Runtime,
    domain: String,
    dns_server: Option<SocketAddr>,
) -> Result<String, Failure> {
    let discovery = SrvDiscovery {
        domain,
        service_name: None,
        dns_server,
    };
    let urls = runtime.block_on(discovery.lookup_client_urls());
    Ok(urls.map_err(|error| Failure::new(STORE_UNREACHABLE, error))?.join(","))
}
