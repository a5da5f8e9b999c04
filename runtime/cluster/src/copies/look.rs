//! The agent's own look at its engine. It begins from nothing at each start: the last word before a reboot is worth nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_scheduler::{Activity, Local, LocalCopy, Tie};
use berth_wire::cluster::Reserved;
use berth_wire::docker::{ContainerInspect, ContainerSummary, ImageSummary};
use serde_json::Value;

use super::documents::{network_body, networks_of, ports_of, resources, shared_with};
use super::facts::facts;
use super::news::Changed;
use super::{Outcome, Warnings};
use crate::cluster::Active;
use crate::refusal::Refusal;

/// A container of the host's own socket, as far as it concerns the cluster's.
#[derive(Debug)]
struct Neighbour {
    name: String,
    reserved: Reserved,
    /// What it shares, and itself.
    ties: BTreeSet<Tie>,
}

#[derive(Debug, Default)]
pub(super) struct Look {
    pub(super) local: Local,
    has_looked: bool,
    /// The cluster's containers.
    placed: BTreeMap<String, Arc<ContainerInspect>>,
    neighbours: BTreeMap<String, Neighbour>,
    /// Bodies that create networks anew, by their ids.
    networks: BTreeMap<String, Value>,
    warnings: Warnings,
}

impl Look {
    /// A step for a container has ended.
    pub(super) fn learn(&mut self, host: &Active, id: &str, outcome: Outcome) {
        if outcome.is_touched {
            host.news.of_container(id);
        }
        if !outcome.warnings.is_empty() {
            self.warnings.insert(id.to_owned(), outcome.warnings);
        }
        self.local
            .failures
            .extend(outcome.failure.map(|failure| (id.to_owned(), failure)));
    }

    /// Looks at what has changed; true if anything has. After a failure all is looked at the next time.
    pub(super) async fn refresh(&mut self, host: &Active) -> Result<bool, Refusal> {
        let mut changed = host.news.take();
        changed.everything |= !self.has_looked;
        if !changed.everything && !changed.images && changed.containers.is_empty() {
            return Ok(false);
        }
        let looked = self.look_at(host, changed).await;
        if looked.is_err() {
            host.news.note(|changed| changed.everything = true);
        }
        looked.map(|()| true)
    }

    async fn look_at(&mut self, host: &Active, mut changed: Changed) -> Result<(), Refusal> {
        if changed.everything {
            let all: Vec<ContainerSummary> =
                host.look_up("/containers/json?all=1").await?.unwrap_or_default();
            let known = self.placed.keys().chain(self.neighbours.keys()).cloned();
            changed.containers.extend(
                all.into_iter()
                    .map(|one| one.id)
                    .chain(known)
                    .chain(host.records.ids()),
            );
        }
        if changed.everything || changed.images {
            let images: Vec<ImageSummary> = host.look_up("/images/json?all=1").await?.unwrap_or_default();
            self.local.images = images.into_iter().map(|image| image.id).collect();
        }
        let mut has_other_neighbours = false;
        for id in &changed.containers {
            has_other_neighbours |= self.inspect(host, id).await?;
        }
        if !std::mem::replace(&mut self.has_looked, true) {
            // The process has ended between the record and the create, or between the removal and the end of the record.
            for id in host
                .records
                .ids()
                .iter()
                .filter(|id| !self.placed.contains_key(*id))
            {
                host.records.remove(id).await?;
            }
        }
        if has_other_neighbours {
            changed.containers.extend(self.placed.keys().cloned());
            host.set_reserved(self.reserved());
        }
        for id in &changed.containers {
            self.describe(host, id);
        }
        Ok(())
    }

    /// True if it is, or was, a container of the host's own socket.
    async fn inspect(&mut self, host: &Active, id: &str) -> Result<bool, Refusal> {
        let seen: Option<ContainerInspect> = host.look_up(&format!("/containers/{id}/json")).await?;
        let was_neighbour = self.neighbours.remove(id).is_some();
        self.placed.remove(id);
        let Some(seen) = seen else {
            return Ok(was_neighbour);
        };
        if host.records.get(id).is_none() {
            self.neighbours.insert(id.to_owned(), self.neighbour(&seen));
            return Ok(true);
        }
        for (_, network) in networks_of(&seen) {
            if !self.networks.contains_key(network)
                && let Some(document) = host.look_up(&format!("/networks/{network}")).await?
            {
                self.networks.insert(network.to_owned(), network_body(&document));
            }
        }
        self.placed.insert(id.to_owned(), Arc::new(seen));
        Ok(was_neighbour)
    }

    fn neighbour(&self, seen: &ContainerInspect) -> Neighbour {
        let named = shared_with(&seen.host_config).filter_map(|word| {
            let mut placed = self.placed.values();
            placed.find(|one| one.id.starts_with(word) || one.name.trim_start_matches('/') == word)
        });
        let containers = named
            .map(|one| &one.id)
            .chain([&seen.id])
            .cloned()
            .map(Tie::Container);
        let networks = networks_of(seen).map(|(_, id)| Tie::Network(id.to_owned()));
        let reserved = Reserved {
            ports: ports_of(&seen.network_settings.ports)
                .map(|(_, port)| port)
                .collect(),
            ..resources(&seen.host_config)
        };
        Neighbour {
            name: seen.name.trim_start_matches('/').to_owned(),
            reserved: if seen.state.running {
                reserved
            } else {
                Reserved::default()
            },
            ties: containers.chain(networks).collect(),
        }
    }

    fn reserved(&self) -> Reserved {
        let mut sum = Reserved::default();
        for Neighbour { reserved, .. } in self.neighbours.values() {
            sum.memory = sum.memory.saturating_add(reserved.memory);
            sum.nano_cpus = sum.nano_cpus.saturating_add(reserved.nano_cpus);
            sum.ports.extend(reserved.ports.iter().cloned());
        }
        sum
    }

    /// Brings what the reconciliation knows of a container up to date.
    fn describe(&mut self, host: &Active, id: &str) {
        let Some(record) = host.records.get(id) else {
            self.local.copies.remove(id);
            self.warnings.remove(id);
            if self.placed.is_empty() {
                self.networks.clear();
            }
            return;
        };
        let facts = self.placed.get(id).map(|seen| {
            let mut facts = facts(seen, &record.request, &self.networks);
            facts.warnings = self.warnings.get(id).cloned().unwrap_or_default();
            if host.records.is_starting(id) {
                facts.activity = Activity::Running;
            }
            let itself = Tie::Container(id.to_owned());
            let shares =
                |one: &&Neighbour| one.ties.contains(&itself) || !one.ties.is_disjoint(&facts.needs.ties);
            let neighbour = self.neighbours.values().find(shares);
            let neighbour = neighbour.map(|one| format!("container {} of its own socket", one.name));
            facts.needs.bound = facts.needs.bound.take().or(neighbour);
            facts
        });
        let copy = LocalCopy {
            generation: record.generation,
            request: record.request,
            facts,
        };
        self.local.copies.insert(id.to_owned(), copy);
    }
}
