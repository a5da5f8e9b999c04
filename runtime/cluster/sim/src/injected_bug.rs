//! Injected bugs that the simulator must detect. They strip conditions from transactions in transit or alter
//! simulated components, so production code needs no hooks.

use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::Transaction;

use crate::network::RequestOrigin;

/// A deliberately injected bug, usually a condition removed from transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// Injected bug: the scheduler writes without checking that it still holds the `scheduler` leadership key.
    Term,
    /// Injected bug: a host's agent writes without checking that the container's host assignment is unchanged.
    Placement,
    /// Injected bug: a host registers a container for service discovery without checking that it is still
    /// assigned to that host.
    Fence,
    /// Injected bug: a host's agent writes without checking that it still holds its host lease.
    OwnLease,
    /// Injected bug: the scheduler moves a container without checking the leases of the source and target hosts.
    Leases,
    /// Injected bug: the scheduler moves containers off a lost host without a transaction condition on that
    /// host's service registrations.
    Registrations,
    /// Injected bug: transactions do not check that the container's reported status is unchanged since it was read.
    Report,
    /// Injected bug: the scheduler writes without checking that a host's operator settings (availability and
    /// labels) are unchanged.
    Settings,
    /// Injected bug: the keeper does not kill containers when their host fails to renew its lease in time.
    Keeper,
    /// Injected bug: after losing and reacquiring its lease, a host still trusts its outdated copy of the
    /// cluster state.
    LeaseClock,
}

impl InjectedBug {
    /// All injected bugs.
    pub const ALL: [Self; 10] = [
        Self::Term,
        Self::Placement,
        Self::Fence,
        Self::OwnLease,
        Self::Leases,
        Self::Registrations,
        Self::Report,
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
                Self::Settings => path.starts_with("/settings/"),
                Self::Keeper | Self::LeaseClock => false,
            }
        });
        stripped
    }
}
