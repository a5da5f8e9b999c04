//! Keeps the copy of the services like the store, by its watch.

use std::time::{Duration, Instant, SystemTime};

use berth_sdk::{EtcdClient, Failures, GetOptions, KeyAnswer, KeysCall, SdkError};
use berth_wire::etcd::Node;
use tokio::time::{sleep, timeout};

use super::copy::SharedServices;
use super::instances::{Ways, survey};
use crate::announce::ANSWER_LIMIT;
use crate::follow::{EventOrGap, Events, KEPT_CONNECTION, LONGEST_WATCH, missing_at, until_multiple_of};

/// First pause after a failure; it doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// Longest pause while the store is away: changes after its return are seen so much later at most.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// After so long without a change all is listed anew, should the store be another one by now. With ten thousand names a list takes
/// a fifth of a second of a processor.
const LONGEST_QUIET: Duration = Duration::from_secs(300);

/// Between two questions whether the store has a leader; without one it is read and watched as ever, and nothing changes.
const LOOK: Duration = Duration::from_secs(5);

/// The same while it had none: so much later it is known that all is well again.
const LOOK_WHILE_OLD: Duration = Duration::from_secs(1);

/// Between two looks at the routes of this host: so much later an address of another host's container counts, or does no more.
const ROUTES: Duration = Duration::from_secs(10);

/// What is followed: two directories, as the one is hidden from whoever looks at the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Services,
    Instances,
}

impl Part {
    fn directory(self, services: &SharedServices) -> String {
        match self {
            Self::Services => services.directory().to_owned(),
            Self::Instances => services.instances_directory(),
        }
    }

    fn replace(self, services: &SharedServices, directory: Option<&Node>) {
        match self {
            Self::Services => services.replace(directory),
            Self::Instances => services.replace_instances(directory),
        }
    }

    fn change(self, services: &SharedServices, answer: &KeyAnswer) {
        match self {
            Self::Services => services.change(answer),
            Self::Instances => services.change_instance(answer),
        }
    }
}

/// Follows the store for ever. While it is away, or has no leader, the copy stays as it is, and says that it is old.
pub async fn follow(store: EtcdClient, services: SharedServices) {
    let store = store
        .with_limit(ANSWER_LIMIT)
        .keeping_connections_for(KEPT_CONNECTION);
    tokio::join!(
        follow_part(Part::Services, &store, &services),
        follow_part(Part::Instances, &store, &services),
        mark(&store, &services),
        look_at_routes(&services)
    );
}

/// Reads the services once, for whoever cannot wait for [`follow`] to do it. A failure is left to that.
pub async fn read_once(store: &EtcdClient, services: &SharedServices) {
    if let Err(failures) = list(Part::Services, store, services).await {
        let error = failures.into_error().chain();
        tracing::debug!(error, "services cannot be read yet");
    }
}

async fn follow_part(part: Part, store: &EtcdClient, services: &SharedServices) {
    let mut pause = FIRST_PAUSE;
    let mut away = false;
    loop {
        // What is said of instances belongs to services that are known.
        let followed = match list(part, store, services).await {
            Ok(index) => {
                let listed = Instant::now();
                let watched = watch(part, store, services, index).await;
                // A store that is read and refuses to be watched is as good as away.
                if watched.is_ok() || listed.elapsed() > LONGEST_PAUSE {
                    (pause, away) = (FIRST_PAUSE, false);
                }
                watched
            }
            Err(error) => Err(error),
        };
        let Err(failures) = followed else { continue };
        if !std::mem::replace(&mut away, true) && part == Part::Services {
            tracing::warn!(
                error = failures.into_error().chain(),
                "services cannot be read, those that are known stay until that works"
            );
        }
        sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Marks the copy as old for as long as no majority answers.
async fn mark(store: &EtcdClient, services: &SharedServices) {
    let key = format!("{}/majority", services.instances_directory());
    let mut last = SystemTime::now();
    loop {
        match ask_majority(store, &key).await {
            Ok(()) => {
                last = SystemTime::now();
                if services.set_old(None) {
                    tracing::info!("the store has a majority again, DNS answers are up to date");
                }
                sleep(until_multiple_of(LOOK)).await;
            }
            Err(error) => {
                if services.set_old(Some(last)) {
                    tracing::warn!(
                        error = error.chain(),
                        "the store has no majority, DNS answers are as old as its last word"
                    );
                }
                sleep(LOOK_WHILE_OLD).await;
            }
        }
    }
}

/// Keeps up to date where addresses on bridges of other hosts lead.
async fn look_at_routes(services: &SharedServices) {
    let mut known = Ways::new();
    loop {
        sleep(ROUTES).await;
        let bridged = services.bridged();
        if let Ok(ways) = tokio::task::spawn_blocking(|| survey(bridged)).await
            && ways != known
        {
            services.lead(&ways);
            known = ways;
        }
    }
}

/// Asks what only a majority of the store can answer: for a key that need not be there.
pub async fn ask_majority(store: &EtcdClient, key: &str) -> Result<(), SdkError> {
    let options = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    match store.get(key, options).await {
        // That there is no such key is an answer, too.
        Err(error) if !error.is_store_refusal() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Takes over all that is there, and returns the index of the store at which it was so.
async fn list(part: Part, store: &EtcdClient, services: &SharedServices) -> Result<u64, Failures> {
    let call = KeysCall::get(&part.directory(services), true, true, false);
    match store.send(&call).await {
        Ok(answer) => {
            part.replace(services, Some(&answer.event.node));
            Ok(answer.index)
        }
        Err(failures) => {
            let index = missing_at(&failures).ok_or(failures)?;
            part.replace(services, None);
            Ok(index)
        }
    }
}

/// Takes over each change after `index`, until all has to be listed anew.
async fn watch(
    part: Part,
    store: &EtcdClient,
    services: &SharedServices,
    index: u64,
) -> Result<(), Failures> {
    let mut events =
        Events::new(store, &part.directory(services), true, Some(index + 1)).streaming(LONGEST_WATCH);
    while let Ok(event) = timeout(LONGEST_QUIET, events.next()).await {
        match event? {
            EventOrGap::Event(answer) => part.change(services, &answer),
            EventOrGap::Gap(_) | EventOrGap::Resumed => break,
        }
    }
    Ok(())
}
