//! What a name stands for.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::{A, AAAA, CNAME, PTR, SRV};
use hickory_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::answer::{QuestionContext, TTL, start_of_authority};
use super::texts;
use crate::services::{Endpoint, Host, Instance, Service, Services, Turns};

/// Names of one address that are told; a host with published ports may have any number.
const MOST_POINTERS: usize = 8;

/// What is known of a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The name is there; of the type that was asked for there may be nothing.
    Records {
        answers: Vec<Record>,
        additionals: Vec<Record>,
        /// Why there is no answer although there are instances.
        remark: Option<String>,
    },
    /// There is no such name.
    Nothing,
    /// Somebody else may know.
    Elsewhere,
    /// The addresses of these hosts have to be looked up first.
    Hosts(Vec<Name>),
}

/// A port of an instance, and where the asker reaches it.
struct ReachedPort<'a> {
    endpoint: &'a Endpoint,
    host: Host,
    port: u16,
}

pub(super) fn find(services: Option<&Services>, query: &Query, manner: &QuestionContext<'_>) -> Found {
    if query.query_class != DNSClass::IN {
        return Found::Elsewhere;
    }
    let Some(names) = manner.zone.strip(&query.name) else {
        return match services {
            Some(services) if query.query_type == RecordType::PTR => pointers(services, query, manner),
            Some(_) | None => Found::Elsewhere,
        };
    };
    match names.as_slice() {
        [] => {
            let is_asked = matches!(query.query_type, RecordType::SOA | RecordType::ANY);
            let records = is_asked.then(|| start_of_authority(manner.zone));
            found(records.into_iter().collect())
        }
        [name] if name.eq_ignore_ascii_case(texts::STATUS) => found(texts::status(query, services)),
        [before @ .., name] => {
            let Some(services) = services else {
                return Found::Nothing;
            };
            match services.find(name) {
                Some(service) => below(services, (*name, service), before, query, manner),
                None => Found::Nothing,
            }
        }
    }
}

fn below(
    services: &Services,
    (name, service): (&[u8], &Service),
    before: &[&[u8]],
    query: &Query,
    manner: &QuestionContext<'_>,
) -> Found {
    let instances = || services.instances(name);
    match before {
        [] => records(service.endpoints(), instances(), query, manner),
        [protocol]
            if service
                .endpoints()
                .any(|endpoint| is_protocol(endpoint, protocol)) =>
        {
            found(Vec::new())
        }
        [label] => match read_address(label) {
            Some(address) => {
                let there = instances().flat_map(|instance| &instance.endpoints);
                one_address(query, service.endpoints().chain(there), address, manner)
            }
            None => {
                let chosen = choose(instances, label);
                if chosen.is_empty() {
                    return Found::Nothing;
                }
                let endpoints = chosen.iter().flat_map(|instance| &instance.endpoints);
                records(endpoints, chosen.iter().copied(), query, manner)
            }
        },
        [port, protocol] => {
            let fits = |endpoint: &&Endpoint| is_port(endpoint, port) && is_protocol(endpoint, protocol);
            if !service.endpoints().any(|endpoint| fits(&endpoint)) {
                Found::Nothing
            } else if query.query_type == RecordType::SRV {
                let endpoints = service.endpoints().filter(fits);
                records(endpoints, instances(), query, manner)
            } else {
                found(Vec::new())
            }
        }
        _ => Found::Nothing,
    }
}

/// The instance with this name or id, or else all with this tag.
fn choose<'a, I: Iterator<Item = &'a Instance>>(
    instances: impl Fn() -> I,
    label: &[u8],
) -> Vec<&'a Instance> {
    let is = |text: &String| text.as_bytes().eq_ignore_ascii_case(label);
    let named: Vec<_> = instances()
        .filter(|instance| is(&instance.name) || is(&instance.id))
        .collect();
    if named.is_empty() {
        instances()
            .filter(|instance| instance.tags.iter().any(is))
            .collect()
    } else {
        named
    }
}

fn records<'a>(
    endpoints: impl Iterator<Item = &'a Endpoint> + Clone,
    instances: impl Iterator<Item = &'a Instance>,
    query: &Query,
    manner: &QuestionContext<'_>,
) -> Found {
    if query.query_type == RecordType::TXT {
        return found(texts::of_instances(query, instances));
    }
    let unknown = unknown_hosts(endpoints.clone(), query, manner);
    if !unknown.is_empty() {
        return Found::Hosts(unknown);
    }
    let found = if query.query_type == RecordType::SRV {
        ports(query, endpoints.clone(), manner)
    } else {
        found(addresses(
            query,
            &direct(seen(endpoints.clone(), manner), manner),
            manner,
        ))
    };
    explained(found, endpoints, query, manner)
}

/// The hosts whose addresses belong into the answer and are not known.
fn unknown_hosts<'a>(
    endpoints: impl Iterator<Item = &'a Endpoint>,
    query: &Query,
    manner: &QuestionContext<'_>,
) -> Vec<Name> {
    let has_addresses = [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::ANY];
    let names = endpoints.filter_map(|endpoint| match &endpoint.host {
        Host::Name(name) if addresses_of(name, manner).is_none() => Some(name.clone()),
        Host::Name(_) | Host::Address(_) => None,
    });
    let names: BTreeSet<Name> = names
        .filter(|_| has_addresses.contains(&query.query_type))
        .collect();
    names.into_iter().collect()
}

/// The addresses of a host; none when they have to be looked up.
fn addresses_of(name: &Name, manner: &QuestionContext<'_>) -> Option<Arc<[IpAddr]>> {
    if manner.zone.strip(name).is_some() {
        // It would be asked of us.
        return Some(Arc::default());
    }
    manner.hosts?.get(name)
}

/// The same, and where no instance is reached from here, why. The log says so once.
fn explained<'a>(
    mut found: Found,
    mut endpoints: impl Iterator<Item = &'a Endpoint> + Clone,
    query: &Query,
    manner: &QuestionContext<'_>,
) -> Found {
    if let Found::Records { answers, remark, .. } = &mut found
        && answers.is_empty()
        && manner.is_here
        && endpoints
            .clone()
            .all(|endpoint| !endpoint.is_reached(manner.home))
        && let Some((why, is_news)) = endpoints.next().and_then(Endpoint::why_not)
    {
        if is_news {
            tracing::warn!(name = %query.name, "a client asks for a service that this host cannot reach: {why}");
        }
        *remark = Some(why);
    }
    found
}

fn found(answers: Vec<Record>) -> Found {
    Found::Records {
        answers,
        additionals: Vec::new(),
        remark: None,
    }
}

/// Those that the asker reaches, and where.
fn seen<'a>(
    endpoints: impl Iterator<Item = &'a Endpoint>,
    manner: &QuestionContext<'_>,
) -> Vec<ReachedPort<'a>> {
    let endpoints = endpoints.filter(|endpoint| !manner.is_here || endpoint.is_reached(manner.home));
    let one = |endpoint: &'a Endpoint| {
        let (host, port) = match (&endpoint.host, manner.reach) {
            (Host::Address(address), Some(reach)) => {
                let place = reach(SocketAddr::new(*address, endpoint.host_port))?;
                (Host::Address(place.ip()), place.port())
            }
            (host, _) => (host.clone(), endpoint.host_port),
        };
        Some(ReachedPort { endpoint, host, port })
    };
    endpoints.filter_map(one).collect()
}

/// For an address record: the container's own address, where the client reaches it. The client then uses the port inside the
/// container, so instances that publish another port are left out.
fn direct<'a>(mut seen: Vec<ReachedPort<'a>>, manner: &QuestionContext<'_>) -> Vec<ReachedPort<'a>> {
    let reached = |one: &ReachedPort<'_>| {
        let own = one.endpoint.direct.filter(|_| manner.is_here)?;
        manner
            .reach
            .is_none_or(|reach| reach(own) == Some(own))
            .then_some(own.ip())
    };
    if seen.iter().any(|one| reached(one).is_some()) {
        seen.retain_mut(|one| match reached(one) {
            Some(address) => {
                (one.host, one.port) = (Host::Address(address), one.endpoint.host_port);
                true
            }
            None => one.endpoint.host_port == one.endpoint.port,
        });
    }
    seen
}

fn is_port(endpoint: &Endpoint, label: &[u8]) -> bool {
    label.strip_prefix(b"_") == Some(endpoint.port.to_string().as_bytes())
}

fn is_protocol(endpoint: &Endpoint, label: &[u8]) -> bool {
    let name = label.strip_prefix(b"_");
    name.is_some_and(|name| name.eq_ignore_ascii_case(endpoint.protocol.as_bytes()))
}

/// Whether addresses of this family are asked for.
fn is_asked(query: &Query, address: IpAddr) -> bool {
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
    Record::from_rdata(name, TTL, data)
}

/// All addresses of a service. Where it has names of hosts only, one of these and its addresses, as more than one cannot stand
/// for a name.
fn addresses(query: &Query, seen: &[ReachedPort<'_>], manner: &QuestionContext<'_>) -> Vec<Record> {
    let (mut addresses, mut names) = (BTreeSet::new(), BTreeSet::new());
    let (mut turns_of_addresses, mut turns_of_names) = (None, None);
    let is_alias = !seen.iter().any(|seen| matches!(seen.host, Host::Address(_)));
    // An address alone has to lead to the port that everybody knows.
    let there = seen.iter().filter(|seen| seen.port == seen.endpoint.host_port);
    for ReachedPort { endpoint, host, .. } in there {
        let found: Arc<[IpAddr]> = match host {
            Host::Address(address) => [*address].into(),
            Host::Name(name) if is_alias => {
                names.insert(name);
                turns_of_names.get_or_insert(&endpoint.turns);
                continue;
            }
            Host::Name(name) => addresses_of(name, manner).unwrap_or_default(),
        };
        for address in found.iter().filter(|address| is_asked(query, **address)) {
            addresses.insert(*address);
            turns_of_addresses.get_or_insert(&endpoint.turns);
        }
    }
    if is_alias {
        let turn = turn_of(turns_of_names, |turns| &turns.of_addresses, manner.turn);
        return alias(query, &turned(names, turn), manner);
    }
    let turn = turn_of(turns_of_addresses, |turns| &turns.of_addresses, manner.turn);
    let record = |address| address_record(query.name.clone(), address);
    turned(addresses, turn).into_iter().map(record).collect()
}

/// The first host that has an address, or the first one where none has: whoever asks may know more.
fn alias(query: &Query, names: &[&Name], manner: &QuestionContext<'_>) -> Vec<Record> {
    let kinds = [
        RecordType::A,
        RecordType::AAAA,
        RecordType::CNAME,
        RecordType::ANY,
    ];
    if !kinds.contains(&query.query_type) {
        return Vec::new();
    }
    let with_addresses = names
        .iter()
        .map(|name| (*name, addresses_of(name, manner).unwrap_or_default()));
    let with_addresses: Vec<_> = with_addresses.collect();
    let has_one = |(_, addresses): &&(&Name, Arc<[IpAddr]>)| !addresses.is_empty();
    let chosen = with_addresses.iter().find(has_one).or(with_addresses.first());
    let Some((name, addresses)) = chosen else {
        return Vec::new();
    };
    let data = RData::CNAME(CNAME((*name).clone()));
    let mut records = vec![Record::from_rdata(query.name.clone(), TTL, data)];
    let asked = addresses.iter().filter(|address| is_asked(query, **address));
    records.extend(asked.map(|address| address_record((*name).clone(), *address)));
    records
}

/// The place in the list that an answer begins with: the one after that of the last answer, unless it is given.
fn turn_of(turns: Option<&Turns>, kind: impl FnOnce(&Turns) -> &AtomicUsize, given: Option<usize>) -> usize {
    let next = || turns.map_or(0, |turns| kind(turns).fetch_add(1, Ordering::Relaxed));
    given.unwrap_or_else(next)
}

fn turned<T>(list: BTreeSet<T>, turn: usize) -> Vec<T> {
    let mut list: Vec<T> = list.into_iter().collect();
    let first = turn.checked_rem(list.len()).unwrap_or_default();
    list.rotate_left(first);
    list
}

/// The instance that a target of [`ports`] stands for.
fn one_address<'a>(
    query: &Query,
    endpoints: impl Iterator<Item = &'a Endpoint>,
    address: IpAddr,
    manner: &QuestionContext<'_>,
) -> Found {
    let host = Host::Address(address);
    if !seen(endpoints, manner).iter().any(|seen| seen.host == host) {
        return Found::Nothing;
    }
    let record = is_asked(query, address).then(|| address_record(query.name.clone(), address));
    found(record.into_iter().collect())
}

/// Where the ports are reached, with the addresses of the targets.
fn ports<'a>(
    query: &Query,
    endpoints: impl Iterator<Item = &'a Endpoint>,
    manner: &QuestionContext<'_>,
) -> Found {
    let seen = seen(endpoints, manner);
    let turns = seen.first().map(|seen| &seen.endpoint.turns);
    let places: BTreeSet<(&Host, u16)> = seen.iter().map(|seen| (&seen.host, seen.port)).collect();
    // Targets are below the service, whatever was asked for.
    let service_name = query.name.trim_to(manner.zone.name().iter().count() + 1);
    let (mut answers, mut additionals) = (Vec::new(), Vec::new());
    let (mut targets, mut named) = (BTreeSet::new(), BTreeSet::new());
    let turn = turn_of(turns, |turns| &turns.of_ports, manner.turn);
    for (host, port) in turned(places, turn) {
        let target = match host {
            Host::Name(name) => {
                if named.insert(name) {
                    let found = addresses_of(name, manner).unwrap_or_default();
                    additionals.extend(found.iter().map(|address| address_record(name.clone(), *address)));
                }
                name.clone()
            }
            Host::Address(address) => {
                // Only a name that is too long has no room for the address.
                let Ok(target) = service_name.prepend_label(write_address(*address).as_bytes()) else {
                    continue;
                };
                if targets.insert(address) {
                    additionals.push(address_record(target.clone(), *address));
                }
                target
            }
        };
        // All alike: whoever goes by weights spreads evenly.
        let data = RData::SRV(SRV::new(0, 1, port, target));
        answers.push(Record::from_rdata(query.name.clone(), TTL, data));
    }
    Found::Records {
        answers,
        additionals,
        remark: None,
    }
}

/// What an address is called: the instance and its service where that is known, or else the service.
fn pointers(services: &Services, query: &Query, manner: &QuestionContext<'_>) -> Found {
    let network = query.name.parse_arpa_name().ok();
    let network = network.filter(|network| network.prefix_len() == network.max_prefix_len());
    let Some(host) = network.map(|network| Host::Address(network.addr())) else {
        return Found::Elsewhere;
    };
    let is_there = |endpoints: &mut dyn Iterator<Item = &Endpoint>| {
        seen(endpoints, manner).iter().any(|seen| seen.host == host)
    };
    let with_address = services
        .all()
        .filter(|(_, service)| is_there(&mut service.endpoints()));
    let names = with_address.take(MOST_POINTERS).filter_map(|(service, _)| {
        let instance = services
            .instances(service)
            .find(|instance| is_there(&mut instance.endpoints.iter()));
        let own = instance.map(|instance| instance.name.as_bytes());
        let own = own.filter(|name| !name.eq_ignore_ascii_case(service));
        let whole = own.and_then(|own| manner.zone.name_of(&[own, service]));
        whole.or_else(|| manner.zone.name_of(&[service]))
    });
    let record = |name| Record::from_rdata(query.name.clone(), TTL, RData::PTR(PTR(name)));
    let answers: Vec<Record> = names.map(record).collect();
    if answers.is_empty() {
        return Found::Elsewhere;
    }
    found(answers)
}

/// An address as a label: its numbers with dashes between them.
fn write_address(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string().replace('.', "-"),
        IpAddr::V6(address) => address.segments().map(|part| format!("{part:x}")).join("-"),
    }
}

fn read_address(label: &[u8]) -> Option<IpAddr> {
    let label = std::str::from_utf8(label).ok()?;
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    let address = v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6));
    address.ok()
}
