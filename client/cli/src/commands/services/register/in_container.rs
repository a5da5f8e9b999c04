//! `berth register` at a container's keys socket, where the host manages the keys and this process only renews them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use berth_sdk::{DeleteOptions, EtcdClient, SetOptions};
use berth_services::announce::{KeysAtShutdown, services_directory};
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_wire::access::{KEYS_ADDRESS, KEYS_HOST, KEYS_PORT, KEYS_URL, MAX_TTL_SECONDS};
use berth_wire::maps::CollectMap as _;
use berth_wire::registration::Registrations;
use tokio::net::lookup_host;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

/// Two renewals may fail before a key expires.
const RENEWALS_PER_TTL: u32 = 3;
/// With a long TTL too, a failed registration is repeated this soon.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// With `--network host`, the socket's name means an ordinary client port.
pub(super) async fn is_keys_socket(store: &EtcdClient) -> bool {
    let socket = SocketAddr::from((KEYS_ADDRESS, KEYS_PORT));
    let has_url = |url: &str| store.endpoints().any(|endpoint| endpoint.to_string() == url);
    if has_url(KEYS_URL) {
        let addresses = lookup_host((KEYS_HOST, KEYS_PORT)).await;
        return addresses.is_ok_and(|mut addresses| addresses.any(|address| address == socket));
    }
    has_url(&format!("http://{socket}"))
}

/// Keeps the healthy services registered until `stop` fires.
pub(super) async fn run(
    store: EtcdClient,
    prefix: String,
    ttl: u64,
    mut services: watch::Receiver<Registrations>,
    mut stop: oneshot::Receiver<KeysAtShutdown>,
) {
    let ttl = ttl.min(MAX_TTL_SECONDS.into());
    let interval = MAX_RENEWAL_INTERVAL.min(Duration::from_secs(ttl) / RENEWALS_PER_TTL);
    let mut written = BTreeMap::new();
    loop {
        let wanted = wanted_keys(&services_directory(&prefix), &services.borrow_and_update());
        sync(&store, ttl, &mut written, wanted).await;
        tokio::select! {
            _ = &mut stop => return sync(&store, ttl, &mut written, BTreeMap::new()).await,
            Ok(()) = services.changed() => {}
            () = sleep(interval) => {}
        }
    }
}

fn wanted_keys(directory: &str, services: &Registrations) -> BTreeMap<String, String> {
    let mut keys = BTreeMap::new();
    for service in services.iter().filter(|service| service.is_found()) {
        for port in &service.endpoints {
            let key = format!("{directory}/{}/{}-{}", service.name, port.port, port.protocol);
            keys.insert(key, port.address.clone().unwrap_or_default());
        }
    }
    keys
}

async fn sync(store: &EtcdClient, ttl: u64, written: &mut BTreeMap<String, String>, wanted: BTreeMap<String, String>) {
    let mut undeleted = Vec::new();
    for (key, value) in written.iter().filter(|(key, _)| !wanted.contains_key(*key)) {
        if let Err(error) = store.delete(key, &DeleteOptions::default()).await
            && error.store_code() != Some(KEY_NOT_FOUND)
        {
            tracing::warn!(key, error = error.chain(), "cannot deregister");
            undeleted.push((key.clone(), value.clone()));
        }
    }
    let options = SetOptions {
        ttl: Some(ttl),
        ..SetOptions::default()
    };
    for (key, value) in &wanted {
        match store.set(key, value, &options).await {
            Ok(_) if written.contains_key(key) => {}
            Ok(_) => tracing::info!(key, ttl, "registered"),
            Err(error) => tracing::warn!(key, error = error.chain(), "cannot register"),
        }
    }
    *written = wanted.into_iter().chain(undeleted).collect_map();
}
