//! Key layouts for registering container addresses.

/// A key layout for registrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryLayout {
    /// `PREFIX/NAME/PORT-PROTOCOL` with `ip:port`.
    Plain,
    /// Addresses with names, tags and attributes, as JSON documents under `PREFIX/_json`.
    Json,
    /// SkyDNS and CoreDNS records for the domain skydns.local.
    Skydns,
    /// Registrator-compatible keys.
    Registrator,
    /// Backends and frontends of traefik 1, services and routers of traefik 2 and 3.
    Traefik,
}
