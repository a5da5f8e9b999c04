//! A local cache of service registrations, kept in sync with the store. Used by DNS and other code that
//! cannot wait for a store request.

mod cache;
mod claims;
mod follow;
mod instances;
mod journal;
mod listing;
mod of_projects;
mod own_state;
mod private_attributes;

pub use cache::{Endpoint, Host, RoundRobinCounters, Service, Services, SharedServiceCache, is_service_name};
pub use claims::LocalContainers;
pub use follow::{
    ServiceSource, check_quorum, load_earlier_deletions, load_instances_once, load_services_once, sync_service_cache,
};
pub(crate) use instances::Instance;
pub use instances::InstanceInfo;
pub use journal::{Deletion, Journal, LastWrite};
pub use listing::is_registration;
pub use of_projects::ProjectRegistrations;
pub use own_state::listing_of;
