//! A local cache of service registrations, kept in sync with the store. Used by DNS and other code that
//! cannot wait for a store request.

mod address_choice;
mod cache;
mod claims;
mod follow;
mod instances;
mod journal;
mod lookup;

pub(crate) use address_choice::{ReachableEndpoint, Viewpoint};
pub use cache::{Endpoint, Host, RoundRobinCounters, Service, Services, SharedServiceCache, is_service_name};
pub use claims::{ContainerByAddress, LocalContainers};
pub use follow::{check_quorum, load_earlier_deletions, load_services_once, sync_service_cache};
pub use instances::Instance;
pub use journal::{Deletion, Journal, LastWrite};
pub use lookup::{FoundKey, InstanceInfo, LookupClient, Visibility, is_registration};
