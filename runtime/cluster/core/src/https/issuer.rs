//! The scheduling host's loop over the names that the CA certifies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::{boxed, spawn_blocking};
use berth_scheduler::State;
use berth_scheduler::services::https::renewal::{Name, Step, clean_up};
use berth_wire::https::HttpsSetting;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::acme_client::AcmeClient;
use super::order::Attempt;
use super::{HttpsAgent, concerns_routes};
use crate::identity::machine::now;
use crate::network::wait_for_change;
use crate::schedule::commit_transactions;

/// Names that are checked or ordered at a time. The others wait, those that have waited longest first.
const MAX_CONCURRENT_NAMES: usize = 16;
/// How often the records are compared with the clock.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The work under one setting. Dropping it cancels the attempts, whose orders are resumed later.
#[derive(Default)]
struct Term {
    /// The store index of the setting.
    setting: Option<u64>,
    client: Option<AcmeClient>,
    account_lock: Arc<Mutex<()>>,
    /// Each attempt returns its name, and how long to leave that alone.
    attempts: JoinSet<(String, Duration)>,
    names: BTreeMap<String, Progress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Running {
        renews: bool,
    },
    /// The last attempt asked for a pause. It ends early if the name changes between renewing and resting.
    Paused {
        renews: bool,
        until: Instant,
    },
}

impl HttpsAgent {
    pub(super) fn is_scheduling(&self, state: &State) -> bool {
        let scheduler = state.scheduler.as_ref();
        scheduler.is_some_and(|one| one.host == self.identity.id && one.lease == self.identity.lease)
    }

    pub(super) async fn issue_certificates(self: &Arc<Self>) {
        let (mut views, mut term) = (self.store.view.clone(), Term::default());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let has_work = view.routed_services().next().is_some() || !view.https.names.is_empty();
            let is_active = has_work && self.is_scheduling(&view);
            let setting = view.https.setting.as_ref().map(|setting| setting.index);
            if !is_active || term.setting != setting {
                term = Term::default();
                term.setting = setting;
            }
            if is_active {
                self.start_due_attempts(&view, &mut term).await;
                let deletions = clean_up(&view, now());
                if !deletions.is_empty() {
                    commit_transactions(&self.store, deletions).await;
                }
            }
            tokio::select! {
                changed = wait_for_change(&mut views, view, concerns_routes) => if changed.is_err() { return },
                Some(Ok((name, pause))) = term.attempts.join_next() => {
                    if let Some(progress) = term.names.get_mut(&name) && let Progress::Running { renews } = *progress {
                        *progress = Progress::Paused { renews, until: Instant::now() + pause };
                    }
                }
                () = sleep(POLL_INTERVAL), if is_active => {}
            }
        }
    }

    async fn start_due_attempts(self: &Arc<Self>, state: &State, term: &mut Term) {
        let mut names = state.routed_names();
        names.retain(|_, own| own.is_none());
        let is_running = |progress: &Progress| matches!(progress, Progress::Running { .. });
        term.names
            .retain(|name, progress| is_running(progress) || names.contains_key(name.as_str()));
        let mut due = Vec::new();
        for name in names.into_keys() {
            let record = Name::new(state, name);
            let renews = match record.step(now()) {
                Step::Check | Step::Resume => true,
                Step::Wait(_) if record.failure().is_none() => false,
                Step::Wait(_) => continue,
            };
            match term.names.get(name) {
                Some(Progress::Running { .. }) => {}
                Some(Progress::Paused { renews: did, until }) if *did == renews => {
                    due.extend((*until <= Instant::now()).then_some((!renews, Some(*until), name)));
                }
                Some(Progress::Paused { .. }) | None => due.push((!renews, None, name)),
            }
        }
        due.sort_unstable();
        due.truncate(MAX_CONCURRENT_NAMES.saturating_sub(term.attempts.len()));
        if due.is_empty() {
            return;
        }
        let client = term.client(state.https.setting()).await;
        for (rests, _, name) in due {
            term.names.insert(name.to_owned(), Progress::Running { renews: !rests });
            let attempt = Attempt {
                agent: Arc::clone(self),
                name: name.to_owned(),
                setting: state.https.setting(),
                client: client.as_ref().map(AcmeClient::for_one_name).map_err(String::clone),
                account_lock: Arc::clone(&term.account_lock),
            };
            term.attempts.spawn(boxed(async move {
                let pause = if rests {
                    attempt.follow_advice().await
                } else {
                    attempt.renew().await
                };
                (attempt.name, pause)
            }));
        }
    }
}

impl Term {
    async fn client(&mut self, setting: HttpsSetting) -> Result<AcmeClient, String> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let built = spawn_blocking(move || AcmeClient::new(&setting)).await;
        Ok(self.client.insert(built.map_err(|error| error.to_string())??).clone())
    }
}
