//! What a caller sees of a name. DNS, links, v2 lookups and Consul's API only render the result of
//! [`Services::catalog`], so they agree (ADR 41). The rules are the tables in `docs/reference/discovery.md`.
//!
//! ```text
//!   the store's keys and documents ─┐
//!   this host's own containers ─────┼─► which project? ─► which address? ─► which ports? ─► is its host up?
//!   the mesh's probes ──────────────┘     (names.rs)        (address.rs)      (ports.rs)
//! ```
//!
//! No I/O.

mod address;
mod attributes;
mod caller;
mod names;
mod ports;

use std::time::Instant;

pub use address::Address;
pub use caller::{Caller, Reader, Who};
pub use names::{Meaning, qualified_name, splits};
use ports::PortRole;

use crate::announce::PrivateAttributes;
use crate::registrations::{Endpoint, InstanceInfo, LastWrite, Services};

/// One port of one instance, as a caller gets it.
#[derive(Debug)]
pub struct Entry<'a> {
    /// Its key in the store; `None` if it is critical, which only Consul's lists show.
    pub key: Option<&'a str>,
    /// The project that goes before the stored name, if the caller has asked for `PROJECT_NAME`.
    pub project_prefix: Option<&'a str>,
    /// The registration.
    pub endpoint: &'a Endpoint,
    /// The key's last change.
    pub written: &'a LastWrite,
    /// Where the caller connects, or why it does not see the instance.
    pub verdict: Result<Address, Hidden>,
    /// Set while the cache has only a part of a change. A reader that can wait asks again.
    pub pending: Option<Pending>,
    role: PortRole,
    /// Not for every caller.
    stored_private_attributes: Option<&'a PrivateAttributes>,
}

/// Why a caller does not see an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hidden {
    /// To this caller, the name means another project's service.
    OtherProject,
    /// It reaches none of the instance's addresses.
    OutOfReach,
    /// The instance's host misses probes, and another instance remains.
    HostDown,
    /// The instance's host has said that it is gone, but cannot tell the store.
    Withdrawn,
    /// The port is in maintenance or fails a check. For an address, all that stand for the instance do.
    Critical,
}

/// What the cache is about to learn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pending {
    /// The key's document or its deletion, by this time.
    Document(Instant),
    /// The deletion of the key, since its container on this host has exited.
    Deletion,
}

/// A registration under one stored name.
struct Candidate<'a> {
    key: Option<&'a str>,
    endpoint: &'a Endpoint,
    written: &'a LastWrite,
    role: PortRole,
}

impl<'a> Entry<'a> {
    /// Where the caller connects, if it sees the instance.
    pub fn address(&self) -> Option<&Address> {
        self.verdict.as_ref().ok()
    }

    /// The instance, if it has a document.
    pub fn instance(&self) -> Option<&'a InstanceInfo> {
        self.endpoint.instance.as_deref()
    }
}

impl Services {
    /// The instances of a lowercase name that pass `filter`, with those that the caller does not see.
    pub fn catalog(&self, caller: &Caller<'_>, name: &str, filter: &dyn Fn(&Endpoint) -> bool) -> Vec<Entry<'_>> {
        self.entries(caller, name, self.meaning(caller, name), None, filter)
    }

    /// Like [`Self::catalog`], for a reader that keeps the name's [`Meaning`]. Unless that
    /// [depends on all instances](Meaning::depends_on_all), `only` limits the work to one key, with the name as asked.
    pub fn entries(
        &self,
        caller: &Caller<'_>,
        name: &str,
        meaning: Meaning,
        only: Option<&str>,
        filter: &dyn Fn(&Endpoint) -> bool,
    ) -> Vec<Entry<'_>> {
        // A filter selects among the ports that the reader shows, and must not change which those are.
        let filters_last = caller.reader.compares_ports();
        let is_needed = |endpoint: &Endpoint| filters_last || filter(endpoint);

        let mut entries = Vec::new();
        for (project, stored) in splits(name).filter(|_| meaning.has_aliases) {
            let start = self.directory.len() + 1;
            let only = only.map(|key| [&key[..start], &key[start + project.len() + 1..]].concat());
            for candidate in self.candidates(caller, stored, only.as_deref()) {
                let instance = candidate.endpoint.instance.as_deref();
                let prefix = instance.and_then(|instance| names::alias_prefix(instance, project, stored, name));
                if prefix.is_some() && is_needed(candidate.endpoint) {
                    entries.push(self.judge(caller, name, meaning, candidate, prefix));
                }
            }
        }

        for candidate in self.candidates(caller, name, only) {
            if is_needed(candidate.endpoint) {
                entries.push(self.judge(caller, name, meaning, candidate, None));
            }
        }

        ports::choose(caller.reader, &mut entries);
        if filters_last {
            entries.retain(|entry| filter(entry.endpoint));
        }
        avoid_doubtful_hosts(caller, &mut entries);
        entries
    }

    /// Whether a name may have keys that the caller has seen until recently, and whose deletion is yet to come.
    pub fn has_leftovers(&self, caller: &Caller<'_>, name: &str) -> bool {
        let has_ended = |instance: &InstanceInfo| {
            instance.is_on_this_host && caller.local.is_some_and(|local| !local.runs(&instance.id))
        };
        let is_leftover = |entry: &Entry<'_>| match entry.verdict {
            Ok(_) => entry.pending.is_some(),
            Err(Hidden::OutOfReach) => entry.pending.is_some() || entry.instance().is_some_and(has_ended),
            Err(Hidden::HostDown | Hidden::Withdrawn) => true,
            Err(Hidden::OtherProject | Hidden::Critical) => false,
        };
        self.own_state.is_some() || self.catalog(caller, name, &|_| true).iter().any(is_leftover)
    }

    /// What is registered under a stored name. While the store lacks changes of this host's containers, the engine's
    /// state replaces theirs.
    fn candidates(&self, caller: &Caller<'_>, name: &str, only: Option<&str>) -> Vec<Candidate<'_>> {
        let mut candidates = self.stored_candidates(caller, name, only);
        let Some(own_state) = &self.own_state else {
            return candidates;
        };

        let mut unmatched = own_state.services.stored_candidates(caller, name, None);
        candidates.retain_mut(|stored| {
            let is_same = |current: &Candidate<'_>| {
                current.key.is_some() == stored.key.is_some() && current.endpoint.replaces(stored.endpoint)
            };
            let Some(index) = unmatched.iter().position(is_same) else {
                return !own_state.has(stored.endpoint);
            };
            let current = unmatched.swap_remove(index);
            (stored.endpoint, stored.role) = (current.endpoint, current.role);
            true
        });
        candidates.extend(unmatched);
        candidates
    }

    fn stored_candidates(&self, caller: &Caller<'_>, name: &str, only: Option<&str>) -> Vec<Candidate<'_>> {
        let keys = self.keys_of(name, only).map(|(key, endpoint)| (Some(&**key), endpoint));
        let critical = if caller.reader.needs_critical_ports() {
            self.instances.critical_endpoints(name)
        } else {
            Vec::new()
        };

        let all = keys.chain(critical.into_iter().map(|endpoint| (None, endpoint)));
        let candidates = all.map(|(key, endpoint)| Candidate {
            key,
            endpoint,
            written: &endpoint.written,
            role: PortRole::of(endpoint, name, key.is_some()),
        });
        candidates.collect()
    }

    /// Decides whether and at which address the caller sees a candidate. `project_prefix` is set if the caller has
    /// asked for it as `PROJECT_NAME`.
    fn judge<'a>(
        &'a self,
        caller: &Caller<'_>,
        name: &str,
        meaning: Meaning,
        candidate: Candidate<'a>,
        project_prefix: Option<&'a str>,
    ) -> Entry<'a> {
        let endpoint = candidate.endpoint;
        let verdict = if meaning.admits(caller, name, endpoint, project_prefix.is_some()) {
            caller.address_of(endpoint)
        } else {
            Err(Hidden::OtherProject)
        };

        let can_wait = matches!(caller.reader, Reader::Keys | Reader::Consul);
        let is_final = endpoint.instance.is_some() && verdict == Err(Hidden::OtherProject);
        let pending = if can_wait && !is_final {
            self.pending_change(caller, endpoint, verdict.as_ref().ok())
        } else {
            None
        };

        let instance = endpoint.instance.as_ref().filter(|one| one.has_private_attributes);
        Entry {
            key: candidate.key,
            project_prefix,
            endpoint,
            written: candidate.written,
            verdict,
            pending,
            role: candidate.role,
            stored_private_attributes: instance.and_then(|one| self.private_attributes.get(&one.id)),
        }
    }

    /// What the cache is about to learn of an endpoint. `address` is where the caller would connect.
    fn pending_change(&self, caller: &Caller<'_>, endpoint: &Endpoint, address: Option<&Address>) -> Option<Pending> {
        let has_exited = address.is_some_and(|address| caller.has_exited(endpoint, address));
        match self.document_deadline(endpoint) {
            Some(deadline) => Some(Pending::Document(deadline)),
            None if has_exited => Some(Pending::Deletion),
            None => None,
        }
    }
}

/// Probes alone never take the last instance, since they may be all that fails.
fn avoid_doubtful_hosts(caller: &Caller<'_>, entries: &mut [Entry<'_>]) {
    let Some(network) = caller.network().filter(|network| network.has_doubts()) else {
        return;
    };
    let serves = |entry: &Entry<'_>| entry.key.is_some() && entry.verdict.is_ok() && !network.is_down(entry.endpoint);
    if entries.iter().any(serves) {
        for entry in entries.iter_mut().filter(|entry| network.is_down(entry.endpoint)) {
            entry.verdict = entry.verdict.clone().and(Err(Hidden::HostDown));
        }
    }
}
