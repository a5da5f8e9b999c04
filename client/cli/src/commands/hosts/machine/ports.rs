//! A machine's two Docker API ports: one for its engine, and one for the whole cluster.

use anyhow::Context;
use berth_wire::cluster::Machine;
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};
use toml::Table;

use super::shell::Shell;

/// The port that docker-machine gave a Swarm master.
pub(super) const DEFAULT_CLUSTER_PORT: u16 = 3376;

/// The `berth serve` flag that opens the cluster port.
pub(super) const CLUSTER_PORT_FLAG: &str = "listen-cluster";

/// The URL at which clients reach a port of the machine.
pub(super) fn client_url(Machine { address, .. }: &Machine, port: u16) -> String {
    if address.contains(':') {
        format!("tcp://[{address}]:{port}")
    } else {
        format!("tcp://{address}:{port}")
    }
}

/// The URL with which the machine listens on all its addresses.
pub(super) fn listen_url(machine: &Machine, port: u16) -> String {
    let wildcard = if machine.address.contains(':') {
        "[::]"
    } else {
        "0.0.0.0"
    };
    format!("tcp://{wildcard}:{port}")
}

pub(super) fn engine_url(machine: &Machine) -> String {
    client_url(machine, machine.engine_port)
}

/// The URL of the cluster port, according to the configuration file on the machine.
pub(super) fn cluster_url(machine: &Machine) -> anyhow::Result<String> {
    let Machine { name, settings, .. } = machine;
    let text = Shell::for_machine(machine)?.run_service_action(&["configuration"])?;
    // The parser's error would quote the file, which may contain a password.
    let table = text.parse::<Table>().ok();
    let table = table.with_context(|| format!("{name}: {settings}/berth.toml is not valid TOML"))?;
    let port = table.get(CLUSTER_PORT_FLAG).and_then(|urls| {
        let url = urls.get(0).unwrap_or(urls).as_str()?;
        url.rsplit(':').next()?.parse().ok()
    });
    let free_port = DEFAULT_CLUSTER_PORT + u16::from(machine.engine_port == DEFAULT_CLUSTER_PORT);
    let no_port = || {
        MessageError(message!(
            "{name} has no cluster port. Set {CLUSTER_PORT_FLAG} = \"{}\" in {settings}/berth.toml there, then run: {}",
            listen_url(machine, free_port),
            Remedy::new("berth machine upgrade").arg(name)
        ))
    };
    Ok(client_url(machine, port.ok_or_else(no_port)?))
}
