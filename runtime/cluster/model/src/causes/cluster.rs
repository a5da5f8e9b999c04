//! Words the errors about grants, the cluster's version and limits.

use berth_wire::message::{Fragment, Message};
use berth_wire::{message, remedy};

const MIB: u64 = 1 << 20;

causes! {
    /// Why the cluster as a whole refuses a change.
    ClusterCause {
        // Grants.
        NameHasRole { name: String, role: String } => (
            "the name has the role {role}. Revoke that first: {}", remedy::revoke(name)
        ),
        CertificateHasGrant => ("its certificate already has a grant"),
        TooManyGrants { limit: usize, limit_per_name: usize } => (
            "a cluster has at most {limit} grants, and {limit_per_name} per name: revoke some"
        ),
        AccessPortPublished { port: u16, service_name: String } => (
            "it needs port {port}, which service {service_name:?} publishes"
        ),
        UnknownGrant { name: String } => ("no grant is named {name:?}. List them: {}", remedy::list_grants()),

        // The cluster's version.
        /// `hosts` has the name and release of each host to upgrade, and `lost` the names of those that are lost.
        NeedsUpgrade { release: &'static str, hosts: Vec<String>, lost: Vec<String> } => (
            "a deploy needs every host to run berth {release} or later. Upgrade {}{}",
            hosts.join(", "), removal_advice(lost)
        ),
        JoinerOutdated { release: String, wanted: &'static str } => (
            "this host has berth {release}, which is too old for the cluster: install {wanted}, and join again"
        ),

        // The size of the cluster's state, in bytes.
        StateWouldBeTooLarge { excess: Excess } => ("the cluster's state would take {}", excess),
        StateTooLarge { excess: Excess } => ("the cluster's state takes {}", excess),
        JoinerBudgetTooSmall { needed: u64, budget: u64 } => (
            "the cluster's state needs a --memory-budget of {} MiB, and this host has {} MiB",
            needed.div_ceil(MIB).to_string(), (budget / MIB).to_string()
        ),
    }
}

fn removal_advice(lost: &[String]) -> Option<Message> {
    let removals = Message::join(lost.iter().map(|name| remedy::remove_host(name)), " ");
    (!lost.is_empty()).then(|| message!(". Or remove a host that is gone for good: {}", removals))
}

/// A limit that the cluster's state exceeds. Sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Excess {
    Text {
        size: u64,
        limit: u64,
    },
    /// The limit is the memory budget of `host_name`, divided by `divisor`.
    Memory {
        size: u64,
        limit: u64,
        divisor: u64,
        host_name: String,
    },
}

impl Fragment for Excess {
    fn to_message(&self) -> Message {
        const ADVICE: &str = "remove services, containers, secrets or configs";
        let (Self::Text { size, limit } | Self::Memory { size, limit, .. }) = self;
        let size = size.div_ceil(MIB);
        let limit = limit / MIB;

        match self {
            Self::Text { .. } => message!("{size} MiB as text, and the limit is {limit} MiB: {ADVICE}"),
            Self::Memory { divisor, host_name, .. } => message!(
                "{size} MiB of memory, and the limit is {limit} MiB, 1/{divisor} of the --memory-budget of host \
                 {host_name:?}: raise that, scale down, or {ADVICE}"
            ),
        }
    }
}
