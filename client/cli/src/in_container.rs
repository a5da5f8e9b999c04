//! Lets the commands for keys and services find a container's own keys socket.

use std::net::{Ipv4Addr, TcpStream};

use berth_wire::access::{KEYS_ADDRESS, KEYS_HOST, KEYS_PORT, KEYS_URL};

use crate::args::Command;
use crate::remote::Subject;

/// The endpoint to use instead of the default one. A store in the container itself comes first, and a command about a
/// store's members or health must never describe another one.
pub(crate) fn own_endpoint(command: &Command) -> Option<&'static str> {
    use Command as C;
    let is_about_store = matches!(
        command,
        C::Backup(_) | C::Member(_) | C::User(_) | C::Role(_) | C::Auth(_) | C::ClusterHealth(_) | C::Export(_) | C::Ui
    );
    let uses_keys = matches!(command, C::Rm(_)) || Subject::of(command) == Subject::Store && !is_about_store;
    (uses_keys && is_in_container() && TcpStream::connect((Ipv4Addr::LOCALHOST, KEYS_PORT)).is_err())
        .then_some(KEYS_URL)
}

pub(crate) fn is_in_container() -> bool {
    std::fs::read_to_string("/etc/hosts").is_ok_and(|hosts| names_socket(&hosts))
}

fn names_socket(hosts: &str) -> bool {
    hosts.lines().map(str::split_whitespace).any(|mut words| {
        words.next().is_some_and(|address| address.parse() == Ok(KEYS_ADDRESS)) && words.any(|name| name == KEYS_HOST)
    })
}
