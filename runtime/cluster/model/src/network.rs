//! The cluster network's decisions: who owns which address, and what each host must configure.
//!
//! ```text
//!   setting, host numbers, overlays, claims ──► store ──► desired ──► the engine
//!                          ▲                                 ▲
//!                          └──── reachable ─── Prober ───────┘ down, MTU
//! ```
//!
//! Two guard keys let a write depend on a whole directory: `network` changes with the set of overlays and with each
//! new host number, and `network-claims/ID` with each new claim. A view may show half a transaction, so the guard is
//! always written last.

mod address_tables;
mod changes;
mod claims;
mod cleanup;
mod confinement;
mod host_network;
mod hosts;
mod links;
mod local_part;
mod mtu_search;
mod overlay_request;
mod overlays;
mod probe_alarm;
mod probe_pace;
mod prober;
mod service_names;
mod service_part;
mod service_tables;
mod setting;

pub use crate::schema::network::{
    Attachments, Balancer, BalancerTask, Claim, HttpsEndpoint, NetworkState, TunnelDocument,
};
pub use address_tables::{AddressTables, desired};
pub(crate) use claims::claim_virtual_address;
pub use claims::{affects_claims, claim, claim_avoiding, is_settled, reconcile_claims};
pub(crate) use cleanup::{correct_restored_claims, delete_orphans};
pub(crate) use host_network::{isolated_hosts, usable_tunnels};
pub use host_network::{keep_used_overlays, max_mtu, stale_overlays};
pub use overlays::{check_overlays_allowed, create_overlay, is_being_released, is_reported_as_used, remove_overlay};
pub use prober::Prober;
pub use service_names::ambiguous_names;
pub use service_part::https_endpoints;
pub use setting::{RANGE_PREFIX_LENGTHS, change_setting, publish_tunnel};

/// All offsets below `count`, starting at the FNV-1a hash of `id`. Concurrent allocations thus rarely collide, and
/// what was just freed, which stale views still show, is rarely reused.
fn offsets_from_hash(id: &str, count: u32) -> impl Iterator<Item = u32> + use<> {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let start = id.bytes().fold(0x811c_9dc5, step) % count.max(1);
    (start..count).chain(0..start)
}
