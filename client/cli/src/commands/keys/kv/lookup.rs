//! `berth lookup`: prints a service's addresses, from the keys that engines register under `PREFIX/NAME`.

use std::convert::Infallible;
use std::time::Duration;

use berth_sdk::{Endpoint, KeysCall, SdkError};
use berth_wire::grants::KEYS_PORT;
use berth_wire::message;
use serde::Serialize;

use super::StoreSession;
use super::endpoint_filter::EndpointFilter;
use super::watch::signal_exit_code;
use crate::args::{LookupArgs, PortFilter};
use crate::commands::remedies;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::terminal::{StopSignals, log_store_problem, print_diagnostic, print_raw};
use berth_services::announce::{key_segment_error, parse_endpoint_key, services_directory};
use berth_services::endpoints;
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_services::follow::{Debounce, DirectoryWatcher, KeyValueMap, StoreBackoff};

/// Disables debouncing, so that every change to the endpoint list is printed.
const NO_DEBOUNCE: Debounce = Debounce {
    quiet: Duration::ZERO,
    max_delay: Duration::ZERO,
};

/// One registered port of a running container. The instance stored under the key `PORT-PROTOCOL` sorts before
/// additional instances, stored under `PORT-PROTOCOL.ID`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct LookupEndpoint {
    /// The port inside the container.
    port: u16,
    protocol: String,
    /// The short container ID from a `PORT-PROTOCOL.ID` key; `None` if the key has no ID suffix.
    container: Option<String>,
    /// The endpoint's address, as `ip:port`.
    address: String,
}

/// The parameters of `berth lookup`: which service endpoints to find and how to print them.
struct LookupQuery<'a> {
    session: &'a StoreSession,
    filters: Vec<EndpointFilter<'a>>,
    port: Option<PortFilter>,
    format: Option<OutputTemplate>,
}

/// Prints a service's addresses once, or with `--watch` on every change. Without `--watch`, fails if there are none.
pub(crate) async fn lookup(session: &StoreSession, args: LookupArgs) -> Outcome {
    let LookupArgs { service, port, .. } = &args;
    if let Some(reason) = key_segment_error(service) {
        return Err(Failure::usage(format!(
            "{service:?} is not a valid service name: {reason}"
        )));
    }

    let services = services_directory(&args.prefix);
    let query = LookupQuery {
        session,
        filters: EndpointFilter::all(session.client(), &services, service, args.tag.as_deref()).await,
        port: port.clone(),
        format: args.template.as_deref().map(OutputTemplate::new).transpose()?,
    };

    if args.watch {
        let mut stop_signals = StopSignals::new()?;
        return tokio::select! {
            never = query.follow() => match never? {},
            signal = stop_signals.next() => Ok(signal_exit_code(session, signal)),
        };
    }

    let keys = query.fetch_keys().await?;
    let is_registered = !query.parse_endpoints(&query.filters[0], &keys).is_empty() && args.tag.is_none();
    let endpoints = query.select(&keys).await.map_err(exit::store_failure)?;
    if endpoints.is_empty() {
        let tag = args
            .tag
            .as_ref()
            .map(|tag| format!(" with the tag {tag:?}"))
            .unwrap_or_default();
        let port = port
            .as_ref()
            .map(|port| format!(" with port {port}"))
            .unwrap_or_default();
        let state = if is_registered {
            "reached from here"
        } else {
            "registered"
        };
        return Err(Failure::usage(message!(
            "no running container{tag}{port} is {state} as {service:?}. See why: {}",
            remedies::why(service)
        )));
    }

    print_raw(&query.render(&endpoints)?)?;
    query.warn_without_route(&endpoints).await;
    Ok(0)
}

impl LookupQuery<'_> {
    async fn fetch_keys(&self) -> Result<KeyValueMap, Failure> {
        let mut keys = KeyValueMap::new();
        for filter in &self.filters {
            let nodes = match self
                .session
                .send(&KeysCall::get(&filter.key(), false, true, false))
                .await
            {
                Ok(response) => response.event.node.nodes,
                Err(failure) if is_key_not_found(&failure) => Vec::new(),
                Err(failure) => return Err(failure),
            };
            keys.extend(nodes.into_iter().filter_map(|node| Some((node.key, node.value?))));
        }
        Ok(keys)
    }

    /// The endpoints of the first reading of the name that has any.
    async fn select(&self, keys: &KeyValueMap) -> Result<Vec<LookupEndpoint>, SdkError> {
        for filter in &self.filters {
            let endpoints = apply_filter(filter, self.parse_endpoints(filter, keys)).await?;
            if !endpoints.is_empty() {
                return Ok(endpoints);
            }
        }
        Ok(Vec::new())
    }

    /// Parses a filter's keys into endpoints, keeping those that match the requested port.
    fn parse_endpoints(&self, filter: &EndpointFilter<'_>, keys: &KeyValueMap) -> Vec<LookupEndpoint> {
        let directory = filter.key();
        let fits = |endpoint: &LookupEndpoint| {
            let port = self.port.as_ref();
            port.is_none_or(|port| port.matches(endpoint.port, &endpoint.protocol))
        };
        let endpoints = keys.iter().filter_map(|(key, value)| {
            let name = key.strip_prefix(&directory)?.strip_prefix('/')?;
            endpoint_from_key(name, value)
        });
        let mut endpoints: Vec<LookupEndpoint> = endpoints.filter(fits).collect();
        endpoints.sort();
        endpoints
    }

    /// Prints the endpoint list and a blank line on every change, until an error occurs.
    async fn follow(&self) -> Result<Infallible, Failure> {
        let directories = self.filters.iter().map(EndpointFilter::key).collect();
        let mut follower =
            DirectoryWatcher::new(self.session.client(), directories, NO_DEBOUNCE).with_logger(log_store_problem);
        let mut retry = StoreBackoff::with_logger(log_store_problem);
        let mut last = None;
        loop {
            let change = follower.next().await;
            let change = change.map_err(|failures| self.session.request_failure(failures, false))?;
            let endpoints = match self.select(&change.files).await {
                Ok(endpoints) => endpoints,
                Err(error) if error.may_pass() => {
                    retry.wait("changes cannot be watched", &error).await;
                    follower.force_relist();
                    continue;
                }
                Err(error) => return Err(exit::store_failure(error)),
            };
            retry.reset();
            if last.as_ref() != Some(&endpoints) {
                print_raw(&format!("{}\n", self.render(&endpoints)?))?;
                self.warn_without_route(&endpoints).await;
                last = Some(endpoints);
            }
        }
    }

    /// A machine that uses ssh or a grant is usually outside the containers' networks.
    async fn warn_without_route(&self, endpoints: &[LookupEndpoint]) {
        let is_remote =
            |store: &Endpoint| store.is_behind_ssh() || matches!(store, Endpoint::Tcp { port: KEYS_PORT, .. });
        if endpoints.is_empty() || !self.session.client().endpoints().any(is_remote) {
            return;
        }
        let lines = address_lines(endpoints);
        let addresses = self.filters[0]
            .without_route(lines.lines().collect())
            .await
            .unwrap_or_default();
        if !addresses.is_empty() {
            print_diagnostic(format!(
                "warning: this machine has no route to the container network of {}: from here, use a published port",
                addresses.join(", ")
            ));
        }
    }

    fn render(&self, endpoints: &[LookupEndpoint]) -> Result<String, Failure> {
        if let Some(format) = &self.format {
            return endpoints
                .iter()
                .map(|endpoint| format.render_object(endpoint))
                .collect();
        }
        if self.session.is_json() {
            return Ok(serde_json::to_string(endpoints)? + "\n");
        }
        Ok(address_lines(endpoints))
    }
}

/// Filters a service's endpoints by project, tag and by reachability from this host.
async fn apply_filter(
    filter: &EndpointFilter<'_>,
    endpoints: Vec<LookupEndpoint>,
) -> Result<Vec<LookupEndpoint>, SdkError> {
    let candidates = endpoints.iter().map(|endpoint| endpoints::ServiceEndpoint {
        port: endpoint.port,
        protocol: endpoint.protocol.clone(),
        address: endpoint.address.clone(),
        id: endpoint.container.clone().unwrap_or_default(),
    });
    let matches = filter.matches(candidates.collect()).await?;
    let endpoints = endpoints.into_iter().zip(matches);
    Ok(endpoints
        .filter(|(_, is_match)| *is_match)
        .map(|(endpoint, _)| endpoint)
        .collect())
}

/// Formats one line per distinct address. Duplicates occur when a port is registered for both TCP and UDP.
fn address_lines(endpoints: &[LookupEndpoint]) -> String {
    let mut addresses: Vec<&str> = Vec::new();
    for endpoint in endpoints {
        if !addresses.contains(&endpoint.address.as_str()) {
            addresses.push(&endpoint.address);
        }
    }
    addresses.iter().map(|address| format!("{address}\n")).collect()
}

fn is_key_not_found(failure: &Failure) -> bool {
    let error = failure.error.as_ref().and_then(|error| error.downcast_ref());
    error.and_then(SdkError::store_code) == Some(KEY_NOT_FOUND)
}

/// Builds a service endpoint from a key named `PORT-PROTOCOL` or `PORT-PROTOCOL.ID` and its value; `None` if
/// either is malformed.
fn endpoint_from_key(name: &str, address: &str) -> Option<LookupEndpoint> {
    let (port, protocol, container) = parse_endpoint_key(name)?;
    is_address(address).then(|| LookupEndpoint {
        port,
        protocol: protocol.to_owned(),
        container: container.map(str::to_owned),
        address: address.to_owned(),
    })
}

/// Whether a value is `host:port` without whitespace or control characters.
fn is_address(value: &str) -> bool {
    let strange = |letter: char| letter.is_whitespace() || letter.is_control();
    value
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && !host.contains(strange) && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint_json(key: &str, value: &str) -> Option<String> {
        endpoint_from_key(key, value).map(|endpoint| serde_json::to_string(&endpoint).expect("a document"))
    }

    #[test]
    fn registration_keys_parse_as_endpoints() {
        assert_eq!(
            endpoint_json("80-tcp", "10.0.0.2:80").as_deref(),
            Some(r#"{"port":80,"protocol":"tcp","container":null,"address":"10.0.0.2:80"}"#)
        );
        assert_eq!(
            endpoint_json("53-udp.0123456789ab", "[fd00::1]:53").as_deref(),
            Some(r#"{"port":53,"protocol":"udp","container":"0123456789ab","address":"[fd00::1]:53"}"#)
        );
        for (key, value) in [
            ("80", "10.0.0.2:80"),
            ("more/80-tcp", "10.0.0.2:80"),
            ("80-http", "10.0.0.2:80"),
            ("x-tcp", "10.0.0.2:80"),
            ("80-tcp", "10.0.0.2"),
            ("80-tcp", ":80"),
            ("80-tcp", "a\nb:80"),
            ("80-tcp", ""),
        ] {
            assert_eq!(endpoint_json(key, value), None, "{key} {value:?}");
        }
    }

    #[test]
    fn an_address_is_printed_once() {
        let endpoint = |protocol: &str, address: &str| LookupEndpoint {
            port: 53,
            protocol: protocol.to_owned(),
            container: None,
            address: address.to_owned(),
        };
        let endpoints = [
            endpoint("tcp", "a:53"),
            endpoint("udp", "a:53"),
            endpoint("udp", "b:53"),
        ];
        assert_eq!(address_lines(&endpoints), "a:53\nb:53\n");
    }
}
