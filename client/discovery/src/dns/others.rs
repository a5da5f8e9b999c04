//! Names that are no services: the host's name servers are asked, and never in a circle.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_dns::HostServers;
use tokio::sync::watch;

use super::answer::HEAD;
use super::cache::ID;

/// The port of name servers, at which the host's are asked.
const PORT: u16 = 53;

/// What becomes of a question that was sent on: none until there is an answer, or nobody has one.
type Outcome = watch::Receiver<Option<Option<Vec<u8>>>>;

#[derive(Debug)]
pub(super) struct Others {
    servers: HostServers,
    /// Where this process answers itself, at the port of name servers.
    own: Vec<IpAddr>,
    /// Questions that are being asked. Where the host's server asks us in turn, the question comes back: it waits for its own
    /// answer then, once, and is not sent on for ever.
    asked: Mutex<HashMap<Vec<u8>, Outcome>>,
}

impl Others {
    /// For a server that answers at these addresses.
    pub(super) fn new(own: &[SocketAddr]) -> Self {
        let own = own.iter().filter(|address| address.port() == PORT);
        Self {
            servers: HostServers::past_stub(),
            own: own.map(SocketAddr::ip).collect(),
            asked: Mutex::default(),
        }
    }

    fn asked(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Outcome>> {
        // The map is changed by whole entries only.
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer of the first server that has one.
    pub(super) async fn ask(&self, question: &[u8], stream: bool) -> Option<Vec<u8>> {
        let key = key_of(question, stream);
        let (answered, outcome) = watch::channel(None);
        let known = match self.asked().entry(key.clone()) {
            std::collections::hash_map::Entry::Occupied(known) => Some(known.get().clone()),
            std::collections::hash_map::Entry::Vacant(place) => {
                place.insert(outcome);
                None
            }
        };
        if let Some(mut outcome) = known {
            let answer = outcome.wait_for(Option::is_some).await.ok()?.clone().flatten()?;
            return Some(adapt(answer, question));
        }
        let _asking = Asking(self, key);
        let answer = self.servers.ask(question, stream, &self.own_servers()).await;
        // Who waits for it may have gone.
        let _ = answered.send(Some(answer.clone()));
        answer
    }

    /// Those of the host's servers that are ourselves.
    fn own_servers(&self) -> Vec<IpAddr> {
        let everywhere = self.own.iter().any(IpAddr::is_unspecified);
        let is_own = |server: &IpAddr| self.own.contains(server) || (everywhere && is_of_host(*server));
        self.servers.list().iter().copied().filter(is_own).collect()
    }
}

/// Only an address of the host can be taken.
fn is_of_host(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// A question that is being asked, until this is dropped.
struct Asking<'a>(&'a Others, Vec<u8>);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.asked().remove(&self.1);
    }
}

/// The end of the name that a message asks for.
fn end_of_name(question: &[u8]) -> Option<usize> {
    let mut at = HEAD;
    loop {
        match usize::from(*question.get(at)?) {
            0 => return Some(at + 1),
            length => at += length + 1,
        }
    }
}

/// The same for the same question, whatever its number and the size of its letters.
fn key_of(question: &[u8], stream: bool) -> Vec<u8> {
    let mut key = question.get(ID..).unwrap_or_default().to_vec();
    let end = end_of_name(question).map_or(HEAD - ID, |end| end - ID);
    if let Some(name) = key.get_mut(HEAD - ID..end) {
        name.make_ascii_lowercase();
    }
    key.push(u8::from(stream));
    key
}

/// The answer to another one's question with the number and the letters of this one.
fn adapt(mut answer: Vec<u8>, question: &[u8]) -> Vec<u8> {
    let name = HEAD..end_of_name(question).unwrap_or(HEAD);
    for part in [0..ID, name] {
        if let (Some(to), Some(from)) = (answer.get_mut(part.clone()), question.get(part)) {
            to.copy_from_slice(from);
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_that_comes_back_is_known() {
        let question = |id: u8, name: &[u8]| {
            let mut bytes = vec![0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 3];
            bytes.extend(name);
            // Its end, type 65, IN.
            bytes.extend([0, 0, 65, 0, 1]);
            bytes
        };
        let (first, again) = (question(1, b"wEb"), question(2, b"web"));
        assert_eq!(key_of(&first, false), key_of(&again, false));
        assert_ne!(key_of(&first, false), key_of(&first, true));
        assert_ne!(key_of(&first, false), key_of(&question(1, b"wex"), false));
        assert_eq!(adapt(first, &again), again);
        for noise in [&[][..], &[0; 5], &[0; 12], &[9; 14]] {
            assert_eq!(end_of_name(noise), None);
            assert!(!key_of(noise, false).is_empty());
        }
    }
}
