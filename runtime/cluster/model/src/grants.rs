//! Grants: the pinned client certificates with which people use the access ports of every host.

use berth_wire::access::Role;
use berth_wire::grants::{
    DOCKER_PORT, Grant, GrantScope, KEYS_PORT, check_https_name, check_name, check_project, parse_ports,
};
use berth_wire::transaction::Transaction;

use crate::causes::ClusterCause;
use crate::schema::{CommandError, State, TransactionBuilder, keys, version};
use crate::services::commands::service_on_port;

/// Further grants are rejected, since every host rereads all of them regularly.
const MAX_GRANTS: usize = 256;
/// Further ones of a name are rejected, so that one transaction revokes them all.
const MAX_GRANTS_PER_NAME: usize = 32;
/// Each request carries its grant's lists. A grant with longer ones is rejected.
const MAX_SCOPE_BYTES: usize = 4 << 10;
/// The same for the lists of all grants, which one message takes to the front.
const MAX_SCOPE_BYTES_OF_ALL: usize = 128 << 10;
const FINGERPRINT_DIGITS: usize = 64;

/// Adds a grant, and removes the expired ones of its name. `now` is in Unix seconds.
///
/// # Errors
/// If the grant is invalid, or conflicts with the cluster's state.
pub fn add(state: &State, grant: &Grant, now: i64) -> Result<Transaction, CommandError> {
    let name = &grant.name;
    let in_context = |error: CommandError| error.context(format!("grant {name:?}"));
    check_valid(grant, now).map_err(in_context)?;

    let same_name = state.grants.values().filter(|other| other.name == *name);
    let (expired, valid): (Vec<&Grant>, Vec<&Grant>) =
        same_name.map(|other| &**other).partition(|other| other.expires <= now);
    if let Some(conflict) = find_conflict(state, grant, &valid, expired.len()) {
        return Err(in_context(CommandError::conflict(conflict)));
    }

    let mut writes = TransactionBuilder::default();
    if !grant.scope.projects.is_empty() {
        check_space(state, &grant.scope).map_err(in_context)?;
        // An earlier release would take it for a grant of the whole cluster.
        version::require(state, &mut writes).map_err(in_context)?;
    }
    writes.if_missing(keys::ca_rotation());
    writes.if_missing(grant.key());
    writes.set(grant.key(), grant);
    for old in expired {
        writes.delete(old.key());
    }

    Ok(writes.build())
}

fn check_valid(grant: &Grant, now: i64) -> Result<(), CommandError> {
    check_name(&grant.name).map_err(CommandError::invalid)?;

    let is_hex = grant
        .fingerprint
        .chars()
        .all(|digit| matches!(digit, '0'..='9' | 'a'..='f'));
    if grant.fingerprint.len() != FINGERPRINT_DIGITS || !is_hex {
        return Err(CommandError::invalid(
            "the fingerprint must be a SHA-256 in lower-case hex",
        ));
    }
    if grant.expires <= now {
        return Err(CommandError::invalid("it has already expired by this host's clock"));
    }
    check_scope(grant.role, &grant.scope).map_err(CommandError::invalid)
}

fn check_scope(role: Role, scope: &GrantScope) -> Result<(), String> {
    let GrantScope {
        projects,
        https,
        publish,
    } = scope;
    match role {
        Role::Admin if !projects.is_empty() => Err("an admin has all projects: leave out --project"),
        Role::Deployer if projects.is_empty() => Err("a deployer needs at least one --project"),
        Role::Admin | Role::ReadOnly if !https.is_empty() || !publish.is_empty() => {
            Err("--https and --publish are only for the role deployer")
        }
        Role::Admin | Role::Deployer | Role::ReadOnly => Ok(()),
    }?;

    projects.0.iter().try_for_each(|project| check_project(project))?;
    https.iter().try_for_each(|name| check_https_name(name))?;
    publish.iter().try_for_each(|ports| parse_ports(ports).map(drop))
}

fn check_space(state: &State, scope: &GrantScope) -> Result<(), CommandError> {
    let size = |scope: &GrantScope| serde_json::to_vec(scope).map_or(0, |text| text.len());
    let used: usize = state.grants.values().map(|grant| size(&grant.scope)).sum();
    if size(scope) > MAX_SCOPE_BYTES || used + size(scope) > MAX_SCOPE_BYTES_OF_ALL {
        return Err(CommandError::invalid(format!(
            "a grant's lists may have {MAX_SCOPE_BYTES} bytes, and those of all grants {MAX_SCOPE_BYTES_OF_ALL}. Use \
             patterns such as pr-*"
        )));
    }
    Ok(())
}

/// Why the cluster cannot take `grant`. Of the grants with the same name, the `valid` ones stay, and `expired_count`
/// others are removed.
fn find_conflict(state: &State, grant: &Grant, valid: &[&Grant], expired_count: usize) -> Option<ClusterCause> {
    if state.grants.contains_key(&grant.fingerprint) {
        return Some(ClusterCause::CertificateHasGrant);
    }
    if let Some(other) = valid
        .iter()
        .find(|other| other.role != grant.role || other.scope != grant.scope)
    {
        return Some(ClusterCause::NameHasRole {
            name: grant.name.clone(),
            role: match &other.scope.projects {
                projects if projects.is_empty() => other.role.to_string(),
                projects => format!("{} for {projects}, with its own lists", other.role),
            },
        });
    }
    if state.grants.len() - expired_count >= MAX_GRANTS || valid.len() >= MAX_GRANTS_PER_NAME {
        return Some(ClusterCause::TooManyGrants {
            limit: MAX_GRANTS,
            limit_per_name: MAX_GRANTS_PER_NAME,
        });
    }

    [KEYS_PORT, DOCKER_PORT].into_iter().find_map(|port| {
        let service_name = service_on_port(state, port)?.to_owned();
        Some(ClusterCause::AccessPortPublished { port, service_name })
    })
}

/// Removes all grants of a name.
///
/// # Errors
/// If it has none.
pub fn revoke(state: &State, name: &str) -> Result<Transaction, CommandError> {
    let mut writes = TransactionBuilder::default();
    for grant in state.grants.values().filter(|grant| grant.name == name) {
        writes.delete(grant.key());
    }
    let transaction = writes.build();
    if transaction.writes.is_empty() {
        return Err(CommandError::not_found(ClusterCause::UnknownGrant {
            name: name.to_owned(),
        }));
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
            scope: GrantScope::default(),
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
            let message = add(&state, &new, 9).unwrap_err().to_string();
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
