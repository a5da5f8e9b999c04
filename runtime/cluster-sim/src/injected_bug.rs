//! Planted faults: conditions that are taken out of transactions on their way, and models that lie, so that the product needs no hook.

use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::Transaction;

use crate::network::RequestOrigin;

/// The conditions that are removed from transactions, or another planted fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// The scheduler's, on the key `scheduler`.
    Term,
    /// An agent's, on the place of a container.
    Placement,
    /// An announcer's, on the place of a container.
    Fence,
    /// An agent's, on its lease.
    OwnLease,
    /// The scheduler's, on the leases of the hosts that a container leaves and goes to.
    Leases,
    /// The scheduler's, on the registrations of a lost host.
    Registrations,
    /// Everybody's, on the report of a container.
    Report,
    /// An agent's, on an eviction.
    Eviction,
    /// The scheduler's, on what an operator has said about a host.
    Settings,
    /// The keeper kills no container at its deadline.
    Keeper,
    /// A host that takes its lease again believes a state from before that.
    LeaseClock,
}

impl InjectedBug {
    /// All of them.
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
