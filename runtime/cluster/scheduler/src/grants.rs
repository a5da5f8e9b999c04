//! Grants: the pinned client certificates with which people use the access ports of every host.

use berth_wire::grants::{DOCKER_PORT, Grant, KEYS_PORT, check_name};
use berth_wire::network::NetworkRejection;
use berth_wire::transaction::Transaction;

use crate::causes::Cause;
use crate::model::services::error;
use crate::model::{Feature, State, TransactionBuilder, keys};
use crate::services::commands::service_on_port;

/// Further grants are rejected, since every host rereads all of them regularly.
const MAX_GRANTS: usize = 256;
/// Further ones of a name are rejected, so that one transaction revokes them all.
const MAX_GRANTS_PER_NAME: usize = 32;
const FINGERPRINT_DIGITS: usize = 64;

/// Adds a grant, and removes the expired ones of its name. `now` is in Unix seconds.
///
/// # Errors
/// 400 if the grant is invalid, and 409 if the cluster's state forbids it.
pub fn add(state: &State, grant: &Grant, now: i64) -> Result<Transaction, NetworkRejection> {
    let Grant { name, fingerprint, .. } = grant;
    let reject = |status, cause: &str| Err(error(status, format!("grant {name:?}: {cause}")));
    if let Err(rule) = check_name(name) {
        return reject(400, &rule);
    }
    if fingerprint.len() != FINGERPRINT_DIGITS || !fingerprint.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f')) {
        return reject(400, "the fingerprint must be a SHA-256 in lower-case hex");
    }
    if grant.expires <= now {
        return reject(400, "it has already expired by this host's clock");
    }
    if state.grants.contains_key(fingerprint) {
        return reject(409, "its certificate already has a grant");
    }
    let same_name = state.grants.values().filter(|other| other.name == *name);
    let (expired, valid): (Vec<_>, Vec<_>) = same_name.partition(|other| other.expires <= now);
    if let Some(role) = valid.iter().map(|other| other.role).find(|role| *role != grant.role) {
        return reject(
            409,
            &Cause::NameHasRole {
                name,
                role: &role.to_string(),
            }
            .to_string(),
        );
    }
    if state.grants.len() - expired.len() >= MAX_GRANTS || valid.len() >= MAX_GRANTS_PER_NAME {
        return reject(
            409,
            &format!("a cluster has at most {MAX_GRANTS} grants, and {MAX_GRANTS_PER_NAME} per name: revoke some"),
        );
    }
    for port in [KEYS_PORT, DOCKER_PORT] {
        if let Some(service) = service_on_port(state, port) {
            return reject(
                409,
                &format!("it needs port {port}, which service {service:?} publishes"),
            );
        }
    }
    let mut writes = TransactionBuilder::default();
    writes.if_missing(keys::ca_rotation());
    writes.if_missing(grant.key());
    writes.set(grant.key(), grant);
    for old in expired {
        writes.delete(old.key());
    }
    let mut transaction = writes.build();
    Feature::Access.require(state, "a grant", &mut transaction)?;
    Ok(transaction)
}

/// Removes all grants of a name.
///
/// # Errors
/// 404 if it has none.
pub fn revoke(state: &State, name: &str) -> Result<Transaction, NetworkRejection> {
    let mut writes = TransactionBuilder::default();
    for grant in state.grants.values().filter(|grant| grant.name == name) {
        writes.delete(grant.key());
    }
    let transaction = writes.build();
    if transaction.writes.is_empty() {
        return Err(error(404, Cause::UnknownGrant { name }));
    }
    Ok(transaction)
}

#[cfg(test)]
mod tests {
    use berth_wire::access::Role;
    use berth_wire::transaction::Write;

    use super::*;

    fn grant(name: &str, role: Role, number: usize, expires: i64) -> Grant {
        Grant {
            name: name.to_owned(),
            role,
            fingerprint: format!("{number:064x}"),
            expires,
        }
    }

    #[test]
    fn expired_grants_give_way_and_valid_ones_do_not() {
        let mut state = State::default();
        for number in 0..MAX_GRANTS {
            let old = grant(&format!("p{number}"), Role::Admin, number, 10);
            state.apply(&old.key(), Some(&serde_json::to_string(&old).unwrap()), 1);
        }
        let reader = grant("p0", Role::ReadOnly, 999, 20);
        let traversal = Grant {
            fingerprint: "../tokens/join".to_owned(),
            ..reader.clone()
        };
        for (new, cause) in [
            (reader.clone(), "has the role admin"),
            (traversal, "SHA-256"),
            (grant("p0", Role::Admin, 999, 20), "at most 256"),
            (grant("p0", Role::Admin, 1, 20), "already has a grant"),
            (grant("p0", Role::Admin, 999, 9), "expired"),
            (grant("../a", Role::Admin, 999, 20), "a name has"),
        ] {
            let message = add(&state, &new, 9).unwrap_err().message;
            assert!(message.contains(cause), "{message}");
        }
        let removal = revoke(&state, "p0").unwrap().writes.remove(0);
        assert!(add(&state, &reader, 10).unwrap().writes.contains(&removal));
    }

    #[test]
    fn a_restore_voids_grants() {
        let old = grant("ops", Role::Admin, 1, 10);
        let backup = [(old.key(), serde_json::to_string(&old).unwrap())].into();
        let writes = crate::writes_after_restore(&backup);
        assert!(matches!(&writes[..], [Write::Delete(write)] if write.key == old.key()));
    }
}
