//! Resolves and caches hostnames, which `--advertise-host` can put in registrations, because DNS clients need
//! IP addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_futures::boxed;
use hickory_resolver::proto::rr::Name;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long positive and negative lookup results are cached.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// Timeout for a hostname lookup; DNS clients usually wait 5 s. A timeout counts as a failed lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of cached hostnames. The cache is cleared when it is full.
const MAX_CACHED_NAMES: usize = 1024;

type Addresses = Arc<[IpAddr]>;

/// Cache of lookups through the system resolver, including `/etc/hosts`.
#[derive(Debug, Default)]
pub(crate) struct HostnameCache {
    entries: Mutex<HashMap<Name, (Instant, Addresses)>>,
    /// One lookup per name at a time. This breaks the loop if the system resolver forwards the query back to
    /// this server.
    in_flight: Mutex<HashMap<Name, Arc<tokio::sync::Mutex<()>>>>,
}

impl HostnameCache {
    fn entries(&self) -> MutexGuard<'_, HashMap<Name, (Instant, Addresses)>> {
        // Lock poisoning is harmless: every update replaces whole entries.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cached addresses; `None` if missing or expired.
    pub(crate) fn get(&self, name: &Name) -> Option<Addresses> {
        let entries = self.entries();
        let (since, addresses) = entries.get(name)?;
        (since.elapsed() < CACHE_TTL).then(|| Arc::clone(addresses))
    }

    pub(crate) fn put(&self, name: Name, addresses: &[IpAddr]) {
        let mut entries = self.entries();
        if entries.len() >= MAX_CACHED_NAMES {
            entries.clear();
        }
        entries.insert(name, (Instant::now(), addresses.into()));
    }

    /// After a failed lookup, keeps the hostname's previously cached addresses for another TTL.
    fn extend_cached_entry(&self, name: Name) {
        let old = self.entries().get(&name).map(|(_, addresses)| Arc::clone(addresses));
        self.put(name, &old.unwrap_or_default());
    }

    /// Resolves all names. Afterwards each has a cache entry, possibly with no addresses.
    pub(crate) async fn look_up(self: Arc<Self>, names: Vec<Name>) {
        let mut lookups = JoinSet::new();
        for name in names {
            let hosts = Arc::clone(&self);
            lookups.spawn(boxed(async move {
                if timeout(LOOKUP_TIMEOUT, hosts.resolve(&name)).await.is_err() {
                    tracing::debug!(%name, "hostname lookup timed out");
                    hosts.extend_cached_entry(name);
                }
            }));
        }
        lookups.join_all().await;
    }

    async fn resolve(&self, name: &Name) {
        let lock = {
            let mut in_flight = self.in_flight.lock().unwrap_or_else(PoisonError::into_inner);
            in_flight.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(in_flight.entry(name.clone()).or_default())
        };
        let _guard = lock.lock().await;
        if self.get(name).is_some() {
            return;
        }
        // Strip the trailing dot so that the resolver's search domains apply.
        let text = name.to_ascii();
        let found = lookup_host((text.trim_end_matches('.'), 0)).await;
        match found {
            Ok(found) => {
                let addresses: BTreeSet<IpAddr> = found.map(|address| address.ip().to_canonical()).collect();
                self.put(name.clone(), &addresses.into_iter().collect::<Vec<_>>());
            }
            Err(error) => {
                tracing::debug!(%name, %error, "hostname lookup failed");
                self.extend_cached_entry(name.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lookup_caches_every_name() {
        let hosts = Arc::new(HostnameCache::default());
        // Neither name needs DNS: the first is in `/etc/hosts` and the second is an IP literal.
        let names = ["localhost.", "127.0.0.9."].map(|name| Name::from_ascii(name).expect("a name"));
        assert!(names.iter().all(|name| hosts.get(name).is_none()));
        Arc::clone(&hosts).look_up(names.to_vec()).await;
        let found = names.map(|name| hosts.get(&name).expect("its addresses"));
        assert!(found[0].iter().all(IpAddr::is_loopback) && !found[0].is_empty());
        assert_eq!(*found[1], [IpAddr::from([127, 0, 0, 9])]);
    }
}
