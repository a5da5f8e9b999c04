//! Keeps removals and prunes away from what services own. Every socket's requests pass through here.

use super::EngineHandle;
use crate::model::error::Failure;
use crate::model::ownership::{Owner, Owners};

impl EngineHandle {
    /// See [`crate::PruneHooks::owners`].
    pub async fn owners(&self, confirms: bool) -> Owners {
        let lookup = self.actions.shared.gate.as_ref().and_then(|gate| gate.owners(confirms));
        match lookup {
            Some(owners) => owners.await,
            None => Box::new(|_: &str| None),
        }
    }

    /// Fails while a container runs without a record, since it may use any volume or image.
    pub(super) async fn require_known_users(&self) -> Result<(), Failure> {
        match self.running_orphan().await {
            Some(container) => Err(Failure::RemovalBesideOrphan { container }),
            None => Ok(()),
        }
    }
}

/// Checks a removal by name against the owner that it must respect.
pub(super) fn check_removal(kind: &'static str, name: &str, owner: Option<Owner>) -> Result<(), Failure> {
    let name = name.to_owned();
    match owner {
        Some(Owner::Protected(message)) => Err(Failure::VolumeProtected(message)),
        Some(Owner::Service(service)) => Err(Failure::Owned { kind, name, service }),
        Some(Owner::Unknown) => Err(Failure::OwnerUnknown { kind, name }),
        Some(Owner::FormerCluster) | None => Ok(()),
    }
}

/// The candidates of a prune that have no owner. Fails if that is unknown for one.
pub(super) fn unowned<T>(
    kind: &'static str,
    candidates: Vec<T>,
    owners: &Owners,
    key: fn(&T) -> &str,
) -> Result<Vec<T>, Failure> {
    let mut unowned = Vec::new();
    for candidate in candidates {
        match owners(key(&candidate)) {
            None => unowned.push(candidate),
            Some(Owner::Protected(_) | Owner::Service(_) | Owner::FormerCluster) => {}
            Some(Owner::Unknown) => {
                let name = key(&candidate).to_owned();
                return Err(Failure::PruneUnconfirmed { kind, name });
            }
        }
    }
    Ok(unowned)
}
