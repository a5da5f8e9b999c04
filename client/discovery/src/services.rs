//! A copy of the services in the store that follows it: DNS answers from it, and so can whatever else has to know at once.

mod claims;
mod copy;
mod follow;
mod instances;

pub use claims::{Home, ResidentAt};
pub use copy::{Endpoint, Host, Service, Services, SharedServices, Turns};
pub use follow::{ask_majority, follow, read_once};
pub use instances::Instance;
