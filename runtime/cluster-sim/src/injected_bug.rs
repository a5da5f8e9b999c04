//! Injected bugs that the simulator must detect. They strip conditions from transactions in transit or alter
//! simulated components, so production code needs no hooks.

use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::Transaction;

use crate::network::RequestOrigin;

/// A deliberately injected bug, usually a condition removed from transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// Drops the scheduler's transaction condition on the `scheduler` key.
    Term,
    /// Drops the agent's transaction condition on a container's placement.
    Placement,
    /// Drops the announcer's transaction condition on a container's placement.
    Fence,
    /// Drops the agent's transaction condition on its own lease.
    OwnLease,
    /// Drops the scheduler's transaction conditions on the leases of a move's source and target hosts.
    Leases,
    /// Drops the scheduler's transaction condition on a lost host's registrations.
    Registrations,
    /// Drops every writer's transaction condition on a container's status report.
    Report,
    /// Drops the agent's transaction condition on an eviction.
    Eviction,
    /// Drops the scheduler's transaction condition on a host's operator settings.
    Settings,
    /// The keeper ignores fencing deadlines.
    Keeper,
    /// A host that reacquires its lease trusts cluster state from before the reacquisition.
    LeaseClock,
}

impl InjectedBug {
    /// All injected bugs.
    pub const ALL: [Self; 11] = [
        Self::Term,
        Self::Placement,
        Self::Fence,
        Self::OwnLease,
        Self::Leases,
        Self::Registrations,
        Self::Report,
        Self::Eviction,
        Self::Settings,
        Self::Keeper,
        Self::LeaseClock,
    ];

    pub(crate) fn strip_conditions(self, purpose: &RequestOrigin, transaction: &Transaction) -> Transaction {
        let (is_scheduler, is_agent) = (
            *purpose == RequestOrigin::Scheduler,
            matches!(purpose, RequestOrigin::Agent(_)),
        );
        let mut stripped = transaction.clone();
        stripped.conditions.retain(|condition| {
            let path = condition.key.strip_prefix(DIRECTORY).unwrap_or_default();
            !match self {
                Self::Term => path == "/scheduler",
                Self::Placement => is_agent && path.ends_with("/place"),
                Self::Fence => *purpose == RequestOrigin::Announcer && path.ends_with("/place"),
                Self::OwnLease => is_agent && path.starts_with("/leases/"),
                Self::Leases => is_scheduler && path.starts_with("/leases/"),
                Self::Registrations => is_scheduler && path.starts_with("/registrations/"),
                Self::Report => path.ends_with("/report"),
                Self::Eviction => is_agent && path.starts_with("/evictions/"),
                Self::Settings => path.starts_with("/settings/"),
                Self::Keeper | Self::LeaseClock => false,
            }
        });
        stripped
    }
}
