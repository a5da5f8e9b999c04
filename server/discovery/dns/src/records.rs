//! Looks up the DNS records for a name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::{A, AAAA, CNAME, PTR, SRV};
use hickory_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::answer::{QueryContext, RECORD_TTL_SECS, soa_record};
use super::txt;
use berth_services::catalog::{Address, Caller, Entry, Hidden, Meaning, Reader};
use berth_services::registrations::{Endpoint, Host, InstanceInfo, RoundRobinCounters, Services};

/// Maximum PTR records per address. A host with published ports can have any number of names.
const MAX_PTR_RECORDS: usize = 8;

/// The label that prefers this host's instances.
const NEAR: &[u8] = b"near";

/// The result of looking up a name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LookupResult {
    /// The name exists, but may have no records of the requested type.
    Records {
        answers: Vec<Record>,
        additionals: Vec<Record>,
        /// Explains an empty answer for a service that has instances.
        extended_error: Option<String>,
    },
    /// The name does not exist.
    NxDomain,
    /// Not a service name; an upstream server may resolve it.
    Forward,
    /// The records cannot be built until these hostnames of service endpoints are resolved.
    ResolveHosts(Vec<Name>),
}

/// Looks up the records for a query. `services` is `None` until the cache is loaded.
pub(crate) fn find_records(services: Option<&Services>, query: &Query, context: &QueryContext<'_>) -> LookupResult {
    if query.query_class != DNSClass::IN {
        return LookupResult::Forward;
    }
    let Some(labels) = context.zone.strip_zone_suffix(&query.name) else {
        return match services {
            Some(services) if query.query_type == RecordType::PTR => ptr_records(services, query, context),
            Some(_) | None => LookupResult::Forward,
        };
    };

    match labels.as_slice() {
        [] => {
            let is_requested = matches!(query.query_type, RecordType::SOA | RecordType::ANY);
            let records = is_requested.then(|| soa_record(context.zone));
            result_from_records(records.into_iter().collect())
        }
        [name] if name.eq_ignore_ascii_case(txt::STATUS_LABEL) => {
            result_from_records(txt::cache_status_records(query, services))
        }
        [prefix @ .., name] => {
            let Some(services) = services else {
                return LookupResult::NxDomain;
            };
            let name = String::from_utf8_lossy(name).to_ascii_lowercase();
            find_in_service(services, &name, prefix, query, context)
        }
    }
}

/// Looks up a name at or below the service `name`. `prefix` has the labels before it: none, `_PROTOCOL`,
/// `_PORT._PROTOCOL`, the address in an SRV target, or a label for [`select_instances`].
fn find_in_service(
    services: &Services,
    name: &str,
    prefix: &[&[u8]],
    query: &Query,
    context: &QueryContext<'_>,
) -> LookupResult {
    let caller = context.caller;
    // The labels that name a port, a protocol or an SRV target are looked up with all ports.
    let shows_addresses = ![RecordType::SRV, RecordType::TXT].contains(&query.query_type);
    let of_instances = &caller.reading(if shows_addresses {
        Reader::DnsAddress
    } else {
        Reader::Dns
    });

    let entries = match prefix {
        [] => services.catalog(of_instances, name, &|_| true),
        [protocol] if protocol.starts_with(b"_") => {
            let entries = services.catalog(caller, name, &|endpoint| matches_protocol_label(endpoint, protocol));
            // `_PROTOCOL.NAME` has no records, but exists as the parent of `_PORT._PROTOCOL.NAME`.
            if !entries.is_empty() {
                return result_from_records(Vec::new());
            }
            select_instances(services, name, protocol, of_instances)
        }
        [label] => match label_to_address(label) {
            Some(address) => return resolve_srv_target(services, name, address, query, caller),
            None => select_instances(services, name, label, of_instances),
        },
        [port, protocol] => {
            let is_match =
                |endpoint: &Endpoint| matches_port_label(endpoint, port) && matches_protocol_label(endpoint, protocol);
            let entries = services.catalog(caller, name, &is_match);
            if query.query_type != RecordType::SRV && !entries.is_empty() {
                return result_from_records(Vec::new());
            }
            entries
        }
        _ => Vec::new(),
    };

    if entries.is_empty() {
        return LookupResult::NxDomain;
    }
    build_records(&entries, query, context)
}

/// The instances that `LABEL.NAME` means: an instance by its name or ID, a project, a tag, or the nearest.
fn select_instances<'a>(services: &'a Services, name: &str, label: &[u8], caller: &Caller<'_>) -> Vec<Entry<'a>> {
    type Test<'t> = &'t dyn Fn(&InstanceInfo) -> bool;
    let matches = |text: &String| text.as_bytes().eq_ignore_ascii_case(label);
    let is_named: Test<'_> = &|instance| matches(&instance.container) || matches(&instance.id);
    let is_in_project: Test<'_> = &|instance| instance.project.as_ref().is_some_and(matches);
    // Any container can take a project's name as a tag.
    let is_project = services
        .projects(name)
        .any(|project| project.as_bytes().eq_ignore_ascii_case(label));
    let has_tag: Test<'_> = &|instance| instance.tags.iter().any(matches);

    let for_caller = services.meaning(caller, name);
    let in_all_projects = for_caller.in_all_projects();
    let readings: &[(Meaning, Test<'_>)] = if is_project {
        &[(for_caller, is_named), (in_all_projects, is_in_project)]
    } else {
        &[
            (for_caller, is_named),
            (for_caller, has_tag),
            (in_all_projects, is_named),
        ]
    };

    // The first reading wins that selects an instance within the caller's reach. Others only explain an empty answer.
    let mut out_of_reach = Vec::new();
    for (meaning, test) in readings {
        let passes = |endpoint: &Endpoint| endpoint.instance.as_deref().is_some_and(test);
        let mut entries = services.entries(caller, name, *meaning, None, &passes);
        entries.retain(|entry| entry.verdict != Err(Hidden::OtherProject));
        if entries.iter().any(|entry| entry.verdict != Err(Hidden::OutOfReach)) {
            return entries;
        }
        out_of_reach.append(&mut entries);
    }

    if !label.eq_ignore_ascii_case(NEAR) {
        return out_of_reach;
    }
    let mut entries = services.catalog(caller, name, &|_| true);
    let is_near =
        |entry: &Entry<'_>| entry.verdict.is_ok() && entry.instance().is_some_and(|instance| caller.is_near(instance));
    if entries.iter().any(is_near) {
        entries.retain(is_near);
    }
    entries
}

fn visible<'e, 'a>(entries: &'e [Entry<'a>]) -> impl Iterator<Item = (&'a Endpoint, &'e Address)> + Clone {
    entries
        .iter()
        .filter_map(|entry| Some((entry.endpoint, entry.address()?)))
}

fn build_records(entries: &[Entry<'_>], query: &Query, context: &QueryContext<'_>) -> LookupResult {
    if query.query_type == RecordType::TXT {
        // Each document has one record, with the settings of the first port that the caller reaches.
        let mut ports = Vec::from_iter(entries.iter().filter(|entry| entry.address().is_some()));
        ports.sort_by_key(|entry| entry.endpoint.rank());
        let mut seen = BTreeSet::new();
        ports.retain(|entry| entry.instance().is_some_and(|one| seen.insert(one.document_key())));
        return result_from_records(txt::instance_records(query, context.caller, ports.into_iter()));
    }
    let unknown = uncached_hostnames(entries, query, context);
    if !unknown.is_empty() {
        return LookupResult::ResolveHosts(unknown);
    }
    let mut found = if query.query_type == RecordType::SRV {
        srv_records(query, entries, context)
    } else {
        result_from_records(address_records(query, &hosts_without_ports(entries), context))
    };
    if let LookupResult::Records { extended_error, .. } = &mut found {
        *extended_error = explain_unreachable(entries, query, context.caller);
    }
    found
}

/// Hostnames that the response needs but that are not cached.
fn uncached_hostnames(entries: &[Entry<'_>], query: &Query, context: &QueryContext<'_>) -> Vec<Name> {
    let has_addresses = [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::ANY];
    let names = visible(entries).filter_map(|(_, address)| match &address.host {
        Host::Name(name) if cached_host_addresses(name, context).is_none() => Some(name.clone()),
        Host::Name(_) | Host::Address(_) => None,
    });
    let names: BTreeSet<Name> = names.filter(|_| has_addresses.contains(&query.query_type)).collect();
    names.into_iter().collect()
}

/// A hostname's cached addresses; `None` if it needs a lookup.
fn cached_host_addresses(name: &Name, context: &QueryContext<'_>) -> Option<Arc<[IpAddr]>> {
    if context.zone.strip_zone_suffix(name).is_some() {
        // Return no addresses for a name in this server's own zone, because resolving it would loop back here.
        return Some(Arc::default());
    }
    context.hosts?.get(name)
}

/// If this host reaches none of a service's instances, returns the reason for an Extended DNS Error, and logs it once.
fn explain_unreachable(entries: &[Entry<'_>], query: &Query, caller: &Caller<'_>) -> Option<String> {
    let is_unreachable = |entry: &Entry<'_>| entry.verdict.is_err() && !caller.host_reaches(entry.endpoint);
    let first = entries
        .first()
        .filter(|_| caller.is_local() && entries.iter().all(is_unreachable))?;
    let (why, is_first_report) = first.endpoint.unreachable_reason()?;
    if is_first_report {
        tracing::warn!(name = %query.name, "a client asks for a service that this host cannot reach: {why}");
    }
    Some(why)
}

fn result_from_records(answers: Vec<Record>) -> LookupResult {
    LookupResult::Records {
        answers,
        additionals: Vec::new(),
        extended_error: None,
    }
}

/// The hosts for A and AAAA records. These carry no port, so a client uses the container's if it gets any container's
/// own address, and otherwise the registered one. Instances that it reaches only at another port are omitted.
fn hosts_without_ports<'a>(entries: &[Entry<'a>]) -> Vec<(&'a Endpoint, Host)> {
    let has_own = visible(entries).any(|(_, address)| address.own.is_some());
    let hosts = visible(entries).filter_map(|(endpoint, address)| {
        let is_usable = address.port == endpoint.host_port && (!has_own || address.port == endpoint.port);
        let host = address.own.map(Host::Address);
        Some((endpoint, host.or_else(|| is_usable.then(|| address.host.clone()))?))
    });
    hosts.collect()
}

fn matches_port_label(endpoint: &Endpoint, label: &[u8]) -> bool {
    label.strip_prefix(b"_") == Some(endpoint.port.to_string().as_bytes())
}

fn matches_protocol_label(endpoint: &Endpoint, label: &[u8]) -> bool {
    let name = label.strip_prefix(b"_");
    name.is_some_and(|name| name.eq_ignore_ascii_case(endpoint.protocol.as_bytes()))
}

/// Whether the query type covers this address family.
fn query_wants_address_family(query: &Query, address: IpAddr) -> bool {
    let family = if address.is_ipv4() {
        RecordType::A
    } else {
        RecordType::AAAA
    };
    query.query_type == family || query.query_type == RecordType::ANY
}

fn address_record(name: Name, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Record::from_rdata(name, RECORD_TTL_SECS, data)
}

/// A and AAAA records for a service. If all endpoints are hostnames, returns one CNAME and its addresses,
/// since a name can have only one CNAME.
fn address_records(query: &Query, reachable: &[(&Endpoint, Host)], context: &QueryContext<'_>) -> Vec<Record> {
    let is_alias = !reachable.iter().any(|(_, host)| matches!(host, Host::Address(_)));
    if is_alias {
        let names = reachable.iter().filter_map(|(_, host)| match host {
            Host::Name(name) => Some(name),
            Host::Address(_) => None,
        });
        let names: BTreeSet<&Name> = names.collect();
        let counters = reachable.first().map(|(endpoint, _)| &endpoint.round_robin);
        let rotation = next_rotation(counters, |counters| &counters.address_queries, context.rotation);
        return cname_records(query, &rotate_for_round_robin(names, rotation), context);
    }

    let mut addresses = BTreeSet::new();
    let mut counters = None;
    for (endpoint, host) in reachable {
        let resolved: Arc<[IpAddr]> = match host {
            Host::Address(address) => [*address].into(),
            Host::Name(name) => cached_host_addresses(name, context).unwrap_or_default(),
        };
        for address in resolved.iter() {
            if query_wants_address_family(query, *address) {
                addresses.insert(*address);
                counters.get_or_insert(&endpoint.round_robin);
            }
        }
    }

    let rotation = next_rotation(counters, |counters| &counters.address_queries, context.rotation);
    let record = |address| address_record(query.name.clone(), address);
    rotate_for_round_robin(addresses, rotation)
        .into_iter()
        .map(record)
        .collect()
}

/// A CNAME to the first hostname that resolves. If none does, uses the first hostname, which the client may
/// be able to resolve.
fn cname_records(query: &Query, names: &[&Name], context: &QueryContext<'_>) -> Vec<Record> {
    let kinds = [RecordType::A, RecordType::AAAA, RecordType::CNAME, RecordType::ANY];
    if !kinds.contains(&query.query_type) {
        return Vec::new();
    }
    let with_addresses = names
        .iter()
        .map(|name| (*name, cached_host_addresses(name, context).unwrap_or_default()));
    let with_addresses: Vec<_> = with_addresses.collect();
    let has_one = |(_, addresses): &&(&Name, Arc<[IpAddr]>)| !addresses.is_empty();
    let chosen = with_addresses.iter().find(has_one).or(with_addresses.first());
    let Some((name, addresses)) = chosen else {
        return Vec::new();
    };
    let data = RData::CNAME(CNAME((*name).clone()));
    let mut records = vec![Record::from_rdata(query.name.clone(), RECORD_TTL_SECS, data)];
    let requested = addresses
        .iter()
        .filter(|address| query_wants_address_family(query, **address));
    records.extend(requested.map(|address| address_record((*name).clone(), *address)));
    records
}

/// Chooses which record to list first in a response: index `given` if set, otherwise the next in round-robin order.
fn next_rotation(
    counters: Option<&RoundRobinCounters>,
    kind: impl FnOnce(&RoundRobinCounters) -> &AtomicUsize,
    given: Option<usize>,
) -> usize {
    let next = || counters.map_or(0, |counters| kind(counters).fetch_add(1, Ordering::Relaxed));
    given.unwrap_or_else(next)
}

fn rotate_for_round_robin<T>(list: impl IntoIterator<Item = T>, rotation: usize) -> Vec<T> {
    let mut list: Vec<T> = list.into_iter().collect();
    let first = rotation.checked_rem(list.len()).unwrap_or_default();
    list.rotate_left(first);
    list
}

/// Resolves an SRV target name generated by [`srv_records`].
fn resolve_srv_target(
    services: &Services,
    name: &str,
    address: IpAddr,
    query: &Query,
    caller: &Caller<'_>,
) -> LookupResult {
    // The query for the SRV record may have named a project, or had a tag.
    let entries = services.entries(
        caller,
        name,
        services.meaning(caller, name).in_all_projects(),
        None,
        &|_| true,
    );
    if !visible(&entries).any(|(_, found)| found.host == Host::Address(address)) {
        return LookupResult::NxDomain;
    }
    let record = query_wants_address_family(query, address).then(|| address_record(query.name.clone(), address));
    result_from_records(record.into_iter().collect())
}

/// SRV records for the endpoints, with the targets' addresses as additional records.
fn srv_records(query: &Query, entries: &[Entry<'_>], context: &QueryContext<'_>) -> LookupResult {
    // Instances at the same address and port share one record, with the highest of their weights.
    let mut weights: BTreeMap<(&Host, u16), u16> = BTreeMap::new();
    for (endpoint, address) in visible(entries) {
        let weight = endpoint.instance.as_ref().map_or(1, |instance| instance.weight());
        let highest = weights.entry((&address.host, address.port)).or_default();
        *highest = weight.max(*highest);
    }
    let counters = visible(entries).next().map(|(endpoint, _)| &endpoint.round_robin);
    let rotation = next_rotation(counters, |counters| &counters.srv_queries, context.rotation);

    // SRV targets are direct subdomains of the service name, regardless of the query name.
    let service_name = query.name.trim_to(context.zone.name().iter().count() + 1);
    let mut answers = Vec::new();
    let mut additionals = Vec::new();
    let mut seen_addresses = BTreeSet::new();
    let mut seen_names = BTreeSet::new();
    for ((host, port), weight) in rotate_for_round_robin(weights, rotation) {
        let target = match host {
            Host::Name(name) => {
                if seen_names.insert(name) {
                    let resolved = cached_host_addresses(name, context).unwrap_or_default();
                    additionals.extend(resolved.iter().map(|address| address_record(name.clone(), *address)));
                }
                name.clone()
            }
            Host::Address(address) => {
                // Skip this address if its SRV target name would exceed the DNS length limit, the only possible error.
                let Ok(target) = service_name.prepend_label(address_to_label(*address).as_bytes()) else {
                    continue;
                };
                if seen_addresses.insert(address) {
                    additionals.push(address_record(target.clone(), *address));
                }
                target
            }
        };
        let data = RData::SRV(SRV::new(0, weight, port, target));
        answers.push(Record::from_rdata(query.name.clone(), RECORD_TTL_SECS, data));
    }

    LookupResult::Records {
        answers,
        additionals,
        extended_error: None,
    }
}

/// PTR records for an address: `INSTANCE.SERVICE` if the instance is known, otherwise `SERVICE`.
fn ptr_records(services: &Services, query: &Query, context: &QueryContext<'_>) -> LookupResult {
    let network = query.name.parse_arpa_name().ok();
    let network = network.filter(|network| network.prefix_len() == network.max_prefix_len());
    let Some(host) = network.map(|network| Host::Address(network.addr())) else {
        return LookupResult::Forward;
    };
    let caller = context.caller;
    let names = services.stored_names().into_iter().filter_map(|name| {
        let entries = services.entries(caller, name, Meaning::default(), None, &|_| true);
        let (endpoint, _) = visible(&entries).find(|(_, address)| address.host == host)?;
        let own = endpoint.instance.as_ref().map(|instance| instance.container.as_str());
        let own = own.filter(|own| !own.eq_ignore_ascii_case(name));
        let full_name = own.and_then(|own| context.zone.qualified_name(&[own.as_bytes(), name.as_bytes()]));
        full_name.or_else(|| context.zone.qualified_name(&[name.as_bytes()]))
    });
    let names = names.take(MAX_PTR_RECORDS);
    let record = |name| Record::from_rdata(query.name.clone(), RECORD_TTL_SECS, RData::PTR(PTR(name)));
    let answers: Vec<Record> = names.map(record).collect();
    if answers.is_empty() {
        return LookupResult::Forward;
    }
    result_from_records(answers)
}

/// Encodes an IP address as a DNS label, with dashes as separators.
fn address_to_label(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string().replace('.', "-"),
        IpAddr::V6(address) => address.segments().map(|part| format!("{part:x}")).join("-"),
    }
}

fn label_to_address(label: &[u8]) -> Option<IpAddr> {
    let label = std::str::from_utf8(label).ok()?;
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    let address = v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6));
    address.ok()
}
