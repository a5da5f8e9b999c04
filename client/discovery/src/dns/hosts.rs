//! Addresses of hosts that are known by a name, as `--advertise-host` may have it: whoever asks for a service wants an address.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_resolver::proto::rr::Name;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long addresses are taken for the same, and that there are none.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// Longest time of a look-up; a client of DNS waits for 5 s as a rule. The name has no address then.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Names whose addresses are kept; with one more all are looked up anew.
const MAX_CACHED_NAMES: usize = 1024;

type Addresses = Arc<[IpAddr]>;

/// What the host's own resolver says of names, its file of hosts included.
#[derive(Debug, Default)]
pub(super) struct HostnameCache {
    entries: Mutex<HashMap<Name, (Instant, Addresses)>>,
    /// A name is looked up once at a time: where the host's resolver asks us for it in turn, that ends here.
    in_flight: Mutex<HashMap<Name, Arc<tokio::sync::Mutex<()>>>>,
}

impl HostnameCache {
    fn entries(&self) -> MutexGuard<'_, HashMap<Name, (Instant, Addresses)>> {
        // The map is changed by whole entries only.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The addresses of now or of some seconds ago; none when they have to be looked up.
    pub(super) fn get(&self, name: &Name) -> Option<Addresses> {
        let entries = self.entries();
        let (since, addresses) = entries.get(name)?;
        (since.elapsed() < CACHE_TTL).then(|| Arc::clone(addresses))
    }

    pub(super) fn put(&self, name: Name, addresses: &[IpAddr]) {
        let mut entries = self.entries();
        if entries.len() >= MAX_CACHED_NAMES {
            entries.clear();
        }
        entries.insert(name, (Instant::now(), addresses.into()));
    }

    /// Without an answer the last one still holds.
    fn keep_previous(&self, name: Name) {
        let old = self
            .entries()
            .get(&name)
            .map(|(_, addresses)| Arc::clone(addresses));
        self.put(name, &old.unwrap_or_default());
    }

    /// Looks all of them up. Afterwards each is known, if only to have no address.
    pub(super) async fn look_up(self: Arc<Self>, names: Vec<Name>) {
        let mut lookups = JoinSet::new();
        for name in names {
            let hosts = Arc::clone(&self);
            lookups.spawn(async move {
                if timeout(LOOKUP_TIMEOUT, hosts.resolve(&name)).await.is_err() {
                    tracing::debug!(%name, "the address of a host was not found in time");
                    hosts.keep_previous(name);
                }
            });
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
        // A name without a dot may be one of the domains that the host searches.
        let text = name.to_ascii();
        let found = lookup_host((text.trim_end_matches('.'), 0)).await;
        match found {
            Ok(found) => {
                let addresses: BTreeSet<IpAddr> = found.map(|address| address.ip().to_canonical()).collect();
                self.put(name.clone(), &addresses.into_iter().collect::<Vec<_>>());
            }
            Err(error) => {
                tracing::debug!(%name, %error, "the address of a host was not found");
                self.keep_previous(name.clone());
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
        // The file of hosts has the first one, and numbers are asked of nobody.
        let names = ["localhost.", "127.0.0.9."].map(|name| Name::from_ascii(name).expect("a name"));
        assert!(names.iter().all(|name| hosts.get(name).is_none()));
        Arc::clone(&hosts).look_up(names.to_vec()).await;
        let found = names.map(|name| hosts.get(&name).expect("its addresses"));
        assert!(found[0].iter().all(IpAddr::is_loopback) && !found[0].is_empty());
        assert_eq!(*found[1], [IpAddr::from([127, 0, 0, 9])]);
    }
}
