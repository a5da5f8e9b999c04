//! Where the documents stand, below [`DIRECTORY`].
//!
//! | key | holds | written by |
//! |---|---|---|
//! | `hosts/HOST`, `leases/HOST`, `status/HOST` | what a host is, that it is there, what it has | its agent |
//! | `registrations/HOST` | the key of the lease on which its services hang | its announcer |
//! | `restored/HOST` | that its records come from a backup, until it has corrected them | `berth restore`; its agent deletes it |
//! | `settings/HOST`, `strategy` | what an operator has said | any host |
//! | `membership` | the host that joined last; a condition for writes that depend on the list of hosts | the host that admits it |
//! | `scheduler` | which host schedules; its index is the term | that host |
//! | `containers/ID/request`, `order` | what a client asked for; where `rebalance` wants it | the host that was asked |
//! | `containers/ID/place`, `plan` | its host; why, and what it waits for | the scheduler |
//! | `containers/ID/report`, `failure` | which host has the instance, and how that is; why it could not be made | the agent of its place |
//! | `containers/ID/handover` | the progress of a planned move | the agents of both hosts |
//! | `containers/ID/uploads` | files that Compose copied in before the first start | the host that was asked |
//! | `faults/HOST` | images that it cannot fetch, and hosts that it cannot reach | that host |
//! | `evictions/HOST.ID` | an instance that has to go | the scheduler, or the agent that replaces the instance |
//! | `refusals/ID` | why no host got a request, for an hour | the scheduler |
//! | `machines/NAME` | how `berth machine` has set a host up | the host that was asked |
//! | `authority/certificate` | that of the cluster's authority | a host with a member |
//! | `authority/next` | the certificate that is replacing it | the host that was asked |
//! | `removed/HOST` | that members refuse its certificate | the host that removes it |
//! | `names/NAME` | a name that a `rename` is about to give | the host that was asked |

use berth_wire::cluster::DIRECTORY;

/// The key of a document about a host, a name or a rejection.
#[must_use]
pub fn of(kind: &str, id: &str) -> String {
    format!("{DIRECTORY}/{kind}/{id}")
}

/// The key that says which host schedules.
#[must_use]
pub fn scheduler() -> String {
    format!("{DIRECTORY}/scheduler")
}

/// The key that changes whenever a host joins.
#[must_use]
pub fn membership() -> String {
    format!("{DIRECTORY}/membership")
}

/// The key that exists while the cluster's authority is being replaced.
#[must_use]
pub fn next_ca() -> String {
    of("authority", "next")
}

/// The key with the strategy.
#[must_use]
pub fn strategy() -> String {
    format!("{DIRECTORY}/strategy")
}

/// The key of a document about a container.
#[must_use]
pub fn container(id: &str, document: &str) -> String {
    format!("{DIRECTORY}/containers/{id}/{document}")
}

/// The key that tells a host to remove its instance of a container.
#[must_use]
pub fn eviction(host: &str, id: &str) -> String {
    format!("{DIRECTORY}/evictions/{host}.{id}")
}
