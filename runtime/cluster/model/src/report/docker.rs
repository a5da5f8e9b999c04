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
pub(super) use jobs::job_failure;
pub(crate) use progress::{active_hosts, failure_message, no_host_message};
pub use services::{list_services, service_document};
pub(super) use task_status::{error_message, last_change, node_id, shown_state};
pub use tasks::{find_task, list_tasks, poll_delay, task_document};
