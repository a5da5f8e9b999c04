//! Serves lookups and watches from the container's view of the service cache.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_discovery::error_codes::HISTORY_CLEARED;
use berth_discovery::follow::{KeyValueMap, collect_values, index_from_not_found_error};
use berth_discovery::services::{LookupClient, Services, load_earlier_deletions};
use berth_dns::QueryingContainer;
use berth_sdk::KeysCall;
use berth_wire::etcd::{Event, Node};
use futures_util::{StreamExt, stream};
use http::StatusCode;
use http_body_util::{BodyExt, Either, StreamBody};
use hyper::body::Frame;
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};

use crate::caller::Caller;
use crate::lock;
use crate::rate::{KEYS_PER_REQUEST, REGISTRATION_COST, REQUEST_COST};
use crate::request::Parameters;
use crate::response::{KeysError, Response, full, json_line, keys_response};
use crate::view::{Source, View, Watch, service_in};

/// How long a request waits for the service cache to catch up with the store.
const CACHE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after a lookup each change is recorded. A later watch gets only the last change of each key.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `read` on the up-to-date view; `None` until the cache is loaded.
fn with_view<T>(caller: &Caller, read: impl FnOnce(&mut View, &Source<'_>) -> T) -> Option<T> {
    let (container, routes) = (caller.container(), caller.host.routes.get()?);
    let client = LookupClient {
        container: QueryingContainer {
            id: &container.id,
            is_on_default_network: container.is_on_default_network,
        },
        project: container.project.as_deref(),
        has_ipv6: container.addresses.iter().any(IpAddr::is_ipv6),
        reach: &|target| routes.reachable_address(&container.id, target),
        local_containers: caller.host.services.local_containers(),
    };
    caller.host.services.with_cached_services(|services| {
        let (source, mut view) = (
            Source {
                services: services?,
                client,
            },
            lock(&caller.view),
        );
        view.update(&source);
        Some(read(&mut view, &source))
    })
}

/// Checks the view after each change, until `check` returns something.
async fn wait_for<T>(caller: &Caller, mut check: impl FnMut(&mut View, &Source<'_>) -> Option<T>) -> T {
    let (mut updates, mut container) = (caller.host.services.updates(), caller.container.clone());
    loop {
        if let Some(found) = with_view(caller, &mut check).flatten() {
            return found;
        }
        let deadline = lock(&caller.view).next_deadline();
        tokio::select! {
            () = next_update(&mut updates, deadline) => {}
            Ok(()) = container.changed() => {}
        }
    }
}

async fn next_update(updates: &mut watch::Receiver<()>, deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => drop(timeout_at(deadline.into(), updates.changed()).await),
        None => drop(updates.changed().await),
    }
}

/// Keeps the view current between a container's requests, so that its next watch gets every event.
pub(crate) async fn record_events(caller: &Caller) {
    loop {
        caller.looked_up.notified().await;
        drop(timeout(RECORDING_TIMEOUT, wait_for(caller, |_, _| None::<()>)).await);
    }
}

/// Waits until the cache meets a condition, and has the whole of any change to the service of `key`.
pub(crate) async fn catch_up(
    caller: &Caller,
    key: &str,
    is_current: impl Fn(&Services) -> bool,
) -> Result<(), KeysError> {
    let mut reached_at = None;
    let caught_up = wait_for(caller, |view, source| {
        view.track(key, source);
        if reached_at.is_none() && is_current(source.services) {
            // Later changes do not prolong the wait.
            reached_at = Some(view.deadline_of(key));
        }
        (view.deadline_of(key).is_none() || reached_at?.is_none_or(|deadline| deadline <= Instant::now()))
            .then_some(reached_at?)
    });
    let result = timeout(CACHE_TIMEOUT, caught_up).await;
    result.map(drop).map_err(|_| cache_is_behind())
}

fn cache_is_behind() -> KeysError {
    KeysError::unavailable("this host has not read the services yet")
}

pub(crate) async fn respond(
    caller: &Arc<Caller>,
    key: String,
    recursive: bool,
    parameters: &Parameters<'_>,
) -> Result<Response, KeysError> {
    caller.looked_up.notify_one();
    let since = parameters.index("waitIndex")?;
    if parameters.flag("quorum")? {
        Box::pin(catch_up_with_quorum(caller, &key)).await?;
    } else if parameters.flag("wait")? {
        let watch = Watch {
            key,
            recursive,
            since: since.unwrap_or(u64::MAX),
        };
        return Box::pin(open_watch(caller, watch, parameters.flag("stream")?)).await;
    }
    let _turn = if key == caller.host.services.directory() {
        let turn = caller.listing.lock().await;
        // The previous client may have disconnected instead of waiting.
        caller.rate.pay(Duration::ZERO).await;
        Some(turn)
    } else {
        None
    };
    let read = || with_view(caller, |view, source| view.get(&key, recursive, source));
    let (node, index) = match read() {
        Some((Some(node), index)) => (Some(node), index),
        Some((None, _)) | None => {
            Box::pin(catch_up(caller, &key, |_| true)).await?;
            read().ok_or_else(cache_is_behind)?
        }
    };
    let node = node.ok_or_else(|| KeysError::not_found(&key, index))?;
    let requests = u32::try_from(count_keys(&node) / KEYS_PER_REQUEST).unwrap_or(u32::MAX);
    let body = full(json_line(&Event {
        action: "get".to_owned(),
        node,
        prev_node: None,
    }));
    if requests > 0 {
        caller.rate.pay(requests * REQUEST_COST).await;
        tokio::task::yield_now().await;
    }
    Ok(keys_response(
        StatusCode::OK,
        caller.host.setting.store_headers(),
        index,
        body,
    ))
}

fn count_keys(node: &Node) -> usize {
    1 + node.nodes.iter().map(count_keys).sum::<usize>()
}

/// Waits until the cache has what a quorum read of the key's service returns.
async fn catch_up_with_quorum(caller: &Caller, key: &str) -> Result<(), KeysError> {
    let directory = caller.host.services.directory();
    let (path, cost) = match service_in(directory, key) {
        Some(name) => (format!("{directory}/{name}"), REQUEST_COST),
        None => (directory.to_owned(), REGISTRATION_COST),
    };
    caller.admit(cost).await?;
    let mut listing = KeyValueMap::new();
    let index = match caller.host.store.send(&KeysCall::get(&path, true, false, true)).await {
        Ok(response) => {
            collect_values(response.event.node, &mut listing);
            response.index
        }
        Err(failures) => index_from_not_found_error(&failures).ok_or_else(|| failures.into_error())?,
    };
    // The cache's index does not move with refreshes, nor with other keys.
    catch_up(caller, key, |services| {
        services.journal().index() >= index || services.agrees_with(directory, &path, &listing)
    })
    .await
}

async fn open_watch(caller: &Arc<Caller>, mut watch: Watch, is_stream: bool) -> Result<Response, KeysError> {
    let open = async |watch: &mut Watch| {
        let opened = timeout(
            CACHE_TIMEOUT,
            wait_for(caller, |view, source| Some(view.open(watch, source))),
        );
        opened.await.map_err(|_| cache_is_behind())?
    };
    let index = match open(&mut watch).await {
        Err(error) if error.body.error_code == HISTORY_CLEARED => {
            caller.admit(REGISTRATION_COST).await?;
            let loaded = load_earlier_deletions(&caller.host.store, &caller.host.services, watch.since);
            timeout(CACHE_TIMEOUT, loaded).await.ok().flatten().ok_or(error)?;
            open(&mut watch).await?
        }
        opened => opened?,
    };
    // A watch that falls behind the history ends. Its client then gets the error when it resumes.
    let events = stream::unfold((Arc::clone(caller), watch), |(caller, mut watch)| async move {
        let event = wait_for(&caller, |view, source| view.next_event(&mut watch, source).transpose())
            .await
            .ok()?;
        caller.looked_up.notify_one();
        Some((Ok(Frame::data(json_line(&event))), (caller, watch)))
    });
    let body = StreamBody::new(events.take(if is_stream { usize::MAX } else { 1 }));
    let headers = caller.host.setting.store_headers();
    Ok(keys_response(
        StatusCode::OK,
        headers,
        index,
        Either::Right(body.boxed_unsync()),
    ))
}
