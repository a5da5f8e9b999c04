//! Waits until the store has a change of the ledger.

use std::time::Duration;

use berth_sdk::{GetOptions, SdkError};
use berth_services::announce::{ports_under_all_names, self_document_key};
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_services::registrations::{Endpoint, Host, Services};
use berth_wire::registration::{Registration, SelfRegisteredPort};
use tokio::time::{sleep, timeout};

use super::{ServicePort, find_caller};
use crate::caller::Caller;
use crate::ledger::Record;
use crate::response::KeysError;

/// A slower write gets 503, and may still take effect.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a successful write waits for this host's service cache.
const CACHE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between reads of a store that lacks what the announcer has reported.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
pub(super) enum Expected<'a> {
    Present(&'a Record),
    Absent,
}

/// Returns the index of the key, or else of the store. The announcer's report is not enough: it may be old, and it
/// also comes if the store rejected the key or the container has moved to another host.
pub(super) async fn wait_for_store(
    caller: &Caller,
    port: ServicePort<'_>,
    expected: Expected<'_>,
) -> Result<u64, KeysError> {
    let mut announced = caller.host.announced.subscribe();
    let confirmed = async {
        loop {
            let own = find_caller(caller, &announced.borrow_and_update());
            if !is_announced(own.as_deref(), port, expected) {
                announced.changed().await.map_err(KeysError::unavailable)?;
            } else if let Some(index) = index_if_stored(caller, own.as_deref(), port, expected).await? {
                return Ok(index);
            } else {
                sleep(RETRY_DELAY).await;
            }
        }
    };
    let confirmed = timeout(CONFIRM_TIMEOUT, confirmed).await;
    confirmed.map_err(|_| KeysError::unavailable("it has not confirmed the registration"))?
}

/// Lets the container's next lookup see its write. This avoids its view, which would then follow the service forever.
pub(super) async fn wait_for_cache(caller: &Caller, port: &SelfRegisteredPort, is_registered: bool) {
    let own = find_caller(caller, &caller.host.announced.borrow());
    let is_expected = is_registered && own.is_some_and(|own| own.is_found());
    let is_own = |found: &Endpoint| {
        found.port == port.address.port()
            && found.protocol == port.protocol
            && (found.host == Host::Address(port.address.ip()) || found.direct == Some(port.address))
    };
    let is_cached = |services: Option<&Services>| {
        let service = services.and_then(|services| services.find(port.service.as_bytes()));
        service.is_some_and(|service| service.endpoints().any(is_own))
    };
    let (cache, mut updates) = (&caller.host.services, caller.host.services.updates());
    let caught_up =
        async { while cache.with_cached_services(is_cached) != is_expected && updates.changed().await.is_ok() {} };
    drop(timeout(CACHE_TIMEOUT, caught_up).await);
}

fn is_announced(own: Option<&Registration>, port: ServicePort<'_>, expected: Expected<'_>) -> bool {
    let found = own.and_then(|own| own.self_registered().find(|found| port.matches(found)));
    match expected {
        Expected::Present(record) if record.is_automatic => own.is_some(),
        Expected::Present(record) => found.as_ref() == Some(&record.port),
        Expected::Absent => found.is_none(),
    }
}

async fn index_if_stored(
    caller: &Caller,
    own: Option<&Registration>,
    port: ServicePort<'_>,
    expected: Expected<'_>,
) -> Result<Option<u64>, KeysError> {
    let key = port.own_key(caller);
    let (Expected::Present(record), Some(own)) = (expected, own) else {
        let (document, index) = read(caller, &self_document_key(&key).unwrap_or(key)).await?;
        // A task may have registered the port under its other name too.
        let remains = own.is_some_and(|own| ports_under_all_names(own).iter().any(|found| port.matches(found)));
        return Ok((remains || document.is_none()).then_some(index));
    };
    // The engine may have registered a published address.
    let is_exposed = own.endpoints.iter().any(|exposed| exposed.port == port.port);
    let address = record.port.address.to_string();
    for key in [key, port.primary_key(caller)] {
        let (value, index) = read(caller, &key).await?;
        // Only a healthy container has a key.
        if !own.is_found() || value.is_some_and(|value| is_exposed || value == address) {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

pub(super) async fn is_stored(caller: &Caller, key: &str) -> Result<bool, KeysError> {
    let found = timeout(CONFIRM_TIMEOUT, read(caller, key)).await;
    Ok(found.map_err(KeysError::unavailable)??.0.is_some())
}

async fn read(caller: &Caller, key: &str) -> Result<(Option<String>, u64), KeysError> {
    let options = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    match caller.host.store.get(key, options).await {
        Ok(found) => Ok((found.event.node.value, found.event.node.modified_index)),
        Err(SdkError::Store {
            code: KEY_NOT_FOUND,
            index,
            ..
        }) => Ok((None, index)),
        Err(error) => Err(error.into()),
    }
}
