//! Template functions for service discovery: `service "web"` and `services`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gotmpl::{FuncMap, TemplateError, Value};

use super::reader::StoreReader;
use super::values::{Arguments, FunctionResult, register_function, string_value};
use crate::args::parse_port_filter;
use berth_services::announce::key_segment_error;
use berth_services::endpoints::{self, EndpointOwners, INSTANCES_DIR, Instance, Reading, ServiceEndpoint};
use berth_wire::maps::CollectMap as _;

/// Fields of an endpoint record. Lower-case names follow `berth lookup`, capitalized ones consul-template.
pub(super) const ENDPOINT_FIELDS: [&str; 14] = [
    "address", "host", "port", "protocol", "name", "service", "tags", "id", "Address", "Port", "Name", "Tags", "ID",
    "Node",
];

/// Fields of the records that the template function `services` returns.
pub(super) const SERVICE_FIELDS: [&str; 5] = ["name", "tags", "instances", "Name", "Tags"];

/// Registers the service discovery template functions, such as `service`. `directory` is the key prefix of
/// all services.
pub(super) fn register_functions(functions: &mut FuncMap, reader: &Arc<StoreReader>, directory: &str) {
    let store = Arc::clone(reader);
    let prefix = directory.to_owned();
    register_function(functions, "service", move |args| query_service(&store, args, &prefix));

    let store = Arc::clone(reader);
    let prefix = directory.to_owned();
    register_function(functions, "services", move |args| list_services(&store, args, &prefix));
}

/// The template function `service`: the endpoints of one service.
fn query_service(store: &StoreReader, args: Arguments<'_>, prefix: &str) -> FunctionResult {
    // `|` and `@` are consul-template's syntax, unless a service has exactly this name.
    let query = args.string_at(0)?;
    let is_plain = !query.contains(['|', '@']) || !lookup_service_endpoints(store, args, prefix, &query)?.is_empty();
    let name = if is_plain {
        query.as_str()
    } else {
        strip_health_filter(args, &query)?
    };

    // Try the exact name before Consul's `tag.name` syntax, because Berth service names may contain dots.
    let mut endpoints = lookup_service_endpoints(store, args, prefix, name)?;
    if endpoints.is_empty()
        && let Some((tag, name)) = name.rsplit_once('.')
    {
        endpoints = lookup_service_endpoints(store, args, prefix, name)?;
        endpoints.retain(|endpoint| {
            let tags = endpoint.field("tags").map(list_to_strings).unwrap_or_default();
            tags.iter().any(|candidate| candidate == tag)
        });
    }
    Ok(endpoints.into())
}

/// The template function `services`: a record of [`SERVICE_FIELDS`] for each service.
fn list_services(store: &StoreReader, args: Arguments<'_>, prefix: &str) -> FunctionResult {
    let documents = read_instances(store, args, &format!("{prefix}/{INSTANCES_DIR}"))?;
    let services = read_endpoints(store, args, prefix, prefix, &documents)?;
    let owners = EndpointOwners::new(&documents);

    let records = services.iter().map(|(name, endpoints)| {
        let endpoints = endpoints
            .iter()
            .map(|endpoint| endpoint_value(name, endpoint, &owners, &documents));
        let endpoints: Vec<Value> = endpoints.collect();
        let tags = endpoints.iter().filter_map(|endpoint| endpoint.field("tags"));
        let tags: BTreeSet<String> = tags.flat_map(list_to_strings).collect();
        let tags: Value = tags.iter().map(string_value).collect::<Vec<_>>().into();
        let name = string_value(name);
        build_record(
            SERVICE_FIELDS,
            [name.clone(), tags.clone(), endpoints.into(), name, tags],
        )
    });
    Ok(records.collect::<Vec<_>>().into())
}

/// Strips consul-template's health filter (`|passing`) from a name. Only healthy instances are registered anyway.
fn strip_health_filter<'a>(args: Arguments<'_>, query: &'a str) -> Result<&'a str, TemplateError> {
    let (name, health) = query.split_once('|').unwrap_or((query, "passing"));
    if let Some(other) = health.split(',').find(|state| !["passing", "warning"].contains(state)) {
        let why = format!("{query:?}: only healthy instances are registered: omit {other:?}");
        return Err(args.error(&why));
    }
    if let Some((name, datacenter)) = name.split_once('@') {
        let why = format!("datacenters are not supported: write {name:?} without \"@{datacenter}\"");
        return Err(args.error(&why));
    }
    Ok(name)
}

/// A service's endpoints, filtered by port if one was given.
fn lookup_service_endpoints(
    store: &StoreReader,
    args: Arguments<'_>,
    prefix: &str,
    name: &str,
) -> Result<Vec<Value>, TemplateError> {
    if let Some(reason) = key_segment_error(name) {
        return Err(args.error(&format!("{name:?} is not a valid service name: {reason}")));
    }
    for reading in Reading::all(name) {
        match read_service(store, args, prefix, name, reading) {
            Ok(endpoints) if !endpoints.is_empty() => return Ok(endpoints),
            // A user may be allowed only the keys of the name itself.
            Err(error) if reading.project.is_none() || store.cache().failure.is_some() => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(Vec::new())
}

fn read_service(
    store: &StoreReader,
    args: Arguments<'_>,
    prefix: &str,
    asked: &str,
    reading: Reading<'_>,
) -> Result<Vec<Value>, TemplateError> {
    let name = reading.stored;
    let key = format!("{prefix}/{name}");
    let mut instances = read_instances(store, args, &format!("{prefix}/{INSTANCES_DIR}/{name}"))?;
    let mut known = read_endpoints(store, args, prefix, &key, &instances)?;
    if known
        .values()
        .any(|endpoints| EndpointOwners::new(&instances).needs_instance_metadata(endpoints))
    {
        instances = read_instances(store, args, &format!("{prefix}/{INSTANCES_DIR}"))?;
        known = read_endpoints(store, args, prefix, &key, &instances)?;
    }

    let mut known = known.remove(name).unwrap_or_default();
    let owners = EndpointOwners::new(&instances);
    known.retain(|endpoint| reading.admits(owners.owner_of(endpoint)));
    let endpoints = filter_by_port(args, &known)?;
    Ok(endpoints
        .map(|endpoint| endpoint_value(asked, endpoint, &owners, &instances))
        .collect())
}

/// Reads the service endpoints registered under `key`, grouped by service and deduplicated by address.
fn read_endpoints(
    reader: &StoreReader,
    args: Arguments<'_>,
    directory: &str,
    key: &str,
    documents: &[Instance],
) -> Result<BTreeMap<String, Vec<ServiceEndpoint>>, TemplateError> {
    let files = reader.read_subtree(key).map_err(|why| args.error(&why))?;
    let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let holders = EndpointOwners::new(documents);
    let mut services = endpoints::endpoints_by_service(directory, files, &holders);
    for endpoints in services.values_mut() {
        endpoints.retain(|endpoint| !holders.is_shadowed(endpoint));
        endpoints.dedup_by(|one, other| one.is_same_endpoint(other));
    }
    services.retain(|_, endpoints| !endpoints.is_empty());
    Ok(services)
}

/// Reads the JSON metadata that engines publish for each service instance. Other tools publish none.
fn read_instances(reader: &StoreReader, args: Arguments<'_>, key: &str) -> Result<Vec<Instance>, TemplateError> {
    let files = reader.read_subtree(key).map_err(|why| args.error(&why))?;
    Ok(files.iter().map(|(_, document)| Instance::new(document)).collect())
}

/// Filters endpoints by the optional port argument after the service name.
fn filter_by_port<'a>(
    args: Arguments<'_>,
    endpoints: &'a [ServiceEndpoint],
) -> Result<impl Iterator<Item = &'a ServiceEndpoint>, TemplateError> {
    let port = match args.values.get(1) {
        None => None,
        // Ignore the argument `passing`: it is consul-template's health filter, not a port.
        Some(port) if port.as_str() == Some("passing") => None,
        Some(port) => Some(parse_port_filter(&port.to_string()).map_err(|why| args.error(why))?),
    };
    Ok(endpoints.iter().filter(move |endpoint| {
        port.as_ref()
            .is_none_or(|port| port.matches(endpoint.port, &endpoint.protocol))
    }))
}

/// Converts a service endpoint and its instance's metadata to a Go template value.
fn endpoint_value(
    service: &str,
    endpoint: &ServiceEndpoint,
    owners: &EndpointOwners<'_>,
    documents: &[Instance],
) -> Value {
    let unknown = Instance::default();
    let with_address = || {
        documents
            .iter()
            .find(|instance| instance.has_address(&endpoint.address))
    };
    let instance = owners.owner_of(endpoint).or_else(with_address);
    let instance = instance.unwrap_or(&unknown);

    let name = if instance.name.is_empty() {
        service
    } else {
        &instance.name
    };
    let (host, port) = endpoint.host_and_port();
    let tags: Value = Vec::from_iter(instance.tags_of(endpoint.port).iter().map(string_value)).into();
    let port = Value::Int(port.into());

    // The values are in the order of `ENDPOINT_FIELDS`.
    let values = [
        string_value(&endpoint.address),
        string_value(host),
        port.clone(),
        string_value(&endpoint.protocol),
        string_value(name),
        string_value(service),
        tags.clone(),
        string_value(&instance.id),
        string_value(host),
        port,
        string_value(service),
        tags,
        string_value(&instance.id),
        string_value(&instance.host),
    ];
    build_record(ENDPOINT_FIELDS, values)
}

fn build_record<const N: usize>(names: [&str; N], values: [Value; N]) -> Value {
    let fields = names.into_iter().map(str::to_owned).zip(values);
    fields.collect_map().into()
}

fn list_to_strings(list: &Value) -> Vec<String> {
    match list {
        Value::List(list) => list.iter().map(ToString::to_string).collect(),
        Value::Nil
        | Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Float(_)
        | Value::String(_)
        | Value::Map(_)
        | Value::Function(_) => Vec::new(),
    }
}
