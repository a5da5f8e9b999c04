//! Key layouts for registering container addresses.

/// A key layout for registrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryLayout {
    /// One key per port, `PREFIX/NAME/PORT-PROTOCOL`, with the value `ip:port`.
    Plain,
    /// One JSON value per port under `PREFIX/_json`, with its address, name, tags and attributes.
    Json,
    /// SkyDNS and CoreDNS records for the domain skydns.local.
    Skydns,
    /// Registrator-compatible keys.
    Registrator,
    /// Keys for Traefik: backends and frontends for version 1, services and routers for versions 2 and 3.
    Traefik,
    /// One v3 key per port, `PREFIX/NAME/ID-PORT-PROTOCOL`, with the value `ip:port`.
    V3,
}
