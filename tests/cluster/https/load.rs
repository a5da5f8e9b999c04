//! Clients that send GETs and POSTs to some hosts, and the application's journal of the POSTs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use super::*;

/// See `load` in `web/clients.go`.
const CLIENTS_PER_HOST: usize = 6;

/// One request.
#[derive(Debug)]
pub(super) struct Outcome {
    /// The method, the host's address and the kind of connection, separated by slashes.
    pub(super) client: String,
    id: String,
    /// The page, or `error` and the cause.
    pub(super) result: String,
}

impl Outcome {
    fn is_lost(&self) -> bool {
        self.result.starts_with("error")
    }
}

pub(super) struct Load {
    process: Process,
    client_count: usize,
    journal: PathBuf,
    /// The number of requests that have been checked.
    checked: usize,
}

impl Load {
    /// The flags of a service that takes the load.
    pub(super) fn service_flags(site: &Site) -> String {
        let journal = site.hosts().path(0, "journal");
        fs::create_dir_all(&journal).unwrap();
        format!(
            "--mount type=bind,src={},dst=/journal --health-cmd 'wget -qO- http://127.0.0.1:8080/' \
             --health-interval 1s --health-retries 100",
            journal.display()
        )
    }

    /// Starts the clients, and waits for their first responses.
    #[track_caller]
    pub(super) fn start(site: &Site, name: &str, hosts: &[u8]) -> Self {
        let addresses = Vec::from_iter(hosts.iter().map(|host| site.hosts().lan.address(*host).to_string()));
        let mut load = Self {
            process: site.spawn_web(&format!("load {name} {}", addresses.join(" ")), &site.ca.root_file()),
            client_count: CLIENTS_PER_HOST * hosts.len(),
            journal: site.hosts().path(0, "journal/posts"),
            checked: 0,
        };
        load.assert_none_lost("the start");
        load
    }

    /// The number of requests that have been checked.
    pub(super) fn checked_count(&self) -> usize {
        self.checked
    }

    fn outcomes_after(&self, count: usize) -> Vec<Outcome> {
        let parse = |line: &str| {
            let mut fields = line.strip_suffix('\n')?.splitn(3, ' ').map(str::to_owned);
            Some(Outcome {
                client: fields.next()?,
                id: fields.next()?,
                result: fields.next()?,
            })
        };
        let output = self.process.output();
        output.split_inclusive('\n').skip(count).map_while(parse).collect()
    }

    /// Waits until each client has had two more responses, of which the second was requested after this call.
    /// Returns the requests since the last call, and checks that no task or pair of tasks has seen a POST twice.
    #[track_caller]
    fn take(&mut self) -> Vec<Outcome> {
        let start = self.checked + self.outcomes_after(self.checked).len();
        until("responses for every client", 2 * TIMEOUT, || {
            let mut counts: BTreeMap<String, usize> = BTreeMap::new();
            for outcome in self.outcomes_after(start) {
                *counts.entry(outcome.client.clone()).or_default() += usize::from(!outcome.is_lost());
            }
            (counts.values().filter(|count| **count >= 2).count() == self.client_count).then_some(())
        });
        let outcomes = self.outcomes_after(self.checked);
        self.checked += outcomes.len();
        let (journal, mut seen) = (fs::read_to_string(&self.journal).unwrap(), BTreeSet::new());
        for id in journal.lines() {
            assert!(seen.insert(id), "{id} arrived twice");
        }
        for outcome in outcomes.iter().filter(|outcome| outcome.client.starts_with("POST")) {
            assert!(outcome.is_lost() || seen.contains(outcome.id.as_str()), "{outcome:?}");
        }
        outcomes
    }

    /// The requests that were lost since the last check.
    #[track_caller]
    pub(super) fn take_lost(&mut self) -> Vec<Outcome> {
        self.take().into_iter().filter(Outcome::is_lost).collect()
    }

    /// Returns the page of the last response.
    #[track_caller]
    pub(super) fn assert_none_lost(&mut self, during: &str) -> String {
        let (lost, mut served): (Vec<_>, Vec<_>) = self.take().into_iter().partition(Outcome::is_lost);
        assert!(lost.is_empty(), "lost during {during}: {lost:#?}");
        served.pop().unwrap().result
    }
}
