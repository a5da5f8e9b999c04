//! What the name servers of store and engine share: messages that fit, their framing in streams, the servers of the host, and ports
//! that answer from the address that was asked.
#![forbid(unsafe_code)]

mod datagrams;
mod dropped;
mod fit;
mod forward;
mod framing;
mod host_servers;
mod message;
mod service_names;

pub use datagrams::{
    Asker, DatagramPort, Drops, Source, answer_space, send_from, socket_address, source_space, widen,
};
pub use dropped::{DroppedQuestion, dropped_questions};
pub use fit::fit_answer;
pub use forward::ask;
pub use framing::{read_message, write_message};
pub use host_servers::{HostServers, resolv_conf, resolv_conf_with, with_other_servers};
pub use message::{address_of, fit_foreign, refuse, response, room, without_name};
pub use service_names::{Reach, ServiceAnswer, ServiceNames};
