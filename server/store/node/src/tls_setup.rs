//! Loads and validates a node's TLS configuration before any port is bound.

use crate::config::NodeConfig;
use crate::disk::Disk;
use crate::tls::{NodeTls, Port, Setting, Tls, TlsError, TlsSettings, validate_settings};
use std::sync::Arc;

/// The loaded TLS state of the client and peer ports.
#[derive(Debug)]
pub(crate) struct PortTls {
    pub(crate) clients: Option<Arc<Tls>>,
    pub(crate) peers: Option<Arc<Tls>>,
}

/// Validates the settings and loads all files. Runs before any port is bound.
pub(crate) fn load(config: &NodeConfig) -> Result<PortTls, TlsError> {
    let NodeTls {
        client_listen,
        client,
        peer_listen,
        peer,
    } = &config.tls;
    let metrics_use_tls = config.metrics_listen.iter().any(|(_, over_tls)| *over_tls);
    validate_settings(Port::Clients, client, !client_listen.is_empty() || metrics_use_tls)?;
    validate_settings(Port::Peers, peer, *peer_listen)?;
    check_peer_url_schemes(config)?;
    warn_unused_protocol(client, peer);
    for url in &config.advertise_client_urls {
        if config.client_listen.is_empty() && url.starts_with("http://") {
            tracing::warn!(url, "the advertised client URL is http, but all listeners use https");
        }
    }
    let open = |port, settings: &TlsSettings| match settings.cert {
        Some(_) => Tls::open(port, settings.clone()).map(|tls| Some(Arc::new(tls))),
        None => Ok(None),
    };
    Ok(PortTls {
        clients: open(Port::Clients, client)?,
        peers: open(Port::Peers, peer)?,
    })
}

/// Warns about version and cipher suite settings that have no effect.
fn warn_unused_protocol(client: &TlsSettings, peer: &TlsSettings) {
    if !client.protocol.is_default() && client.cert.is_none() && peer.cert.is_none() {
        tracing::warn!(
            "--cipher-suites, --tls-min-version and --tls-max-version have no effect: no listener uses https"
        );
    }
    for name in client.protocol.ignored_suites() {
        tracing::warn!(name, "--cipher-suites: ignoring an insecure cipher suite");
    }
}

/// Rejects initial cluster URLs whose scheme does not match this member's TLS settings. Skipped if the data
/// directory already holds a member.
fn check_peer_url_schemes(config: &NodeConfig) -> Result<(), TlsError> {
    if Disk::has_member(&config.data_dir) {
        return Ok(());
    }
    let members = config.initial_cluster.iter().flat_map(|initial| &initial.members);
    for member in members {
        let own = member.name == config.name;
        for url in &member.peer_urls {
            let secure = url.starts_with("https://");
            if own && !config.peer_listen.is_empty() && secure != config.tls.peer_listen {
                return Err(TlsError::SchemeMismatch { url: url.clone() });
            }
            if secure && config.tls.peer.cert.is_none() {
                return Err(TlsError::PeerRequiresTls {
                    url: url.clone(),
                    flag: Port::Peers.flag(Setting::Cert),
                });
            }
        }
    }
    Ok(())
}
