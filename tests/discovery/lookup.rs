//! Service lookups over HTTP and DNS, and a background prober that detects responses containing another
//! service's address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_harness::request_within;
use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use serde_json::Value;

use crate::owners::{AddressOwners, addresses_of_other_services};

/// Maps each resolvable name to its addresses.
pub(crate) type AddressesByName = BTreeMap<String, BTreeSet<IpAddr>>;

/// Lookup timeout, after which the server is retried or treated as unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval between background service lookups. It limits their load, since they share the CPUs with the
/// system under test.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// How many of every 256 background service lookups use HTTP; the rest use DNS.
const HTTP_PROBES_PER_256: u8 = 8;

/// The services that a member lists, or `None` if it does not respond.
pub(crate) fn lookup_http(member: SocketAddr) -> Option<AddressesByName> {
    let target = "/v2/keys/services?recursive=true";
    let response = request_within(member, "GET", target, &[], b"", REQUEST_TIMEOUT).ok()?;
    if response.status == 404 {
        return Some(AddressesByName::new());
    }
    let listed: Value = (response.status == 200).then(|| response.json())?;
    let mut found = AddressesByName::new();
    for service in listed["node"]["nodes"].as_array().into_iter().flatten() {
        let name = service["key"].as_str().unwrap().rsplit('/').next().unwrap();
        for endpoint in service["nodes"].as_array().into_iter().flatten() {
            let endpoint: SocketAddr = endpoint["value"].as_str().unwrap().parse().unwrap();
            found.entry(name.to_owned()).or_default().insert(endpoint.ip());
        }
    }
    Some(found)
}

/// Resolves a service over DNS. Returns `None` if the server does not respond or has no data yet (SERVFAIL).
pub(crate) fn lookup_dns(server: SocketAddr, service: &str) -> Option<BTreeSet<IpAddr>> {
    let mut query = Message::new(fastrand::u16(..), MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(format!("{service}.berth.")).unwrap();
    query.add_query(Query::query(name, RecordType::A));
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(REQUEST_TIMEOUT)).unwrap();
    socket.send(&query.to_vec().unwrap()).ok()?;
    let mut response = [0; 4096];
    let length = socket.recv(&mut response).ok()?;
    let response = Message::from_vec(&response[..length]).unwrap();
    assert!(!response.metadata.truncation, "{service} has too many addresses");
    let code = response.metadata.response_code;
    if code == ResponseCode::ServFail {
        return None;
    }
    let addresses = response.answers.iter().map(|record| {
        let RData::A(address) = &record.data else {
            panic!("{service}: {}", record.data)
        };
        IpAddr::V4(address.0)
    });
    let addresses: BTreeSet<IpAddr> = addresses.collect();
    assert_eq!(
        code == ResponseCode::NXDomain,
        addresses.is_empty(),
        "{service}: {response}"
    );
    Some(addresses)
}

/// The HTTP and DNS servers that the background lookups query, and the service names that they look up.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeTargets {
    pub(crate) http: Vec<SocketAddr>,
    pub(crate) dns: Vec<SocketAddr>,
    pub(crate) names: Vec<String>,
}

/// A background thread that continuously looks up services. It stops on drop.
#[derive(Debug)]
pub(crate) struct BackgroundLookups {
    targets: Arc<Mutex<ProbeTargets>>,
    /// Dropping this sender stops the background lookup thread. No message is ever sent.
    stop_sender: Option<Sender<()>>,
    thread: Option<JoinHandle<ProbeResults>>,
}

/// Results of the background service lookups: the number of responses and any wrong addresses.
#[derive(Debug, Default)]
pub(crate) struct ProbeResults {
    pub(crate) responses: u64,
    /// Lookup responses that wrongly contained the address of a different service.
    pub(crate) wrong_addresses: Vec<String>,
}

impl BackgroundLookups {
    /// Starts the background lookup thread. Must be called in a network namespace that can reach all HTTP and
    /// DNS servers.
    pub(crate) fn start(owners: AddressOwners) -> BackgroundLookups {
        let targets = Arc::new(Mutex::new(ProbeTargets::default()));
        let (stop_sender, stop_receiver) = channel();
        let shared_targets = Arc::clone(&targets);
        let thread = std::thread::spawn(move || {
            fastrand::seed(berth_harness::choose_random_seed(1));
            let mut results = ProbeResults::default();
            while stop_receiver.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let targets = shared_targets.lock().unwrap_or_else(PoisonError::into_inner).clone();
                probe_once(&targets, &owners, &mut results);
            }
            results
        });
        BackgroundLookups {
            targets,
            stop_sender: Some(stop_sender),
            thread: Some(thread),
        }
    }

    pub(crate) fn set_targets(&self, targets: ProbeTargets) {
        *self.targets.lock().unwrap_or_else(PoisonError::into_inner) = targets;
    }

    pub(crate) fn stop(mut self) -> ProbeResults {
        self.stop_sender = None;
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for BackgroundLookups {
    fn drop(&mut self) {
        self.stop_sender = None;
        // Ignore the join result: if the lookup thread panicked, its message has already been printed.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Sends one random lookup to a random server and checks the response.
fn probe_once(targets: &ProbeTargets, owners: &AddressOwners, results: &mut ProbeResults) {
    let before = owners.snapshot();
    let responses: AddressesByName = if fastrand::u8(..) < HTTP_PROBES_PER_256 {
        let member = fastrand::choice(&targets.http);
        member.and_then(|member| lookup_http(*member)).unwrap_or_default()
    } else {
        let target = fastrand::choice(&targets.dns).zip(fastrand::choice(&targets.names));
        let response = target.and_then(|(server, name)| Some((name.clone(), lookup_dns(*server, name)?)));
        response.into_iter().collect()
    };
    let after = owners.snapshot();
    for (name, response) in responses {
        results.responses += 1;
        let wrong_addresses = addresses_of_other_services(&name, &response, &before, &after).into_iter();
        let line = |(address, owner)| format!("{name} resolved to {address}, which belongs to {owner:?}");
        results.wrong_addresses.extend(wrong_addresses.map(line));
    }
}
