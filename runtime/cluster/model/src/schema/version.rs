//! The cluster's one version number ([why](../../../../../docs/adr/0049-one-version.md)).
//!
//! A command that needs today's version raises it, once every host supports it. From then on a lower release neither
//! joins nor starts. Nothing else asks which release a host has.

use berth_upgrade::cluster::{FIRST_RELEASE_OF_VERSION, FIRST_VERSION, GUARD_KEYS, VERSION, supports};
use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::transaction::{Condition, Transaction};

use crate::causes::ClusterCause;
use crate::schema::{CommandError, Scope, State, TransactionBuilder, keys};

/// The version of the cluster.
#[must_use]
pub fn current(state: &State) -> u32 {
    state.cluster_version.as_deref().copied().unwrap_or(FIRST_VERSION)
}

/// The transaction that stores the first version; `None` if the cluster has one.
#[must_use]
pub fn begin(state: &State) -> Option<Transaction> {
    if state.cluster_version.is_some() {
        return None;
    }

    let mut writes = TransactionBuilder::default();
    writes.if_missing(keys::version()).set(keys::version(), &FIRST_VERSION);
    for name in GUARD_KEYS {
        writes.set(format!("{DIRECTORY}/{name}"), &true);
    }
    Some(writes.build())
}

/// Makes `writes` raise the cluster to today's version, unless it has that. They then fail if a host has joined.
///
/// # Errors
/// A conflict that names the hosts to upgrade first, or a host's unreadable document.
pub(crate) fn require(state: &State, writes: &mut TransactionBuilder) -> Result<(), CommandError> {
    if current(state) >= VERSION {
        return Ok(());
    }

    // A record that cannot be read may be that of any release.
    state.require_readable(Scope::Members)?;

    let (mut hosts, mut lost) = (Vec::new(), Vec::new());
    for (id, host) in state.hosts.iter().filter(|(_, host)| !supports(&host.version, VERSION)) {
        hosts.push(format!("{} ({})", host.name, host.version));
        lost.extend(state.is_host_lost(id).then(|| host.name.clone()));
    }
    if !hosts.is_empty() {
        hosts.sort_unstable();
        lost.sort_unstable();
        let release = FIRST_RELEASE_OF_VERSION;
        return Err(CommandError::conflict(ClusterCause::NeedsUpgrade {
            release,
            hosts,
            lost,
        }));
    }

    writes
        .if_key_unchanged(keys::membership(), state.network.membership.as_ref())
        .replace(keys::version(), state.cluster_version.as_ref(), Some(&VERSION));
    Ok(())
}

/// Checks that a deploy would get the version that it needs.
///
/// # Errors
/// The conflict with which that deploy would be refused.
pub fn check_deploy(state: &State) -> Result<(), CommandError> {
    require(state, &mut TransactionBuilder::default())
}

/// Whether the host's release is too low for the cluster.
pub(crate) fn is_outdated(state: &State, host: &HostDocument) -> bool {
    !supports(&host.version, current(state))
}

/// The conditions for admitting a host. They fail if the version changes meanwhile.
///
/// # Errors
/// The request is invalid if the host's release is too low for the cluster.
pub fn admission_conditions(state: &State, joining: &HostDocument) -> Result<Vec<Condition>, CommandError> {
    if is_outdated(state, joining) {
        return Err(CommandError::invalid(ClusterCause::JoinerOutdated {
            release: joining.version.clone(),
            wanted: env!("CARGO_PKG_VERSION"),
        }));
    }

    let mut conditions = TransactionBuilder::default();
    conditions.if_key_unchanged(keys::version(), state.cluster_version.as_ref());
    Ok(conditions.build().conditions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::guard::tests::Store;

    fn host(name: &str, release: &str) -> HostDocument {
        HostDocument {
            name: name.to_owned(),
            version: release.to_owned(),
            ..HostDocument::default()
        }
    }

    fn raise(store: &Store) -> Result<Transaction, CommandError> {
        let mut writes = TransactionBuilder::default();
        require(&store.state, &mut writes).map(|()| writes.build())
    }

    fn admit(store: &Store, release: &str) -> Result<Transaction, CommandError> {
        let conditions = admission_conditions(&store.state, &host("new", release))?;
        let writes = Vec::new();
        Ok(Transaction { conditions, writes })
    }

    #[test]
    fn the_first_version_is_stored_once() {
        let mut store = Store::default();
        let first = begin(&store.state).unwrap();

        assert!(store.write(&first));

        assert!(!store.write(&first) && begin(&store.state).is_none());
        assert_eq!(current(&store.state), FIRST_VERSION);
    }

    #[test]
    fn the_version_rises_only_after_the_last_host() {
        let mut store = Store::default();
        for (name, release) in [("a", "0.5.0"), ("b", "0.4.0"), ("c", "0.4.0")] {
            store.put(&format!("hosts/{name}"), &host(name, release));
        }
        store.put("leases/b", &1);
        assert_eq!(
            raise(&store).unwrap_err().to_string(),
            "a deploy needs every host to run berth 0.5.0 or later. Upgrade b (0.4.0), c (0.4.0). \
             Or remove a host that is gone for good: `berth hosts rm c`"
        );

        store.put("hosts/b", &host("b", "0.5.0"));
        store.delete("hosts/c");
        store.put("hosts/c", &"unreadable");
        assert!(raise(&store).is_err());

        store.delete("hosts/c");
        assert!(store.write(&raise(&store).unwrap()));
        assert_eq!(current(&store.state), VERSION);

        // A restore can bring back a host's earlier record.
        store.put("hosts/b", &host("b", "0.4.0"));
        assert_eq!(raise(&store), Ok(Transaction::default()));
    }

    #[test]
    fn a_rise_and_the_join_of_a_lower_release_exclude_each_other() {
        let mut store = Store::default();
        assert!(admit(&store, "0.3.0").is_err());

        let overtaken = raise(&store).unwrap();
        store.put("membership", &"a");
        assert!(!store.write(&overtaken));

        let join = admit(&store, "0.4.0").unwrap();
        assert!(store.write(&raise(&store).unwrap()));
        assert!(!store.write(&join));

        let error = admit(&store, "0.4.0").unwrap_err().to_string();
        assert!(error.starts_with("this host has berth 0.4.0"), "{error}");
        assert!(store.write(&admit(&store, "0.5.0").unwrap()));
    }
}
