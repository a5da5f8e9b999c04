//! Names that somebody outside of the engine answers for its containers.

use std::fmt::{self, Debug};
use std::net::SocketAddr;
use std::pin::Pin;

/// What an address comes to for the container that asks; none when it leads nowhere from there.
pub type AddressTranslator<'a> = dyn Fn(SocketAddr) -> Option<SocketAddr> + 'a;

/// What becomes of a container's question.
pub enum ServiceAnswer {
    /// The whole answer, a message of DNS.
    Message(Vec<u8>),
    /// The name is nobody's here.
    Unknown,
    /// Something has to be found out first: when this has ended, the same question has an answer.
    Later(Pin<Box<dyn Future<Output = ()> + Send>>),
}

impl Debug for ServiceAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Message(_) => "Message",
            Self::Unknown => "Unknown",
            Self::Later(_) => "Later",
        })
    }
}

/// Answers what containers ask by DNS and the engine itself does not know, before the host's name servers are asked.
pub trait ServiceNames: Debug + Send + Sync {
    /// Answers a message of DNS. It must not wait for anything. `stream` when the answer may be of any length.
    fn resolve(&self, question: &[u8], is_tcp: bool, reach: &AddressTranslator<'_>) -> ServiceAnswer;
}
