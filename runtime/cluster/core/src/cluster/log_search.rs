//! Searches the logs of all hosts. Each filters its own, so that only matches travel.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_cluster_model::Departure;
use berth_cluster_model::deployers::project_of_service;
use berth_futures::boxed;
use berth_wire::clock::{NANOS_PER_SECOND, render_zulu};
use berth_wire::grants::Projects;
use berth_wire::log_search::{FoundLines, LOG_SEARCH_PATH, LogSearch, Matches};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::Cluster;
use super::all_hosts::Question;
use crate::transport::http::BufferedResponse;

/// A host reads several GB of logs in this time. After it, the host says that the search is too wide.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(50);
/// Leaves a host the time to say that.
const MERGE_TIMEOUT: Duration = Duration::from_secs(55);

/// Each search of this host's logs takes a core. Further ones wait.
static SEARCHES: Semaphore = Semaphore::const_new(2);
/// Each merge holds the responses of several hosts. Further ones wait.
static MERGES: Semaphore = Semaphore::const_new(2);

/// Says that the lines of a host that has left cannot be read.
pub(crate) fn departure_notice(departure: &Departure) -> String {
    let (name, time) = (&departure.name, departure.time.saturating_mul(NANOS_PER_SECOND));
    let time = render_zulu(time, false);
    format!("host {name}: it left the cluster at {time}, so any lines of it are gone")
}

impl Cluster {
    pub(crate) async fn search_logs(&self, search: LogSearch) -> FoundLines {
        let _permit = MERGES.acquire().await;
        let question = Question {
            target: format!("{LOG_SEARCH_PATH}?local=1&{}", search.to_query()),
            timeout: MERGE_TIMEOUT,
            concerns: &|_| true,
        };
        let mut matches = Matches::new(search.clone());
        let mut receive = |host: &str, response: BufferedResponse| {
            let part = response.json().ok();
            part.map(|part| matches.merge(host, part))
        };
        let others = boxed(self.ask_other_hosts(question, &mut receive));
        let (own, missing_hosts) = tokio::join!(boxed(self.search_own_logs(search.clone())), others);

        matches.merge(&self.own_name(), own);
        for host in missing_hosts {
            matches.add_notice(format!(
                "host {host}: it does not respond, or its release cannot search"
            ));
        }
        if let Some(joined) = self.joined() {
            for (_, departure) in joined.store.snapshot().departures_since(search.since) {
                matches.add_notice(departure_notice(departure));
            }
        }
        matches.finish()
    }

    pub(crate) async fn search_own_logs(&self, search: LogSearch) -> FoundLines {
        let found = async {
            let _permit = SEARCHES.acquire().await;
            let engine = self.engine_slot.wait().await;
            let names = self.service_names(Projects::from_parameter(&search.projects).as_ref());
            engine.search_logs(search, names).await
        };
        let cause = match timeout(SEARCH_TIMEOUT, found).await {
            Ok(Ok(found)) => return found,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("it has too many to search in {SEARCH_TIMEOUT:?}; choose a shorter time"),
        };
        FoundLines {
            notices: vec![format!("its lines are missing: {cause}")],
            ..FoundLines::default()
        }
    }

    /// By ID. With `projects`, only theirs.
    fn service_names(&self, projects: Option<&Projects>) -> BTreeMap<String, String> {
        let mut names = BTreeMap::new();
        if let Some(joined) = self.joined() {
            for (id, service) in &joined.store.snapshot().services.all {
                if projects.is_none_or(|projects| projects.owns(project_of_service(service))) {
                    names.insert(id.to_string(), service.name.clone());
                }
            }
        }
        names
    }
}
