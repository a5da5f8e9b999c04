//! The ways to write where containers are.

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryLayout {
    /// `PREFIX/NAME/PORT-PROTOCOL` with `ip:port`.
    Plain,
    /// The same with names, tags and attributes, as JSON documents below `PREFIX/_json`.
    Json,
    /// Records of SkyDNS and CoreDNS for the domain skydns.local.
    Skydns,
    /// The keys of registrator.
    Registrator,
    /// Backends and frontends of traefik 1, services and routers of traefik 2 and 3.
    Traefik,
}
