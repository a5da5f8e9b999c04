//! A local cache of service registrations, kept in sync with the store. Used by DNS and other code that
//! cannot wait for a store request.

mod cache;
mod claims;
mod follow;
mod instances;

pub use cache::{Endpoint, Host, RoundRobinCounters, Service, Services, SharedServiceCache};
pub use claims::{ContainerByAddress, LocalContainers};
pub use follow::{check_quorum, load_services_once, sync_service_cache};
pub use instances::Instance;
