//! Records this host's usage, and merges it with the other hosts'.

mod host;
mod recorder;
mod requests;
mod saver;

use std::sync::Arc;
use std::time::Duration;

use berth_futures::{boxed, spawn_blocking};
use berth_usage::{Archive, Frame, Host, MAX_BYTES, Merge, Part, Selection};
use berth_wire::grants::Projects;
use berth_wire::usage::{UsageQuery, UsageReport};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::all_hosts::Question;
use super::{Cluster, ClusterSettings};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::transport::http::{BufferedResponse, url_encode};
pub(super) use recorder::record;
use saver::Saver;

/// The route of one host's part of the usage.
const LOCAL_USAGE_PATH: &str = "/berth/usage/local";
/// Further reads wait, so that a disk that hangs holds few threads.
const MAX_READS: usize = 4;
/// Further reports wait, which bounds the memory that clients can make them take.
const MAX_MERGES: usize = 4;
/// After this long, a host's disk counts as hanging.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A host that has not responded by then is named as missing.
const MERGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A disk that takes longer must not hold up the daemon's stop.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Usage {
    archive: Archive,
    /// The minute that is being measured.
    unsaved: watch::Sender<Option<Frame>>,
    reads: Arc<Semaphore>,
    merges: Semaphore,
}

impl Usage {
    pub(super) fn new(settings: &ClusterSettings) -> Self {
        Self {
            archive: Archive::new(&settings.data_dir.join("usage"), MAX_BYTES),
            unsaved: watch::Sender::default(),
            reads: Arc::new(Semaphore::new(MAX_READS)),
            merges: Semaphore::new(MAX_MERGES),
        }
    }
}

impl Cluster {
    /// The usage on all hosts that respond. With `projects`, only theirs.
    pub(crate) async fn usage_report(
        &self,
        query: UsageQuery,
        projects: Option<&Projects>,
    ) -> Result<UsageReport, ClusterError> {
        let selection = Selection::new(query, now()).map_err(|error| ClusterError::bad_request(error.to_string()))?;
        let selection = selection.within(projects.cloned());
        let encoded = serde_json::json!(selection).to_string();
        let question = Question {
            target: format!("{LOCAL_USAGE_PATH}?selection={}", url_encode(&encoded)),
            timeout: MERGE_TIMEOUT,
            concerns: &|host| selection.concerns_host(host),
        };

        let _permit = self.usage.merges.acquire().await;
        let mut sum = Merge::default();
        let mut receive = |_: &str, response: BufferedResponse| {
            let part: Option<Part> = response.json().ok()?;
            part.map(|part| sum.add(part))
        };
        let others = boxed(self.ask_other_hosts(question, &mut receive));
        let (own, mut missing_hosts) = tokio::join!(boxed(self.own_usage(selection.clone())), others);

        match own {
            Some(own) => sum.add(own),
            None => missing_hosts.push(self.own_name()),
        }
        if let Some(joined) = self.joined() {
            for (_, departure) in joined.store.snapshot().departures_since(0) {
                sum.add_departure(&selection, &departure.name, departure.time);
            }
        }
        Ok(sum.into_report(&selection, missing_hosts))
    }

    /// Saves the current minute, before the daemon stops.
    pub(super) async fn save_usage(&self) {
        if let Some(frame) = self.usage.unsaved.send_replace(None) {
            let mut saver = Saver::new(self.usage.archive.clone(), self.settings.data_dir.clone());
            drop(timeout(LAST_SAVE_TIMEOUT, saver.save(frame)).await);
        }
    }

    /// What this host has recorded; `None` if its disk hangs.
    pub(crate) async fn own_usage(&self, selection: Selection) -> Option<Part> {
        let usage = &self.usage;
        let host = Host {
            name: self.own_name(),
            membership: self.host_id().map(|id| id.to_string()),
        };
        if !selection.concerns_host(&host.name) {
            return Some(Part::default());
        }

        let read = async {
            let permit = Arc::clone(&usage.reads).acquire_owned().await;
            let (archive, unsaved) = (usage.archive.clone(), usage.unsaved.borrow().clone());
            let read = spawn_blocking(move || {
                let _permit = permit;
                archive.read(&selection, &host, unsaved.as_ref(), now())
            });
            read.await.ok()
        };
        timeout(READ_TIMEOUT, read).await.ok()?
    }
}
