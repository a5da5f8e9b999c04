//! The events of all hosts as one stream.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use berth_futures::boxed;
use berth_futures::pace::Backoff;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::limited::{is_visible_event, limit_of};
use super::project::Caller;
use super::project_events::remote_request;
use super::request_head::RequestHead;
use super::{KnownHost, RESPONSE_TIMEOUT, Route, Router};
use crate::error::ClusterError;

/// Events buffered for a slow client before backpressure applies.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// Before reconnecting to a host's event stream.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));
/// After a stream that has lasted this long, the backoff starts over.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const MAX_EVENT_BYTES: usize = 1 << 20;

impl Router {
    /// Streams the events of all hosts to the client, until it disconnects or the time in its `until` has passed.
    ///
    /// `caller` is set at a project socket, and is the container that uses it. Other hosts then contribute only the
    /// events of that container's Compose project.
    pub(super) async fn stream_events(
        self: &Arc<Self>,
        head: &RequestHead,
        client: &mut UnixStream,
        caller: Option<&Caller>,
    ) -> io::Result<()> {
        // An error can be sent only before the stream begins, so let the local engine check the request first.
        let checked = self
            .engines
            .get(&self.identity.id, &validation_target(head), RESPONSE_TIMEOUT)
            .await;
        let rejection = match checked {
            Ok(response) if response.status.is_client_error() => Some(Ok(Route::pass_through(&response))),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        };
        if let Some(rejection) = rejection {
            self.dispatch(&head.without_keep_alive(), client, rejection).await?;
            return Ok(());
        }

        // Dropping this `JoinSet` closes the event streams from all hosts.
        let mut streams = JoinSet::new();
        let (sender, mut events) = mpsc::channel::<String>(EVENT_QUEUE_CAPACITY);

        // A project socket also gets synthetic events, for changes of its container list that no engine reports.
        let is_endless = remaining_stream_time(head) == Duration::MAX;
        if let Some(caller) = caller
            && is_endless
        {
            let changes = Arc::clone(self).report_list_changes(head.clone(), caller.clone(), sender.clone());
            streams.spawn(boxed(changes));
        }
        let remote_head = match caller {
            Some(caller) => remote_request(head, caller),
            None => head.clone(),
        };
        streams.spawn(boxed(Arc::clone(self).follow_all_host_events(
            head.clone(),
            remote_head,
            sender,
        )));

        let is_chunked = !head.is_http_1_0;
        let encoding = if is_chunked {
            "Transfer-Encoding: chunked\r\n"
        } else {
            ""
        };
        let headers = self.response_headers(http::StatusCode::OK) + encoding + "Connection: close\r\n\r\n";
        client.write_all(headers.as_bytes()).await?;

        let disconnected = super::forward::wait_for_disconnect(client)?;
        let limit = limit_of(head);
        let sending = async {
            while let Some(mut event) = events.recv().await {
                let mut projects = limit.projects().into_iter();
                if projects.any(|projects| !is_visible_event(&self.store.snapshot(), projects, &event)) {
                    continue;
                }
                if is_chunked {
                    event = format!("{:x}\r\n{event}\r\n", event.len());
                }
                client.write_all(event.as_bytes()).await?;
            }
            if is_chunked {
                client.write_all(b"0\r\n\r\n").await?;
            }
            client.shutdown().await
        };
        tokio::select! {
            sent = sending => sent,
            () = disconnected => Ok(()),
        }
    }

    /// Sends the events of every host, including those that join later, to `events`. This host gets the request
    /// `local`, and the others `remote`. Returns once the time in the request's `until` query parameter, if it has one,
    /// has passed and all streams have ended.
    async fn follow_all_host_events(
        self: Arc<Self>,
        local: RequestHead,
        remote: RequestHead,
        events: mpsc::Sender<String>,
    ) {
        let start = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut views = self.store.view.clone();
        let mut streams = JoinSet::new();
        let mut followed = BTreeSet::new();
        // A resume point is the time from which a host's events are still to be sent. They are keyed by host name,
        // because a host that rejoins gets a new ID.
        let mut resume_points = BTreeMap::new();

        loop {
            let is_first_round = followed.is_empty();
            for host in self.hosts().into_iter().filter(|host| followed.insert(host.id.clone())) {
                let resume_point = resume_points.entry(host.name.clone());
                let resume_point = Arc::clone(resume_point.or_insert_with(|| Arc::new(ResumePoint::at(start))));

                // For a host that appears mid-stream, replay its events since the request began.
                let head = if host.id == self.identity.id { &local } else { &remote };
                let target = if is_first_round {
                    head.target.clone()
                } else {
                    resume_point.resume_request_target(head)
                };
                let router = Arc::clone(&self);
                streams.spawn(boxed(router.follow_host_events(
                    host,
                    head.clone(),
                    target,
                    resume_point,
                    events.clone(),
                )));
            }

            let remaining = remaining_stream_time(&local);
            if remaining.is_zero() {
                break;
            }
            // A new host shows as a change of the cluster state.
            let has_state_changed = matches!(timeout(remaining, views.changed()).await, Ok(Ok(())));
            if !has_state_changed {
                break;
            }
        }

        // The client's stream ends when the last sender is dropped.
        drop(events);
        streams.join_all().await;
    }

    /// Streams one host's events, reconnecting when it restarts, until it leaves the cluster or the request's `until`
    /// has passed. The first connection requests the path `target`. Later ones repeat the client's request `head`, with
    /// `since` set to `resume_point`, which follows the last event sent.
    async fn follow_host_events(
        self: Arc<Self>,
        host: KnownHost,
        head: RequestHead,
        mut target: String,
        resume_point: Arc<ResumePoint>,
        events: mpsc::Sender<String>,
    ) {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let started = Instant::now();
            // A connection to a host that lost power just hangs, so detect the restart by its new lease value.
            let lease_at_connect = self.store.view.borrow().leases.get(&host.id).cloned();
            let restarted_or_left = self.store.wait_for_cached_state(Duration::MAX, |view| {
                let lease = view.leases.get(&host.id);
                let has_restarted = lease.is_some() && lease != lease_at_connect.as_ref();
                let has_left = host.id != self.identity.id && !view.hosts.contains_key(&host.id);
                (has_restarted || has_left).then_some(())
            });
            tokio::select! {
                result = self.forward_host_events(&host, &target, &events, &resume_point) => if let Err(error) = result {
                    tracing::debug!(host = host.name, reason = %error, "event stream from a host failed");
                },
                _ = restarted_or_left, if !remaining_stream_time(&head).is_zero() => {}
            }

            let is_in_cluster = || self.hosts().iter().any(|known| known.id == host.id);
            if remaining_stream_time(&head).is_zero() || !is_in_cluster() {
                return;
            }
            target = resume_point.resume_request_target(&head);
            if started.elapsed() > STABLE_AFTER {
                backoff.reset();
            }
            backoff.wait().await;
        }
    }

    /// Copies the events of one connection to a host's engine to `events`, and advances `resume_point` past each.
    /// Returns when the engine ends the stream or the client is gone.
    async fn forward_host_events(
        &self,
        host: &KnownHost,
        target: &str,
        events: &mpsc::Sender<String>,
        resume_point: &ResumePoint,
    ) -> Result<(), ClusterError> {
        let failed = |error: hyper::Error| ClusterError::internal("reading events", &error);
        let engine = self.engines.connect(&host.id).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(engine)).await.map_err(failed)?;
        // The task drives the connection, and closes it when this function returns.
        let mut tasks = JoinSet::new();
        tasks.spawn(boxed(async move { drop(connection.await) }));

        let request = Request::builder().uri(target).header(header::HOST, "berth");
        let request = request.body(Empty::<Bytes>::new());
        let request = request.map_err(|error| ClusterError::internal("requesting events", &error))?;
        let mut body = sender.send_request(request).await.map_err(failed)?.into_body();

        // Each event is one line, which may span frames.
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(failed)?.into_data() else {
                continue;
            };
            buffer.extend_from_slice(&data);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                let is_local = host.id == self.identity.id;
                let Some((event, time_nanos)) = with_node_name(&line, &host.name, is_local) else {
                    continue;
                };

                if events.send(event).await.is_err() {
                    return Ok(());
                }
                // Resume one nanosecond after this event, so that a reconnect does not repeat it.
                resume_point.0.store(time_nanos.saturating_add(1), Ordering::Relaxed);
            }

            if buffer.len() > MAX_EVENT_BYTES {
                return Err(ClusterError::unavailable("event exceeds the size limit"));
            }
        }
        Ok(())
    }
}

/// The request's target with an `until` that makes the engine respond at once. The client's own stays unless it is in
/// the future, so that the engine rejects an invalid one. Otherwise the range ends where it begins.
fn validation_target(head: &RequestHead) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    let is_in_future = |time: &str| time.parse::<f64>().is_ok_and(|seconds| seconds > now);
    let until = match head.parameter("until") {
        Some(until) if !until.is_empty() && !is_in_future(&until) => until,
        Some(_) | None => head.parameter("since").unwrap_or_else(|| "1".to_owned()),
    };
    head.with_parameter("until", &until)
}

/// Time remaining until the request's `until` parameter; `Duration::MAX` if it has none.
fn remaining_stream_time(head: &RequestHead) -> Duration {
    let Some(until) = head.parameter("until").filter(|until| !until.is_empty()) else {
        return Duration::MAX;
    };
    let end = Duration::try_from_secs_f64(until.parse().unwrap_or_default()).unwrap_or_default();
    end.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The time from which a host's event stream resumes after a reconnect, in Unix nanoseconds.
#[derive(Debug)]
struct ResumePoint(AtomicU64);

impl ResumePoint {
    fn at(time: Duration) -> Self {
        Self(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX).into())
    }

    fn resume_request_target(&self, head: &RequestHead) -> String {
        let time = Duration::from_nanos(self.0.load(Ordering::Relaxed));
        head.with_parameter("since", &format!("{}.{:09}", time.as_secs(), time.subsec_nanos()))
    }
}

/// Adds the `node.name` attribute to an event, as in classic Swarm. Also returns its time in nanoseconds.
/// Drops another host's events of services, because every engine emits those.
fn with_node_name(line: &[u8], host_name: &str, is_local: bool) -> Option<(String, u64)> {
    let mut event: Value = serde_json::from_slice(line).ok()?;
    if !is_local && event["Type"] == "service" {
        return None;
    }
    if let Some(attributes) = event["Actor"]["Attributes"].as_object_mut() {
        attributes.insert("node.name".to_owned(), json!(host_name));
    }
    Some((format!("{event}\n"), event["timeNano"].as_u64().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_includes_the_node_name() {
        let line = br#"{"Action":"start","Actor":{"Attributes":{"name":"web"}}}"#;
        let (event, _) = with_node_name(line, "b", false).expect("an event");
        assert_eq!(
            event,
            "{\"Action\":\"start\",\"Actor\":{\"Attributes\":{\"name\":\"web\",\"node.name\":\"b\"}}}\n"
        );
        assert_eq!(with_node_name(b"\r\n", "b", false), None);
    }

    #[test]
    fn only_the_local_host_reports_services() {
        for is_local in [true, false] {
            let event = with_node_name(br#"{"Type":"service"}"#, "b", is_local);
            assert_eq!(event.is_some(), is_local);
        }
    }
}
