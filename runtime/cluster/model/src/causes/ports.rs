//! Words why a service cannot have a port or an HTTPS route.

use berth_wire::https::HTTPS_LABEL;
use berth_wire::ids::ServiceId;

causes! {
    /// Why a service cannot have a port or an HTTPS route.
    PortCause {
        PortOfService { port: u16, service_name: String, id: ServiceId, usage: PortUsage } => (
            "port '{port}' is already in use by service '{service_name}' ({id}) as {}", usage.as_str()
        ),
        PortOfContainer { port: u16, container: String } => (
            "port '{port}' is already in use by container '{container}'"
        ),
        PortOfLocalContainer { port: u16, host_name: String } => (
            "port '{port}' is already in use by a container on host {host_name}"
        ),
        PortOfHost { port: u16, host_name: String } => (
            "port '{port}' is already in use by host {host_name} as its cluster port"
        ),
        PortOfStore { port: u16 } => ("port '{port}' is already in use by Berth's store"),
        PortOfGrants { port: u16 } => ("port '{port}' is already in use by Berth, while it has a grant"),
        NoFreeIngressPort { first: u16, last: u16 } => ("no ingress port from {first} to {last} is free"),

        PublishesProxyPort { port: u16 } => (
            "{HTTPS_LABEL}: the proxy needs port {port}, so remove it from the service's published ports"
        ),
        ProxyPortOfService { port: u16, service_name: String } => (
            "{HTTPS_LABEL}: port {port} is published by service {service_name}"
        ),
        RouteOfService { route: String, service_name: String } => (
            "{HTTPS_LABEL}: {route} is already routed to service {service_name}"
        ),
        TooManyRoutes { max_names: usize, max_routes: usize } => (
            "{HTTPS_LABEL}: a cluster has at most {max_names} names and {max_routes} routes"
        ),
    }
}

/// How a service occupies a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortUsage {
    Ingress,
    HostPublished,
    Routes,
}

impl PortUsage {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "an ingress port",
            Self::HostPublished => "a host-published port",
            Self::Routes => "the port of its HTTPS routes",
        }
    }
}
