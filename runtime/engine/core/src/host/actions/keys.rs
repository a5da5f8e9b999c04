//! Gives the containers of a previous engine their keys socket and its name.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::Path;

use berth_plan::Network;
use berth_wire::failure::chain;

use super::Actions;
use super::networks::running_pid;
use crate::host::etc_files;
use crate::model::container::Container;

impl Actions {
    /// Opens and serves a running container's keys socket, also if it was started without one.
    pub(crate) fn reopen_keys_socket(&self, container: &Container) {
        let (shared, id) = (&self.shared, &container.id);
        let Some(address) = shared.keys.address_for(container) else {
            return;
        };
        if let Err(error) = add_hosts_entry(&self.container_dir(id).join("hosts"), address) {
            tracing::warn!(container = id, %error, "cannot update the container's hosts file");
        }
        if container.spec.network != Network::Bridge {
            return;
        }
        let reopen = |pid| shared.launcher.reopen_keys_socket(id, pid, || self.check_running(id));
        match running_pid(container).and_then(reopen) {
            Ok(listener) => shared.keys.serve(container, &self.container_dir(id), listener, None),
            Err(error) => tracing::error!(container = id, error = chain(&error), "cannot reopen the keys socket"),
        }
    }
}

/// Appends to the file, so that the container's own changes stay.
fn add_hosts_entry(path: &Path, address: Ipv4Addr) -> io::Result<()> {
    let content = etc_files::read(path)?;
    let text = String::from_utf8_lossy(&content);
    let mut file = OpenOptions::new().append(true).open(path)?;
    file.write_all(berth_plan::missing_keys_entry(&text, Some(address)).as_bytes())
}
