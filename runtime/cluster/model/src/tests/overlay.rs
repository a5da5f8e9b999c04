//! The cluster network on the test cluster.

mod addresses;
mod held;
mod incremental;
mod liveness;
mod paths;
mod probes;

use std::collections::BTreeSet;

use berth_wire::network::{Mode, NetworkSetting};
use berth_wire::transaction::Transaction;
use serde_json::{Value, json};

use super::cluster::Cluster;
use crate::network::{TunnelDocument, change_setting, create_overlay, publish_tunnel};
use crate::tests::host_id;

fn tunnel_of(host: &str) -> TunnelDocument {
    TunnelDocument {
        endpoint: Some(([192, 0, 2, host.as_bytes()[0]], 2377).into()),
        public_key: "0".repeat(64),
        ..TunnelDocument::new(host_id(host))
    }
}

impl Cluster {
    /// Hosts a to d, numbered from 1, and the overlay `red`. For `groups` see [`Self::link`].
    pub(super) fn with_network(groups: &[&str]) -> Self {
        let mut cluster = Self::with_hosts(&["a", "b", "c", "d"]);
        cluster.switch(Mode::Encrypted, "").unwrap();
        cluster.link(groups);
        assert!(cluster.write(&cluster.new_overlay("red", json!({"Name": "red"})).unwrap()));
        cluster
    }

    /// Publishes that only the hosts within each group, such as `"ab"`, reach each other.
    pub(super) fn link(&mut self, groups: &[&str]) {
        for host in ["a", "b", "c", "d"] {
            let peers = groups
                .iter()
                .filter(|group| group.contains(host))
                .flat_map(|group| group.bytes());
            let mut tunnel = tunnel_of(host);
            tunnel.reachable = peers.map(|letter| letter - b'a' + 1).collect();
            if let Some(transaction) = publish_tunnel(&self.state, &tunnel, None).unwrap() {
                assert!(self.write(&transaction));
            }
        }
    }

    fn switch(&mut self, mode: Mode, range: &str) -> Result<(), String> {
        let routes = BTreeSet::from(["10.57.0.0/24", "0.0.0.0/1"].map(|route| route.parse().unwrap()));
        let change = change_setting(
            &self.state,
            &NetworkSetting {
                mode,
                range: range.parse().ok(),
            },
            &routes,
        );
        assert!(self.write(&change.map_err(|error| error.to_string())?.unwrap()));
        Ok(())
    }

    fn new_overlay(&self, id: &str, request: Value) -> Result<Transaction, crate::CommandError> {
        create_overlay(
            &self.state,
            id,
            self.state.index.cast_signed(),
            &serde_json::from_value(request).unwrap(),
        )
    }
}
