//! Shows services and tasks as the documents of Docker's API.

mod endpoint;
mod filters;
mod jobs;
mod progress;
mod services;
mod task_status;
mod tasks;
#[cfg(test)]
pub(super) mod tests;

pub(super) use endpoint::published_ports;
pub use filters::Filters;
pub use services::{list_services, list_services_of, service_document};
pub use tasks::{find_task, list_tasks, poll_delay, task_document};
