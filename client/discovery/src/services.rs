//! A copy of the services in the store that follows it: DNS answers from it, and so can whatever else has to know at once.

mod cache;
mod claims;
mod follow;
mod instances;

pub use cache::{Endpoint, Host, RoundRobinCounters, Service, Services, SharedServices};
pub use claims::{ContainerByAddress, LocalContainers};
pub use follow::{check_quorum, follow, read_once};
pub use instances::Instance;
