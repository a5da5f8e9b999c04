//! `berth exec-watch`: runs a command whenever a key or a service's endpoint list changes.

use std::time::Duration;

use super::StoreSession;
use super::endpoint_filter::EndpointFilter;
use super::watch::{ChangeStream, exec_watch, signal_exit_code};
use crate::args::{ExecWatchArgs, PortFilter};
use crate::plumbing::child::{Child, Signals};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::log_store_problem;
use berth_services::announce::{key_segment_error, services_directory};
use berth_services::endpoints::{EndpointOwners, endpoints_by_service};
use berth_services::follow::{Debounce, DirectoryWatcher, KeyValueMap};

/// Debounce for service changes, so that replacing an instance (a removal and an addition) runs the command only once.
const DEBOUNCE: Debounce = Debounce {
    quiet: Duration::from_millis(50),
    max_delay: Duration::from_secs(1),
};

pub(crate) async fn run(session: &StoreSession, args: ExecWatchArgs) -> Outcome {
    if let Some(service) = args.service.clone() {
        return watch_service(session, &service, args).await;
    }
    let key = args.key.into_string();
    let key = key.map_err(|key| Failure::usage(format!("the key is not UTF-8: {}", key.to_string_lossy())))?;
    let changes = ChangeStream::new(session, &key, args.recursive, args.after_index);
    exec_watch(session, changes, &args.command).await
}

/// Runs the command whenever the address list changes. Changes during a run are coalesced into one more run
/// with the latest list.
async fn watch_service(session: &StoreSession, service: &str, args: ExecWatchArgs) -> Outcome {
    if let Some(reason) = key_segment_error(service) {
        return Err(Failure::usage(format!(
            "{service:?} is not a valid service name: {reason}"
        )));
    }

    let directory = services_directory(&args.prefix);
    let filters = EndpointFilter::all(session.client(), &directory, service, None).await;
    let mut follower = DirectoryWatcher::new(
        session.client(),
        filters.iter().map(EndpointFilter::key).collect(),
        DEBOUNCE,
    )
    .with_logger(log_store_problem);
    let mut signals = Signals::new()?;

    // The address list that the command last got, and the current one. Both are `None` until the first listing.
    let mut delivered = None;
    let mut latest = None;
    let mut running: Option<Child> = None;
    loop {
        if running.is_none() && latest != delivered {
            let addresses = latest.clone().unwrap_or_default();
            let environment = [("BERTH_SERVICE", service.to_owned()), ("BERTH_ADDRESSES", addresses)];
            // With a service, the first positional argument, which is otherwise the key, is the program.
            running = Some(Child::start(&args.key, &args.command, &environment, None)?);
            delivered.clone_from(&latest);
        }

        tokio::select! {
            change = follower.next() => {
                let change = change.map_err(|failures| session.request_failure(failures, false))?;
                // Use the first reading of the name that has any addresses.
                for filter in &filters {
                    let addresses = format_service_addresses(*filter, &change.files, args.port.as_ref()).await;
                    if !latest.insert(addresses).is_empty() {
                        break;
                    }
                }
            }
            ended = wait_for_exit(running.as_ref()) => {
                ended?;
                running = None;
            }
            received = signals.next() => {
                let received = received?;
                if let Some(running) = running {
                    running.forward_signal(received);
                    // Wait for the running command before exiting, so that a restarted `exec-watch` cannot
                    // run a second copy alongside it. A second signal exits immediately.
                    tokio::select! {
                        ended = running.wait_for_exit() => drop(ended),
                        _ = signals.next() => {}
                    }
                }
                return Ok(signal_exit_code(session, received.signal.as_str()));
            }
        }
    }
}

/// Waits for the command to exit, ignoring its status. Fails if it cannot be executed.
async fn wait_for_exit(running: Option<&Child>) -> Result<(), Failure> {
    match running {
        Some(running) => running.wait_for_exit().await.map(drop),
        None => std::future::pending().await,
    }
}

/// The service's addresses, deduplicated and space-separated.
async fn format_service_addresses(
    filter: EndpointFilter<'_>,
    files: &KeyValueMap,
    port: Option<&PortFilter>,
) -> String {
    let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let mut services = endpoints_by_service(filter.directory, files, &EndpointOwners::default());
    let endpoints = services.remove(filter.name.stored).unwrap_or_default();
    // Filtering may need to read metadata from the store; if that fails, keep those of the name itself.
    let matches = filter.matches(endpoints.clone()).await;
    let matches = matches.unwrap_or_else(|_| vec![filter.name.project.is_none(); endpoints.len()]);
    let mut addresses: Vec<&str> = Vec::new();
    for (endpoint, is_match) in endpoints.iter().zip(matches) {
        let fits = port.is_none_or(|port| port.matches(endpoint.port, &endpoint.protocol));
        if is_match && fits && !addresses.contains(&endpoint.address.as_str()) {
            addresses.push(&endpoint.address);
        }
    }
    addresses.join(" ")
}
