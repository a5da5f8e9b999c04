//! What HTTP and DNS say about services, and one who asks all the time whether an address is another service's.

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

use crate::owners::{Owners, strangers};

/// The addresses of each name that has any.
pub(crate) type Found = BTreeMap<String, BTreeSet<IpAddr>>;

/// A server that does not answer in this time is asked again, or counts as one that says nothing.
const PATIENCE: Duration = Duration::from_millis(500);

/// Between two questions of a watchman: what is measured has processors to share with it.
const PAUSE: Duration = Duration::from_millis(2);
/// Of 256 questions so many are for the list of a member.
const LISTS: u8 = 8;

/// What a member lists; none if it does not answer.
pub(crate) fn by_http(member: SocketAddr) -> Option<Found> {
    let target = "/v2/keys/services?recursive=true";
    let answer = request_within(member, "GET", target, &[], b"", PATIENCE).ok()?;
    if answer.status == 404 {
        return Some(Found::new());
    }
    let listed: Value = (answer.status == 200).then(|| answer.json())?;
    let mut found = Found::new();
    for service in listed["node"]["nodes"].as_array().into_iter().flatten() {
        let name = service["key"].as_str().unwrap().rsplit('/').next().unwrap();
        for place in service["nodes"].as_array().into_iter().flatten() {
            let place: SocketAddr = place["value"].as_str().unwrap().parse().unwrap();
            found.entry(name.to_owned()).or_default().insert(place.ip());
        }
    }
    Some(found)
}

/// The addresses that a server gives for a service; none if it does not answer, or knows nothing yet.
pub(crate) fn by_dns(server: SocketAddr, service: &str) -> Option<BTreeSet<IpAddr>> {
    let mut question = Message::new(fastrand::u16(..), MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(format!("{service}.berth.")).unwrap();
    question.add_query(Query::query(name, RecordType::A));
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.send(&question.to_vec().unwrap()).ok()?;
    let mut answer = [0; 4096];
    let length = socket.recv(&mut answer).ok()?;
    let answer = Message::from_vec(&answer[..length]).unwrap();
    assert!(!answer.metadata.truncation, "{service} has too many addresses");
    let code = answer.metadata.response_code;
    if code == ResponseCode::ServFail {
        return None;
    }
    let addresses = answer.answers.iter().map(|record| {
        let RData::A(address) = &record.data else {
            panic!("{service}: {}", record.data)
        };
        IpAddr::V4(address.0)
    });
    let addresses: BTreeSet<IpAddr> = addresses.collect();
    assert_eq!(
        code == ResponseCode::NXDomain,
        addresses.is_empty(),
        "{service}: {answer}"
    );
    Some(addresses)
}

/// Whom to ask about which names.
#[derive(Debug, Clone, Default)]
pub(crate) struct Questions {
    pub(crate) http: Vec<SocketAddr>,
    pub(crate) dns: Vec<SocketAddr>,
    pub(crate) names: Vec<String>,
}

/// One who asks all the time. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct Watchman {
    questions: Arc<Mutex<Questions>>,
    /// Nothing is sent: its end is the signal.
    going_on: Option<Sender<()>>,
    thread: Option<JoinHandle<Seen>>,
}

/// What a watchman saw.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) answers: u64,
    /// Answers that named another service's address.
    pub(crate) strangers: Vec<String>,
}

impl Watchman {
    /// To be called where all servers are reached.
    pub(crate) fn start(owners: Owners) -> Watchman {
        let questions = Arc::new(Mutex::new(Questions::default()));
        let (going_on, end) = channel();
        let asked = Arc::clone(&questions);
        let thread = std::thread::spawn(move || {
            fastrand::seed(berth_harness::seed(1));
            let mut seen = Seen::default();
            while end.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let questions = asked.lock().unwrap_or_else(PoisonError::into_inner).clone();
                watch(&questions, &owners, &mut seen);
            }
            seen
        });
        Watchman {
            questions,
            going_on: Some(going_on),
            thread: Some(thread),
        }
    }

    pub(crate) fn ask_for(&self, questions: Questions) {
        *self.questions.lock().unwrap_or_else(PoisonError::into_inner) = questions;
    }

    pub(crate) fn end(mut self) -> Seen {
        self.going_on = None;
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Watchman {
    fn drop(&mut self) {
        self.going_on = None;
        // A test that fails says why by itself.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Asks one of them something.
fn watch(questions: &Questions, owners: &Owners, seen: &mut Seen) {
    let before = owners.now();
    let answers: Found = if fastrand::u8(..) < LISTS {
        let member = fastrand::choice(&questions.http);
        member.and_then(|member| by_http(*member)).unwrap_or_default()
    } else {
        let asked = fastrand::choice(&questions.dns).zip(fastrand::choice(&questions.names));
        let answer = asked.and_then(|(server, name)| Some((name.clone(), by_dns(*server, name)?)));
        answer.into_iter().collect()
    };
    let after = owners.now();
    for (name, answer) in answers {
        seen.answers += 1;
        let strangers = strangers(&name, &answer, &before, &after).into_iter();
        let line = |(address, owner)| format!("{name} was said to be at {address}, which is {owner:?}");
        seen.strangers.extend(strangers.map(line));
    }
}
