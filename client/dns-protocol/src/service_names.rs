//! Hook that lets code outside the engine resolve service names for its containers.

use std::fmt::{self, Debug};
use std::pin::Pin;

/// The result of resolving a container's DNS query.
pub enum ServiceAnswer {
    /// A complete encoded DNS response.
    Message(Vec<u8>),
    /// The name is not a service name.
    Unknown,
    /// The query cannot be resolved yet: await this future, which looks up the missing data, then repeat the query.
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

/// Resolves container DNS queries that the engine cannot, before they are forwarded to the host's name servers.
pub trait ServiceNameResolver: Debug + Send + Sync {
    /// Resolves an encoded DNS query of the container with this full ID. Must not block. `is_tcp` lifts the UDP size
    /// limit.
    fn resolve(&self, question: &[u8], is_tcp: bool, container: &str) -> ServiceAnswer;
}
